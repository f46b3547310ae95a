"""Divide a sequence into consecutive groups by size. No group is empty."""

import sys
from collections.abc import Callable, Iterable, Iterator


def grouped[T](
    items: Iterable[T], size_of: Callable[[T], int], size_max: int, count_max: int = sys.maxsize
) -> Iterator[list[T]]:
    """Yield groups that stay within both limits. An item that exceeds `size_max` is alone."""
    group: list[T] = []
    size = 0
    for item in items:
        item_size = size_of(item)
        if group and (size + item_size > size_max or len(group) >= count_max):
            yield group
            group, size = [], 0
        group.append(item)
        size += item_size
    if group:
        yield group


def filled[T](
    items: Iterable[T], size_of: Callable[[T], int], size_min: int, count_max: int = sys.maxsize
) -> Iterator[list[T]]:
    """Yield each group as soon as it has `size_min` or `count_max`, before taking another item, and then the rest."""
    group: list[T] = []
    size = 0
    for item in items:
        group.append(item)
        size += size_of(item)
        if size >= size_min or len(group) >= count_max:
            yield group
            group, size = [], 0
    if group:
        yield group

"""The first changes of a daemon, which may start long before the chunk servers that the masters wait for."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from dfs.errors import Overloaded
from dfs.log import get_logger

T = TypeVar("T")

log = get_logger(__name__)


def once_accepted(change: Callable[[], T]) -> T:
    """Repeat a client call while the masters postpone it. Each attempt takes the client's timeout."""
    while True:
        try:
            return change()
        except Overloaded as error:
            log.warning("waiting_for_cluster", why=error.message)

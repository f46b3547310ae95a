"""Builds a sample of any message type. The golden frames are made of these samples."""

import enum
from types import UnionType
from typing import Any, NewType, get_args, get_origin

import msgspec

from dfs.net.messages import Message


class Sampler:
    """Builds a sample message of any type. Scalars get distinct values, so that swapped fields are detected."""

    def __init__(self) -> None:
        self._count = 0

    def struct(self, cls: type[msgspec.Struct]) -> Any:
        return cls(**{field.name: self.value(field.type, field.name) for field in msgspec.structs.fields(cls)})

    def value(self, kind: Any, name: str) -> Any:
        self._count += 1
        if get_origin(kind) is UnionType:  # X | None
            return self.value(get_args(kind)[0], name)
        if isinstance(kind, NewType):
            return bytes([self._count]) * 16
        if get_origin(kind) is tuple:
            return tuple(self.value(item, name) for item in get_args(kind) if item is not ...)
        if get_origin(kind) is dict:
            return {f"key{self._count}": f"value{self._count}"}
        if issubclass(kind, enum.Enum):
            return next(iter(kind))
        if issubclass(kind, msgspec.Struct):
            return self.struct(kind)
        scalars = {int: self._count, str: f"{name}{self._count}", bytes: b"%d" % self._count, float: self._count + 0.5}
        return scalars.get(kind, True)


def sample(cls: type[Message]) -> Message:
    made: Message = Sampler().struct(cls)
    return made

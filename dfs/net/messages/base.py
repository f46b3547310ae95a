"""The message base classes, the registry of type codes, and header encoding.

A header is a msgpack array of the message's fields in order. A new field is added at the end with a default, so that
adjacent releases remain compatible.
"""

from typing import Any, ClassVar

import msgspec

from dfs.errors import InvalidArgument, ProtocolError, Unsupported
from dfs.net.parts import CallId


class Message(msgspec.Struct, frozen=True, array_like=True):
    """Base class of all messages. `type_code` is the message type in the frame prefix."""

    type_code: ClassVar[int] = 0


class Mutation(Message, frozen=True, array_like=True):
    """Base class of client requests that go through the Raft log. Each call ID (`call`) is applied exactly once."""

    call: CallId


RETIRED: dict[int, str] = {  # type codes used by earlier releases; the reply is `unsupported`
    0x0195: "FindFiles",
    0x0196: "FindFilesReply",
    0x0430: "LendMemory",
    0x0431: "LendMemoryReply",
    0x0432: "WriteLent",
    0x0433: "WriteLentReply",
    0x0458: "OpenRecord",
    0x0459: "OpenRecordReply",
}
_TYPES: dict[int, type[Message]] = {}
_DECODERS: dict[int, msgspec.msgpack.Decoder[Any]] = {}
_ENCODER = msgspec.msgpack.Encoder()


def message(code: int) -> Any:
    """Return a class decorator that registers a message under its type code."""

    def register[MessageT: type[Message]](cls: MessageT) -> MessageT:
        if code in RETIRED:
            raise ValueError(f"message type {code:#06x} belonged to {RETIRED[code]} and must not be reused")
        if code in _TYPES:
            raise ValueError(f"message type {code:#06x} is already used by {_TYPES[code].__name__}")
        cls.type_code = code
        _TYPES[code] = cls
        return cls

    return register


def encode(message: Message) -> bytes:
    """Return the encoded header of a message; raise `InvalidArgument` if an integer does not fit in 64 bits."""
    try:
        return _ENCODER.encode(message)
    except OverflowError:
        raise InvalidArgument("a number is out of range: it does not fit in 64 bits") from None


def decode(type_code: int, header: bytes | bytearray | memoryview) -> Message:
    """Decode a received header; raise `ProtocolError` if the type is unknown or the header is malformed."""
    decoder = _DECODERS.get(type_code)
    if decoder is None:
        cls = _TYPES.get(type_code)
        if cls is None:
            raise ProtocolError(f"unknown message type {type_code:#06x}; the peer may be a newer version")
        decoder = _DECODERS[type_code] = msgspec.msgpack.Decoder(cls)
    try:
        value: Message = decoder.decode(header)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise ProtocolError(f"bad {_TYPES[type_code].__name__} header: {error}") from None
    return value


def is_known(type_code: int) -> bool:
    """Return whether this release knows a type code. The code 0 is invalid in every release, and counts as known."""
    return type_code in _TYPES or type_code == Message.type_code


def unknown(type_code: int) -> Unsupported:
    """Return the error for a request of an unknown type.

    The connection stays open, so the client can distinguish a node of another release from a failed one.
    """
    return Unsupported(
        f"the node does not support message type {type_code:#06x} because it runs a different release; upgrade the "
        "older side (`dfs doctor` identifies it)"
    )

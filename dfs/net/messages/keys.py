"""Requests to the leader that create, rotate, revoke and look up access keys, and end share links.

The masters store no secret of a key. It is derived from the cluster secret and the key's ID and generation
(dfs.net.security.access_key).
"""

import enum
from functools import cached_property
from typing import Final

from dfs.net.grants import Grants, KeyGrant
from dfs.net.messages.base import Message, Mutation, message
from dfs.net.parts import Part

__all__ = [
    "KEYS_PAGE_MAX",
    "CheckShareLink",
    "CreateKey",
    "EnableKey",
    "EndShareLink",
    "GetKey",
    "KeyRecord",
    "KeyReply",
    "KeyRights",
    "KeyState",
    "ListKeys",
    "ListKeysReply",
    "RemoveGrant",
    "RevokeKey",
    "RotateKey",
    "SetGrant",
]
KEYS_PAGE_MAX: Final = 200  # entries in a ListKeysReply


class KeyRights(enum.IntFlag):
    """What an access key may do in a directory. A key with WRITE always has APPEND."""

    READ = 1  # read contents and extended attributes
    LIST = 2  # list names
    APPEND = 4  # create entries and append to files, without replacing anything
    WRITE = 8  # change, replace, rename and remove
    GOVERN = 16  # bypass a retention in governance mode, remove a legal hold, weaken a default retention

    @property
    def names(self) -> list[str]:
        """The lower-case names of these rights."""
        return [name.lower() for name, right in KeyRights.__members__.items() if right & self]


class KeyState(enum.IntEnum):
    ACTIVE = 1
    REVOKED = 2  # permanent
    DISABLED = 3  # by an import or a restore from backup, until the key is enabled or rotated


class KeyRecord(Part, frozen=True, array_like=True, dict=True):
    """An entry of the masters' key table. Ask `grants` what the key may do.

    `root` and `rights` are always its first grant, so a program that knows no others assumes too little access.
    """

    key_id: bytes
    name: str  # unique among the keys that are not revoked
    root: str  # the key's own directory, in which its user starts
    rights: int  # KeyRights
    generation: int  # increases with each rotation
    secret_number: int  # the cluster secret from which the key's secret is derived
    state: KeyState
    created_ms: int
    changed_ms: int  # the last rotation, or change of state or grants
    expires_ms: int = 0  # 0: never
    owner: tuple[int, int] | None = None  # UID and GID of the entries that the key creates; None: any
    granted: tuple[KeyGrant, ...] = ()  # all grants; empty until the first `SetGrant`, which also shows ancestors
    reductions: int = 0  # how often it has lost rights

    @cached_property
    def grants(self) -> Grants:
        return Grants(self.granted or [KeyGrant(self.root, self.rights)], shows_ancestors=bool(self.granted))

    @property
    def token_generation(self) -> int:
        """The number in its chunk tokens, which increases whenever the earlier ones must end."""
        return self.generation + self.reductions

    def status(self, now_ms: int) -> str:
        """Return active, expired, revoked or disabled. Only an active key is accepted."""
        is_expired = self.state is KeyState.ACTIVE and 0 < self.expires_ms <= now_ms
        return "expired" if is_expired else self.state.name.lower()


@message(0x0770)
class CreateKey(Mutation, frozen=True, array_like=True):
    """Create an access key for the directory `path`, and the directory if it is missing. Reply: KeyReply.

    The client generates the random 16-byte `key_id`.
    """

    key_id: bytes
    name: str
    path: str
    rights: int  # KeyRights
    secret_number: int = 0
    expires_ms: int = 0  # 0: never
    owner: tuple[int, int] | None = None
    creator: tuple[int, int] | None = None  # UID and GID of a created directory, if the key has no `owner`


@message(0x0771)
class KeyReply(Message, frozen=True, array_like=True):
    key: KeyRecord


@message(0x0772)
class RotateKey(Mutation, frozen=True, array_like=True):
    """Give a key a new generation, which invalidates its secret, and enable it if it is disabled. Reply: KeyReply."""

    name: str
    secret_number: int = 0
    expires_ms: int | None = None  # None: unchanged; 0: never


@message(0x0773)
class RevokeKey(Mutation, frozen=True, array_like=True):
    """Invalidate a key permanently, and release its locks and its name. Reply: KeyReply."""

    name: str
    key_id: bytes = b""  # if not empty, fail with `NotFound` unless the key has this ID


@message(0x0774)
class GetKey(Message, frozen=True, array_like=True):
    """Return the record of the calling key. A node names any key by its ID. Reply: KeyReply.

    A gateway of release 0.7 keeps a key's first rights until it is rotated. Without `knows_grants`, a key that has lost
    rights is therefore reported as disabled.
    """

    key_id: bytes = b""
    knows_grants: bool = False


@message(0x0775)
class ListKeys(Message, frozen=True, array_like=True):
    """List the keys whose ID sorts after `after`, including revoked ones."""

    after: bytes = b""


@message(0x0776)
class ListKeysReply(Message, frozen=True, array_like=True):
    keys: tuple[KeyRecord, ...]
    has_more: bool
    now_ms: int = 0  # the time by which the masters expire keys


@message(0x0777)
class EnableKey(Mutation, frozen=True, array_like=True):
    """Enable a disabled key with its present secret. An active key stays as it is. Reply: KeyReply."""

    name: str


@message(0x0778)
class SetGrant(Mutation, frozen=True, array_like=True):
    """Add a grant to a key, or change the one for `path`. Create the directory if it is missing. Reply: KeyReply."""

    name: str
    path: str
    rights: int  # KeyRights
    groups: tuple[int, ...] | None = None  # None: unchanged; for a new grant, the group of a setgid directory
    creator: tuple[int, int] | None = None  # as in `CreateKey`


@message(0x0779)
class RemoveGrant(Mutation, frozen=True, array_like=True):
    """End a key's grant for `path`, which must not be its only one. Reply: KeyReply."""

    name: str
    path: str


@message(0x077A)
class EndShareLink(Mutation, frozen=True, array_like=True):
    """End a share link of the calling key, or any link with the cluster secret. Reply: Done."""

    link_id: bytes
    expires_ms: int
    key_id: bytes = b""  # the masters set it to the calling key


@message(0x077B)
class CheckShareLink(Message, frozen=True, array_like=True):
    """Fail with `AccessDenied` if a share link that the caller created was ended or has expired. Reply: Done."""

    link_id: bytes
    expires_ms: int
    key_id: bytes = b""  # as in `EndShareLink`

"""Mounts with an access key: the required rights, the mapping of owners, and the key across daemon restarts."""

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from dfs.client import ClusterAccess
from dfs.errors import AccessDenied, ConfigError
from dfs.mount.options import MountOptions
from dfs.net.key_file import KeyFile
from dfs.net.messages import KeyRecord, KeyRights
from dfs.net.parts import FileStatus, NewAttributes


def options_for(key: KeyRecord, path: str, options: MountOptions) -> MountOptions:
    """Return the options for mounting a path with a key; raise `AccessDenied` unless it may read and list there.

    The mount of an ancestor stays writable, because a grant that is added below it may be.
    """
    root = key.grants.root_of(path)
    rights = key.grants.rights if root is None else key.grants.rights_within(root)
    if missing := (KeyRights.READ | KeyRights.LIST) & ~rights:
        names = " and ".join(KeyRights(missing).names)
        raise AccessDenied(f"a mount needs the rights read and list, but access key {key.name!r} lacks {names}")
    is_read_only = options.is_read_only or not (rights & KeyRights.APPEND or key.grants.is_ancestor(path))
    return replace(unshared(options), is_read_only=is_read_only)


def unshared(options: MountOptions) -> MountOptions:
    """Disable `allow_other` unless it was given, even for root: everyone who uses the mount acts as the key."""
    return replace(options, is_shared=bool(options.is_shared))


@dataclass(frozen=True, slots=True)
class OwnerMap:
    """Translates owners between the cluster and the kernel, which checks permissions. The default changes nothing.

    A key with an owner creates all entries as that user, so that owner is shown as the user who mounted. Its other
    groups are shown as that user's primary group, unless the local account has them too: the kernel would otherwise
    deny their permissions. That GID then stands for several groups, and never moves an entry from one to another.

    A key without an owner creates entries as the local user on a mount, and as the owner of their directory elsewhere.
    The directories of its grants, and the entries of their owners, are then shown as the local user's.

    This is part of the handover state.
    """

    local: tuple[int, int] = (0, 0)  # UID and GID of the user who mounted
    owner: tuple[int, int] | None = None  # of the key
    directory_inode: int = 0  # of the key's own directory, if the key has no owner
    directory_uid: int = 0  # its owner
    more_inodes: frozenset[int] = frozenset()  # the same for its other grants
    more_uids: frozenset[int] = frozenset()
    groups: frozenset[int] = frozenset()  # the supplementary groups of the key's owner
    mapped_groups: frozenset[int] = frozenset()  # those that are shown as the local GID

    @staticmethod
    def maps_directories(key: KeyRecord) -> bool:
        return key.owner is None and os.getuid() != 0  # root passes the permission checks anyway

    @classmethod
    def for_key(cls, key: KeyRecord, directories: Sequence[FileStatus]) -> OwnerMap:
        """`directories` are those of the key's grants if it `maps_directories`, and otherwise none."""
        local = os.getuid(), os.getgid()
        if directories:
            first, *more = directories
            inodes, uids = frozenset(it.inode for it in more), frozenset(it.uid for it in more)
            return cls(local, None, first.inode, first.uid, inodes, uids)
        groups = key.grants.groups - {key.owner[1]} if key.owner and local[0] else frozenset()
        return cls(local, key.owner, groups=groups, mapped_groups=groups - (set(os.getgroups()) - {local[1]}))

    def shown(self, status: FileStatus) -> tuple[int, int]:
        """Return the UID and GID that stat(2) reports for an entry."""
        uid, gid = status.uid, status.gid
        if self.owner is None:
            if status.inode == self.directory_inode != 0 or status.inode in self.more_inodes:
                return self.local
            return self.local[0] if uid and (uid == self.directory_uid or uid in self.more_uids) else uid, gid
        is_own_group = gid == self.owner[1] or gid in self.mapped_groups
        return self.local[0] if uid == self.owner[0] else uid, self.local[1] if is_own_group else gid

    def stored(self, uid: int, gid: int, current_gid: Callable[[], int]) -> tuple[int, int]:
        """Return the UID and GID to store for the arguments of chown(2)."""
        if self.owner is None:
            return uid, gid
        if gid == self.local[1]:
            kept = self.kept_group(gid, current_gid)
            gid = self.owner[1] if kept is None else kept
        return self.owner[0] if uid == self.local[0] else uid, gid

    def kept_group(self, gid: int, current_gid: Callable[[], int]) -> int | None:
        """Return the stored group of an entry, or of a new entry's directory, if a caller's `gid` may stand for it."""
        is_ambiguous = gid == self.local[1] and self.mapped_groups
        return found if is_ambiguous and (found := current_gid()) in self.groups else None

    def gives_away(self, new: NewAttributes) -> bool:
        """Return whether `new` names another owner than that of the key."""
        return self.owner is not None and (new.uid not in (None, self.owner[0]) or new.gid not in (None, self.owner[1]))


def pinned(access: ClusterAccess, key_id: bytes = b"") -> ClusterAccess:
    """Return `access` with its key loaded, so that a daemon can restart after the key file is deleted or replaced.

    A daemon that cannot start, or starts with another key, could not commit the dirty data of its predecessor. Raise
    `ConfigError` if the key file is invalid, or if `key_id` is given and is another key's.
    """
    if access.key_file is None:
        return access
    key = KeyFile.load(access.key_file).key
    if key_id not in (b"", key.id):
        raise ConfigError(f"{access.key_file} contains a different access key than the one that was mounted")
    return replace(access, key=key)

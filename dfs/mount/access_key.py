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

    A *grant* gives the key rights in one directory tree. The rights that count are those anywhere in the outermost
    granted tree that contains the path. If none does, as for a path above the grants, those of all grants count.

    A mount that the key cannot write to is read-only. If the path is an ancestor of the key's grants, the mount stays
    writable, because a writable grant may be added below it later.
    """
    root = key.grants.root_of(path)
    rights = key.grants.rights if root is None else key.grants.rights_within(root)
    if missing := (KeyRights.READ | KeyRights.LIST) & ~rights:
        names = " and ".join(KeyRights(missing).names)
        raise AccessDenied(f"a mount needs the rights read and list, but access key {key.name!r} lacks {names}")
    may_write = bool(rights & KeyRights.APPEND) or key.grants.is_ancestor(path)  # `WRITE` implies `APPEND`
    return replace(unshared(options), is_read_only=options.is_read_only or not may_write)


def unshared(options: MountOptions) -> MountOptions:
    """Disable `allow_other` unless it was given, even for root: everyone who uses the mount acts as the key."""
    return replace(options, is_shared=bool(options.is_shared))  # None would mean "if root mounts"


@dataclass(frozen=True, slots=True)
class OwnerMap:
    """Translates owners between the cluster and the kernel. The default changes nothing.

    The kernel checks permissions against the IDs of the *local user*, who has mounted. Entries that the key may use
    must therefore appear to be that user's, whichever IDs the cluster has stored.

    A key with an owner creates all entries as that owner. The IDs are shown as follows:

    Stored                                   Shown
    the owner's UID and GID                  the local user's UID and GID
    one of `mapped_groups`                   the local user's GID, or the kernel would deny the group's permissions
    any other, including other `groups`      unchanged

    If there are `mapped_groups`, the local GID is ambiguous, so setting it never moves an entry out of any of `groups`,
    mapped or not. For example, if the stored group 50 is shown as 1000, `chgrp 1000` leaves a file in group 50.

    A key without an owner creates entries as the local user through a mount. Through other clients, such as the command
    line, they get the owner of their directory. The directories of its grants are shown as the local user's. So is any
    entry with the same UID as one of those directories, unless that is root.

    The fields for a key with an owner and for one without are never set together. This is part of the handover state,
    so the fields must not change.
    """

    local: tuple[int, int] = (0, 0)  # UID and GID of the local user
    owner: tuple[int, int] | None = None  # UID and GID of the key's owner, if it has one
    # For a key without an owner. All grants are treated alike; the first has its own fields only to keep the format.
    directory_inode: int = 0  # of the directory of its first grant
    directory_uid: int = 0  # the owner of that directory
    more_inodes: frozenset[int] = frozenset()  # the same for its other grants
    more_uids: frozenset[int] = frozenset()
    # For a key with an owner
    groups: frozenset[int] = frozenset()  # the supplementary groups of the key's owner
    mapped_groups: frozenset[int] = frozenset()  # those of them that are shown as the local GID

    @staticmethod
    def maps_directories(key: KeyRecord) -> bool:
        """Return whether the directories of the key's grants are to be shown as the local user's."""
        return key.owner is None and os.getuid() != 0  # root passes the permission checks anyway

    @classmethod
    def for_key(cls, key: KeyRecord, directories: Sequence[FileStatus]) -> OwnerMap:
        """Return the map for this process's user.

        `directories` are those of the key's grants if it `maps_directories`, and otherwise none.
        """
        local_uid = os.getuid()
        local_gid = os.getgid()
        if directories:
            first, *more = directories
            return cls(
                local=(local_uid, local_gid),
                directory_inode=first.inode,
                directory_uid=first.uid,
                more_inodes=frozenset(directory.inode for directory in more),
                more_uids=frozenset(directory.uid for directory in more),
            )
        groups: frozenset[int] = frozenset()
        if key.owner is not None and local_uid != 0:
            _, owner_gid = key.owner
            groups = key.grants.groups - {owner_gid}
        local_groups = set(os.getgroups()) - {local_gid}  # the kernel grants the permissions of these without a mapping
        return cls(local=(local_uid, local_gid), owner=key.owner, groups=groups, mapped_groups=groups - local_groups)

    def shown(self, status: FileStatus) -> tuple[int, int]:
        """Return the UID and GID that stat(2) reports for an entry."""
        uid = status.uid
        gid = status.gid
        if self.owner is None:
            is_own_directory = self.directory_inode != 0 and status.inode == self.directory_inode
            if is_own_directory or status.inode in self.more_inodes:
                return self.local
            if uid != 0 and (uid == self.directory_uid or uid in self.more_uids):
                uid, _ = self.local
            return uid, gid
        local_uid, local_gid = self.local
        owner_uid, owner_gid = self.owner
        if uid == owner_uid:
            uid = local_uid
        if gid == owner_gid or gid in self.mapped_groups:
            gid = local_gid
        return uid, gid

    def stored(self, uid: int, gid: int, current_gid: Callable[[], int]) -> tuple[int, int]:
        """Return the UID and GID to store for the arguments of chown(2). `current_gid` is as for `kept_group`."""
        if self.owner is None:
            return uid, gid
        local_uid, local_gid = self.local
        owner_uid, owner_gid = self.owner
        if uid == local_uid:
            uid = owner_uid
        if gid == local_gid:
            kept = self.kept_group(gid, current_gid)
            gid = owner_gid if kept is None else kept
        return uid, gid

    def kept_group(self, gid: int, current_gid: Callable[[], int]) -> int | None:
        """Return the stored group of an entry if the `gid` that a program has given may stand for it, or else None.

        `current_gid` returns the stored group of the entry, or of a new entry's directory. It is called only if needed.
        """
        _, local_gid = self.local
        if gid != local_gid or not self.mapped_groups:
            return None
        stored_gid = current_gid()
        return stored_gid if stored_gid in self.groups else None

    def gives_away(self, new: NewAttributes) -> bool:
        """Return whether `new` names another owner than that of the key."""
        if self.owner is None:
            return False
        owner_uid, owner_gid = self.owner
        return new.uid not in (None, owner_uid) or new.gid not in (None, owner_gid)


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

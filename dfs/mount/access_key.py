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

    How they are translated depends on whether the key has an owner. In these examples, the local user is 1000:100.

    *A key with an owner* creates all entries as that owner. Suppose that the owner is 700:50, with the supplementary
    groups 60 and 61, and that the local user is a member of 61 but not of 60:

    Stored    Shown      Reason
    700:50    1000:100   the owner's UID and GID become the local ones
    701:60    701:100    60 is *mapped*, or the kernel would deny the permissions of that group
    701:61    701:61     the kernel grants the permissions of 61 without a mapping

    *A key without an owner* creates entries as the local user through a mount. Through other clients, such as the
    command line, they get the owner of their directory. Suppose that the directory of a grant belongs to 700:50:

    Stored                  Shown      Reason
    that directory          1000:100   it always appears to be the local user's
    another entry, 700:50   1000:50    it has the UID of that directory, and that UID is not root's
    another entry, 701:50   701:50     it has another UID

    One class covers both cases because it is part of the handover state, whose fields must not change.
    """

    local: tuple[int, int] = (0, 0)  # UID and GID of the local user
    owner: tuple[int, int] | None = None  # UID and GID of the key's owner, if it has one
    # Set only by `_for_directories`. All grants are treated alike; the first has its own fields to keep the format.
    directory_inode: int = 0  # of the directory of the first grant, or 0 if there is none
    directory_uid: int = 0  # the owner of that directory
    more_inodes: frozenset[int] = frozenset()  # the same for the other grants
    more_uids: frozenset[int] = frozenset()
    # Set only by `_for_owner`.
    groups: frozenset[int] = frozenset()  # the supplementary groups of the key's owner: 60 and 61 in the example
    mapped_groups: frozenset[int] = frozenset()  # those of them that are shown as the local GID: 60

    @staticmethod
    def maps_directories(key: KeyRecord) -> bool:
        """Return whether the directories of the key's grants are to be shown as the local user's."""
        return key.owner is None and os.getuid() != 0  # root passes the permission checks anyway

    @classmethod
    def for_key(cls, key: KeyRecord, directories: Sequence[FileStatus]) -> OwnerMap:
        """Return the map for this process's user.

        `directories` are those of the key's grants if it `maps_directories`, and otherwise none.
        """
        local = (os.getuid(), os.getgid())
        if directories:
            return cls._for_directories(local, directories)
        if key.owner is not None:
            return cls._for_owner(local, key.owner, key.grants.groups)
        return cls(local=local)

    @classmethod
    def _for_directories(cls, local: tuple[int, int], directories: Sequence[FileStatus]) -> OwnerMap:
        first, *more = directories
        return cls(
            local=local,
            directory_inode=first.inode,
            directory_uid=first.uid,
            more_inodes=frozenset(directory.inode for directory in more),
            more_uids=frozenset(directory.uid for directory in more),
        )

    @classmethod
    def _for_owner(cls, local: tuple[int, int], owner: tuple[int, int], key_groups: frozenset[int]) -> OwnerMap:
        local_uid, local_gid = local
        if local_uid == 0:  # root needs no group permissions
            return cls(local=local, owner=owner)
        _, owner_gid = owner
        groups = key_groups - {owner_gid}
        local_groups = set(os.getgroups()) - {local_gid}
        return cls(local=local, owner=owner, groups=groups, mapped_groups=groups - local_groups)

    def shown(self, status: FileStatus) -> tuple[int, int]:
        """Return the UID and GID that stat(2) reports for an entry."""
        uid = status.uid
        gid = status.gid
        if self.owner is None:
            is_first_directory = self.directory_inode != 0 and status.inode == self.directory_inode
            if is_first_directory or status.inode in self.more_inodes:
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
        """Return the stored group that an entry keeps although a program sets `gid`, or None if `gid` applies.

        If any group is mapped, the local GID is ambiguous, so setting it never moves an entry out of one of `groups`.
        In the example of the class, `chgrp 100` leaves a file in group 60 or 61, and moves any other file to 50.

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

"""Mounts with an access key: the required rights, the mapping of owners, and the key across daemon restarts."""

import os
from dataclasses import dataclass, replace

from dfs.client import ClusterAccess
from dfs.errors import AccessDenied, ConfigError
from dfs.mount.options import MountOptions
from dfs.net.key_file import KeyFile
from dfs.net.messages import KeyRecord, KeyRights
from dfs.net.parts import FileStatus, NewAttributes


def options_for(key: KeyRecord, options: MountOptions) -> MountOptions:
    """Return the options for mounting with a key; raise `AccessDenied` unless it may read and list."""
    if missing := (KeyRights.READ | KeyRights.LIST) & ~key.rights:
        names = " and ".join(KeyRights(missing).names)
        raise AccessDenied(f"a mount needs the rights read and list, but access key {key.name!r} lacks {names}")
    is_read_only = options.is_read_only or not key.rights & KeyRights.APPEND
    return replace(unshared(options), is_read_only=is_read_only)


def unshared(options: MountOptions) -> MountOptions:
    """Disable `allow_other` unless it was given, even for root: everyone who uses the mount acts as the key."""
    return replace(options, is_shared=bool(options.is_shared))


@dataclass(frozen=True, slots=True)
class OwnerMap:
    """Translates owners between the cluster and the kernel, which checks permissions. The default changes nothing.

    A key with an owner creates all entries as that user, so that owner is shown as the user who mounted. A key without
    one creates entries as the local user on a mount, and as the owner of their directory elsewhere. Its directory, and
    the entries of that directory's owner, are then shown that way.
    """

    local: tuple[int, int] = (0, 0)  # UID and GID of the user who mounted
    owner: tuple[int, int] | None = None  # of the key
    directory_inode: int = 0  # of the key's directory, if the key has no owner
    directory_uid: int = 0  # its owner

    @classmethod
    def for_key(cls, key: KeyRecord, directory: FileStatus) -> OwnerMap:
        is_directory_mapped = key.owner is None and os.getuid() != 0  # root passes the permission checks anyway
        local = os.getuid(), os.getgid()
        return cls(local, None, directory.inode, directory.uid) if is_directory_mapped else cls(local, key.owner)

    def shown(self, status: FileStatus) -> tuple[int, int]:
        """Return the UID and GID that stat(2) reports for an entry."""
        if self.owner is None:
            if status.inode == self.directory_inode != 0:
                return self.local
            return self.local[0] if status.uid == self.directory_uid != 0 else status.uid, status.gid
        uid = self.local[0] if status.uid == self.owner[0] else status.uid
        return uid, self.local[1] if status.gid == self.owner[1] else status.gid

    def stored(self, uid: int, gid: int) -> tuple[int, int]:
        """Return the UID and GID to store for the arguments of chown(2)."""
        if self.owner is None:
            return uid, gid
        return self.owner[0] if uid == self.local[0] else uid, self.owner[1] if gid == self.local[1] else gid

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

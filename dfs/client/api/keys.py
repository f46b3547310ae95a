"""The client API for access keys."""

import builtins
import secrets
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from dfs import paths
from dfs.client.calls.attributes import creator
from dfs.client.rpc.masters import Caller, Calls, Masters
from dfs.client.rpc.paging import paged
from dfs.errors import Conflict, DeadlineExceeded, DfsError, InvalidArgument, NotADirectory, NotFound
from dfs.net import messages as m
from dfs.net.key_file import KeyFile
from dfs.net.parts import Kind
from dfs.net.security.access_key import KEY_ID_SIZE
from dfs.net.security.auth import ClusterKey
from dfs.rules.ids import ServerId
from dfs.rules.upload_names import UPLOADS, id_of, owner_of
from dfs.runtime.clock import SYSTEM_CLOCK, Deadline
from dfs.runtime.log import get_logger

HEARTBEAT_POLL_S: Final = 0.1
HEARTBEATS_AWAITED: Final = 2  # the second heartbeat shows that the reply to the first has arrived

log = get_logger(__name__)


def parse_rights(rights: str | Iterable[str]) -> m.KeyRights:
    """Convert names of rights, or a comma-separated string of them, to flags; raise `InvalidArgument`."""
    found = m.KeyRights(0)
    for name in rights.split(",") if isinstance(rights, str) else rights:
        right = m.KeyRights.__members__.get(name.strip().upper())
        if right is None:
            raise InvalidArgument(f"unknown right {name!r}; the rights are read, list, append, write and govern")
        found |= right
    return found


class Keys(Caller):
    """Access keys, available as `DfsClient.keys`. All methods except `own` need the cluster secret."""

    def __init__(self, masters: Masters, calls: Calls, timeout_s: float, secret: ClusterKey) -> None:
        super().__init__(masters, calls, timeout_s)
        self._secret = secret

    def create(
        self,
        name: str,
        path: paths.AnyPath,
        rights: str | Iterable[str],
        *,
        expires_ms: int = 0,
        owner: tuple[int, int] | None = None,
        key_id: bytes = b"",
    ) -> m.KeyRecord:
        """Create a key for a directory, and the directory if it is missing. `key_file` returns the key's credential.

        `rights` are any of "read", "list", "append", "write" and "govern". `expires_ms` is in milliseconds since 1970
        (0: never). With `owner`, a UID and GID, the key creates all entries as that user. `key_id` defaults to 16
        random bytes.
        """
        fields = key_id or secrets.token_bytes(KEY_ID_SIZE), name, paths.normalise(path), int(parse_rights(rights))
        number, own_ids = self._secret.number, creator().creator
        return self._change(lambda call: m.CreateKey(call, *fields, number, expires_ms, owner, own_ids), m.KeyReply).key

    def grant(
        self, name: str, path: paths.AnyPath, rights: str | Iterable[str], *, groups: Iterable[int] | None = None
    ) -> m.KeyRecord:
        """Give a key rights on a directory, in place of those of an earlier grant for it. Its secret stays valid.

        A missing directory is created. `groups` are GIDs that the key's owner has while the grant lasts. By default
        they stay as they are, and a new grant for a setgid directory has that directory's group.
        """
        fields = name, paths.normalise(path), int(parse_rights(rights)), None if groups is None else tuple(groups)
        own_ids = creator().creator
        return self._change(lambda call: m.SetGrant(call, *fields, own_ids), m.KeyReply).key

    def remove_grant(self, name: str, path: paths.AnyPath) -> m.KeyRecord:
        """End a key's grant for a directory, with its transfers and locks there. A key needs at least one grant.

        This also deletes the key's unfinished S3 uploads in the directory, which the gateways could no longer find.
        """
        directory = paths.normalise(path)
        key = self._change(lambda call: m.RemoveGrant(call, name, directory), m.KeyReply).key
        uploads = paths.join(directory, UPLOADS)
        try:
            with suppress(NotFound, NotADirectory, Conflict):
                self._abort_uploads(key.key_id, uploads)
        except DfsError as error:  # the grant has ended, so the caller cannot repeat the call
            log.warning("uploads_not_deleted", directory=uploads, reason=error.message)
        return key

    def _abort_uploads(self, key_id: bytes, path: str) -> None:
        """Delete a key's uploads by their inodes, so that a swapped path cannot redirect the cluster secret."""
        status = self._ask(m.Stat(path, is_itself=True), m.StatReply).status
        if status.kind is not Kind.DIRECTORY:
            return
        listing = m.ListDirectory(paths.at_inode(status.inode), "", m.LIST_LIMIT_MAX)
        for entry in [it for page in paged(self._ask, listing, m.ListDirectoryReply) for it in page.entries]:
            if entry.kind is Kind.DIRECTORY and owner_of(id_of(entry.path)) == key_id:
                delete = partial(m.Delete, path=paths.at_inode(entry.inode), recursive=True, skip_trash=True)
                with suppress(NotFound, Conflict):
                    self._change(delete, m.DeleteReply)
        entries, depth = (m.DeletedEntry(path, is_directory=True),), len(paths.split(path)) - 1
        self._change(lambda call: m.DeleteMany(call, entries, depth, skip_trash=True), m.CommitManyReply)  # if empty

    def rotate(self, name: str, *, expires_ms: int | None = None) -> m.KeyRecord:
        """Replace a key's secret, which invalidates the old one. `expires_ms` None keeps the expiry time.

        This also enables a key that an import or a restore from backup has disabled.
        """
        number = self._secret.number
        return self._change(lambda call: m.RotateKey(call, name, number, expires_ms), m.KeyReply).key

    def enable(self, name: str) -> m.KeyRecord:
        """Enable a key that an import, a restore or a rollback has disabled. Its secret does not change.

        The chunk servers accept it after their next heartbeat; see `wait_for_servers`.
        """
        return self._change(lambda call: m.EnableKey(call, name), m.KeyReply).key

    def wait_for_servers(self) -> None:
        """Wait until all chunk servers that are not dead know of the changes to keys so far.

        Raise `DeadlineExceeded`, which names the remaining servers, after the client's timeout.
        """
        deadline, first = Deadline.after(self._timeout_s), self._heartbeat_counts()
        while True:
            time.sleep(HEARTBEAT_POLL_S)
            counts = self._heartbeat_counts()
            first = {it: count for it, count in first.items() if count <= counts.get(it, 0)}  # others registered again
            waiting = [
                it.info.name
                for it in self._ask(m.GetClusterStatus(), m.GetClusterStatusReply).servers
                if it.info.is_alive
                and counts.get(it.info.server_id, 0) < first.get(it.info.server_id, 0) + HEARTBEATS_AWAITED
            ]
            if not waiting:
                return
            if deadline.has_passed:
                raise DeadlineExceeded(
                    f"these chunk servers did not confirm the changes to access keys within {self._timeout_s:g} s, "
                    f"and may refuse an enabled key until their next heartbeat: {', '.join(waiting)}"
                )

    def _heartbeat_counts(self) -> dict[ServerId, int]:
        return {load.server_id: load.heartbeat_count for load in self._ask(m.GetReport(), m.GetReportReply).loads}

    def revoke(self, name: str, *, key_id: bytes = b"") -> m.KeyRecord:
        """Invalidate a key permanently and release its locks. With `key_id`, only if the key has that ID."""
        return self._change(lambda call: m.RevokeKey(call, name, key_id), m.KeyReply).key

    def list(self) -> builtins.list[m.KeyRecord]:
        """Return all keys, including revoked ones, sorted by name and creation time."""
        found = (key for reply in paged(self._ask, m.ListKeys(), m.ListKeysReply) for key in reply.keys)
        return sorted(found, key=lambda key: (key.name, key.created_ms))

    def now_ms(self) -> int:
        """Return the time by which the masters expire keys, for `KeyRecord.status`."""
        return self._ask(m.ListKeys(b"\xff" * KEY_ID_SIZE), m.ListKeysReply).now_ms or SYSTEM_CLOCK.wall_ms()

    def get(self, key_id: bytes) -> m.KeyRecord:
        """Return the key with this ID, even if it is no longer valid; raise `NotFound`."""
        if len(key_id) != KEY_ID_SIZE:
            raise InvalidArgument(f"the ID of an access key must be {KEY_ID_SIZE} bytes, got {len(key_id)}")
        return self._ask(m.GetKey(key_id, knows_grants=True), m.KeyReply).key

    def own(self) -> m.KeyRecord:
        """Return the key that this client uses; raise `NotFound` if it uses the cluster secret."""
        return self._ask(m.GetKey(), m.KeyReply).key

    def key_file(self, key: m.KeyRecord) -> KeyFile:
        """Derive a key's secret and return its key file. `KeyFile.write` saves it."""
        credential = self._secret.derive_access_key(key.key_id, key.generation, key.secret_number)
        return KeyFile(credential, self._masters.addresses, key.root, key.name, key.expires_ms)

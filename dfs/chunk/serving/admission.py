"""Authorization of a chunk server's requests: one table of rules, and the limits and revocation of access keys.

`Admission.check` runs before a request is dispatched or its payload is read. A request without a rule is refused, for
nodes as well as for keys.
"""

import contextlib
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from dfs.chunk.heartbeat import ClusterFacts
from dfs.chunk.storage.backups import BACKUP_MESSAGES
from dfs.chunk.streams import APPENDS_SIZE_MAX, RANGES_MEMORY_MAX, READS_MAX, STREAMS_MAX, KeyShares
from dfs.errors import InvalidArgument, ProtocolError, TokenExpired, TokenInvalid
from dfs.net import messages as m
from dfs.net.blocking.listener import CONNECTIONS_MAX
from dfs.net.security.auth import ClusterKey, Rights, check_token, joint_handle, token_rights
from dfs.net.security.caller import Caller, KeyGate
from dfs.net.security.key_tokens import KEY_TOKEN_LIFETIME_S, KEY_TOKEN_PREFIX, Grant, Operation, check_key_token
from dfs.net.security.port import check_key_connections
from dfs.rules.ids import ID_SIZE, ChunkHandle, id_text

KEY_CONNECTIONS_MAX: Final = CONNECTIONS_MAX // 2  # of one access key, which 1,000 mounts may share
ALL_KEYS_CONNECTIONS_MAX: Final = CONNECTIONS_MAX * 3 // 4  # the rest is reserved for nodes
REVOKED_KEEP_MS: Final = round(2 * KEY_TOKEN_LIFETIME_S * 1000)
KEY_VERIFICATIONS_MAX: Final = 1  # concurrent VerifyReplica requests of one key; each reads a whole replica
DISK_MESSAGES: Final = (m.SetDiskMode, m.ListStored, m.DeleteStored)


@dataclass(frozen=True, slots=True)
class Rule:
    """What a request needs."""

    node: Rights | None  # the right of a node's token; None if the request has no token
    key: Operation | None = None  # the operation of a key's token; None if only nodes may send a request with a token
    forwarded: Operation | None = None  # the operation of a key's token that a node may pass along a chain


RULES: Final[dict[type[m.Message], Rule]] = {
    m.Ping: Rule(None),
    m.CheckLink: Rule(None),
    m.ReadChunk: Rule(Rights.READ, Operation.READ),
    m.ReadRanges: Rule(Rights.READ, Operation.READ),
    m.DigestRanges: Rule(Rights.READ, Operation.READ),
    m.VerifyReplica: Rule(Rights.READ, Operation.READ),
    m.WriteChunk: Rule(Rights.WRITE, Operation.WRITE, forwarded=Operation.WRITE),  # includes WriteData and FinishChunk
    m.StoreChunk: Rule(Rights.WRITE, Operation.WRITE, forwarded=Operation.WRITE),
    m.AppendRecords: Rule(Rights.APPEND, Operation.APPEND),
    m.ReadTail: Rule(Rights.READ, Operation.READ_TAIL),
    m.ReplicateRecords: Rule(Rights.APPEND, forwarded=Operation.APPEND),
    m.PushRecords: Rule(Rights.APPEND, forwarded=Operation.APPEND),
    m.StoreMany: Rule(Rights.WRITE),
    **dict.fromkeys(BACKUP_MESSAGES, Rule(Rights.SEAL)),
    **dict.fromkeys(DISK_MESSAGES, Rule(Rights.SEAL)),
    m.CreateTail: Rule(Rights.SEAL),
    m.FenceTail: Rule(Rights.SEAL),
    m.PublishTail: Rule(Rights.SEAL),
    m.OpenReplica: Rule(Rights.READ),
    m.FetchReplica: Rule(Rights.WRITE),
    m.EncodeParity: Rule(Rights.WRITE),
    m.VerifyGroup: Rule(Rights.READ),
}


def handle_of(request: Any) -> ChunkHandle:
    """Return the handle that the token of a request covers."""
    if isinstance(request, m.StoreMany):
        return joint_handle(chunk.handle for chunk in request.chunks)
    if isinstance(request, DISK_MESSAGES):
        return m.DISKS_HANDLE
    handle: ChunkHandle = m.BACKUPS_HANDLE if isinstance(request, BACKUP_MESSAGES) else request.handle
    return handle


class _Revocation(NamedTuple):
    generation: int  # the lowest that is valid
    since_ms: int
    until_ms: int


class Admission:
    """Decides which connections and requests a chunk server accepts. Thread-safe."""

    def __init__(self, key: ClusterKey, address: str, cluster: ClusterFacts) -> None:
        """`address` is the server's own address, as the masters list it in replication chains."""
        self._key, self._address, self._cluster = key, address, cluster
        self._reads = KeyShares("chunk reads", READS_MAX)
        self._writes = KeyShares("chunk writes", STREAMS_MAX)
        self._verifications = KeyShares("verifications", READS_MAX, KEY_VERIFICATIONS_MAX)
        self._ranges = KeyShares("bytes of range reads", RANGES_MEMORY_MAX)
        self._records = KeyShares("bytes of records", APPENDS_SIZE_MAX)
        self.gate = KeyGate(self._admit_connection)
        self._revoked: dict[bytes, _Revocation] = {}  # by key ID
        self._token_generations: dict[bytes, int] = {}  # the lowest that is valid, of keys that have lost rights
        cluster.on_reply = self._update_keys

    def _update_keys(self, reply: m.HeartbeatReply) -> None:
        self._update_revoked(reply)
        known, self._token_generations = self._token_generations, dict(reply.reduced)
        # This ends their running transfers. Those in other directories continue with new tokens.
        if reduced := {key_id for key_id, generation in reply.reduced if generation != known.get(key_id)}:
            self.gate.close(lambda caller: caller.key_id in reduced)

    def _update_revoked(self, reply: m.HeartbeatReply) -> None:
        """Apply the revocations in a heartbeat reply, and close the connections of those keys.

        An entry is kept until all tokens issued before it have expired, so a deposed leader cannot undo a revocation.
        Only a key that was enabled after that revocation arrived becomes valid again.
        """
        now_ms = self._cluster.now_ms()
        revoked = {key_id: entry for key_id, entry in self._revoked.items() if entry.until_ms > now_ms}
        for key_id, generation, enabled_ms in reply.activated:
            if (entry := revoked.get(key_id)) is not None and entry.since_ms <= enabled_ms:
                revoked[key_id] = entry._replace(generation=min(generation, entry.generation))
        for key_id, generation in reply.revoked:
            if (entry := revoked.get(key_id)) is None or entry.generation < generation:
                entry = _Revocation(generation, reply.clock_ms or now_ms, 0)
            if entry.generation == generation:  # otherwise the leader no longer confirms the entry
                revoked[key_id] = entry._replace(until_ms=now_ms + REVOKED_KEEP_MS)
        self._revoked = revoked
        if revoked:
            self.gate.close(self._is_revoked)

    def _is_revoked(self, caller: Caller) -> bool:
        entry = self._revoked.get(caller.key_id)
        return entry is not None and caller.generation < entry.generation

    def _check_not_revoked(self, caller: Caller) -> None:
        """Raise the error that clients of all releases expect. The library reports it as `AuthenticationFailed`."""
        if self._is_revoked(caller):
            raise TokenInvalid("the access key was revoked or rotated; ask the administrator for a new key file")

    def _admit_connection(self, caller: Caller, own: int, total: int) -> None:
        self._check_not_revoked(caller)
        check_key_connections("chunk server", own, KEY_CONNECTIONS_MAX, total, ALL_KEYS_CONNECTIONS_MAX)

    def check(self, caller: Caller | None, request: Any) -> Grant | None:
        """Raise unless `caller` may send `request`. Return the request's token if it was issued to an access key."""
        rule = RULES.get(type(request))
        if rule is None or caller is None:
            raise ProtocolError(f"a chunk server does not accept {type(request).__name__}; check the address")
        if rule.node is None:
            return None
        handle, token = handle_of(request), request.token
        if len(handle) != ID_SIZE:
            raise InvalidArgument(f"chunk handle must be {ID_SIZE} bytes, got {len(handle)}")
        if caller.key_id:
            grant = self._check_key(caller, request, rule)
        elif rule.forwarded is not None and token.startswith(KEY_TOKEN_PREFIX):
            # The head of the chain checked revocation. A batch of records may also contain those of other clients.
            grant = check_key_token(self._key, token, handle, rule.forwarded, self._cluster.now_ms())
        else:
            check_token(self._key, token, handle, rule.node, self._cluster.now_ms())
            return None
        if rule.key is Operation.WRITE and (strangers := {self._address, *request.chain} - {*grant.addresses()}):
            raise TokenInvalid(f"chunk {id_text(handle)} was not allocated on {min(strangers)!r}")
        return grant

    def may_use_reserve(self, request: m.WriteChunk | m.StoreChunk | m.FetchReplica | m.EncodeParity) -> bool:
        """Whether an admitted write frees space later, as the compactor's does, and so may run on a full disk."""
        if request.token.startswith(KEY_TOKEN_PREFIX):
            return False
        return bool(token_rights(self._key, request.token, request.handle) & int(Rights.RESERVE))

    def _check_key(self, caller: Caller, request: Any, rule: Rule) -> Grant:
        if rule.key is None or getattr(request, "is_copy", False):
            raise TokenInvalid(f"this {type(request).__name__} request needs the cluster secret, not an access key")
        if self._is_revoked(caller):  # only a client that reconnects looks for a rotated key
            self.gate.close(self._is_revoked)
        self._check_not_revoked(caller)
        grant = check_key_token(self._key, request.token, request.handle, rule.key, self._cluster.now_ms())
        if grant.key_id != caller.key_id:
            raise TokenInvalid(f"the access token for chunk {id_text(request.handle)} belongs to another access key")
        if grant.generation < self._token_generations.get(caller.key_id, caller.generation):  # it can ask for another
            raise TokenExpired(f"the access token for chunk {id_text(request.handle)} is from before its key changed")
        return grant

    def share(self, grant: Grant, request: m.Message, payload_size: int) -> contextlib.ExitStack:
        """Count a request against its key's share of this server; raise `Overloaded` if the share stays exhausted.

        A forwarded write counts too, so that stalled writes of one key cannot fill the servers further down a chain.
        """
        with contextlib.ExitStack() as stack:
            for shares, amount in self._needed_by(request, payload_size):
                stack.enter_context(shares.reserved(grant.key_id, amount))
            return stack.pop_all()

    def _needed_by(self, request: m.Message, payload_size: int) -> list[tuple[KeyShares, int]]:
        match request:
            case m.ReadChunk():
                return [(self._reads, 1)]
            case m.ReadRanges() | m.DigestRanges():
                return [(self._reads, 1), (self._ranges, min(max(0, sum(request.lengths)), m.RANGES_SIZE_MAX))]
            case m.VerifyReplica():
                return [(self._verifications, 1), (self._reads, 1)]
            case m.WriteChunk() | m.StoreChunk():
                return [(self._writes, 1)]
            case m.AppendRecords():
                return [(self._records, payload_size)]
            case _:
                return []

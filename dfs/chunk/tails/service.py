"""The tails of one chunk server: the messages 0x0410 to 0x041b, the way down the chain, and replicas made of tails.

A tail is open only in the process that made it. One that is found on disk at the start takes nothing more: it only says
what it holds, and can be published (docs/internals/record-append.md).
"""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TypeVar

import msgspec

from dfs import errors
from dfs.checksum import BLOCK_SIZE, Buffer, block_checksums, combine_blocks, crc32c
from dfs.chunk.chain import PeerConnections
from dfs.chunk.descriptors import is_there
from dfs.chunk.disk import Disk
from dfs.chunk.heartbeat import LeaderConnection
from dfs.chunk.identity import COPY_SUFFIX, TAIL_FOLDER, TAIL_SUFFIX, sync_directory
from dfs.chunk.layout import CHUNK_SIZE_MAX, Footer
from dfs.chunk.replicas import ChunkStore, Replica, checksums_of
from dfs.chunk.streams import APPENDS_SIZE_MAX, ByteBudget
from dfs.chunk.tails.log import (
    SEAL_SUFFIX,
    Seal,
    TailFile,
    TailLog,
    TailStart,
    check_records,
    read_data,
    read_seal,
    seal_path,
    write_seal,
)
from dfs.chunk.tails.open_tail import ROUND_SIZE_MAX, Forward, OpenTail, check_read
from dfs.clock import Deadline
from dfs.ids import ID_SIZE, ChunkHandle, ServerId, id_text
from dfs.log import get_logger
from dfs.net import messages as m
from dfs.net.auth import ClusterKey, Rights
from dfs.net.blocking import Channel, Received, expect
from dfs.net.parts import HeldTail, RecordGroup
from dfs.net.stream import BufferPool

TAILS_MAX = 1024  # open at the same time on one server
PAYLOAD_TIMEOUT_S = 30.0  # for the records of a request whose head is here
REPLY_TIMEOUT_S = 30.0  # for a peer to take a reply
CREATE_TIMEOUT_S = 5.0  # for the rest of a chain to make its tails
TAIL_PAYLOAD_MAX = CHUNK_SIZE_MAX // m.RECORDS_PER_CHUNK_MIN  # bytes with one message: the largest possible record
assert TAIL_PAYLOAD_MAX >= ROUND_SIZE_MAX
COMBINED_RECORDS_MAX = 4096  # of a tail, whose checksums are combined in less time than their bytes are read again
LARGE_RECORD_SIZE = 64 * 1024  # bytes of a record, on average, from which each is received and checked by itself
BUFFERS_KEPT = 8  # of GROUP_SIZE_MAX each, for large records on their way through here; what is more is made anew
PUBLISH_PIECE_SIZE = 16 * BLOCK_SIZE  # bytes written at a time

TAIL_MESSAGES = (m.AppendRecords, m.CreateTail, m.FenceTail, m.PublishTail, m.ReadTail, m.ReplicateRecords)

T = TypeVar("T")
log = get_logger(__name__)
CheckToken = Callable[[bytes, ChunkHandle, Rights], None]


class TailService:
    """All tails of one server; `answer` runs in the thread of a connection."""

    def __init__(
        self, disks: Sequence[Disk], store: ChunkStore, peers: PeerConnections, check_token: CheckToken
    ) -> None:
        """`disks`: where tails are kept, in a folder of each."""
        self._store = store
        self._peers = peers
        self._check_token = check_token
        self._budget = ByteBudget("records", APPENDS_SIZE_MAX)
        self._buffers = BufferPool(m.GROUP_SIZE_MAX, BUFFERS_KEPT)
        self._lock = threading.Lock()
        self._publishing = threading.Lock()  # one at a time: it takes a whole chunk of memory
        self._open: dict[ChunkHandle, OpenTail] = {}
        self._paths: dict[ChunkHandle, Path] = {}
        self._folders = TailFolders(disks)
        for path in self._folders.load():
            if (handle := tail_handle(path)) is not None:
                is_of_format_1 = not path.suffix
                self._paths[handle] = path if is_of_format_1 else path.with_suffix(TAIL_SUFFIX)
        if self._paths:
            log.info("tails_found", count=len(self._paths))

    # --- messages -------------------------------------------------------------------------------------------

    def answer(self, channel: Channel, received: Received) -> None:
        """Answer one of TAIL_MESSAGES; raise only when the connection cannot be used any more."""
        message, size = received.message, received.payload_size
        groups = _groups_of(message)
        if size > TAIL_PAYLOAD_MAX or size != sum(sum(group.lengths) for group in groups):
            raise errors.ProtocolError(f"{type(message).__name__} came with {size} bytes that are not its records'")
        payload: bytes | None = None
        try:
            # A round of another server must not wait for memory: that server's own rounds may be what it waits for.
            with self._budget.lent(size if isinstance(message, m.AppendRecords) else 0):
                data = self._buffers.take(size)
                receive_records(channel, groups, data)
                reply, payload = self._carry_out(message, data)
        except errors.DfsError as error:
            if channel.is_broken:  # lost, or only refused before its payload was read
                if not isinstance(error, errors.Overloaded):
                    raise
                channel.skip_payload(size, Deadline.after(PAYLOAD_TIMEOUT_S))
            log.debug("tail_request_refused", code=error.code, reason=error.message)
            reply = m.ErrorReply.of(error)
        channel.send(reply, Deadline.after(REPLY_TIMEOUT_S), request_id=received.request_id, payload=payload)

    def reply(self, request: m.Message, data: Buffer) -> tuple[m.Message, bytes | None]:
        """Carry one of TAIL_MESSAGES out; return the reply with its payload, or raise."""
        check_records(_groups_of(request), data)
        return self._carry_out(request, data)

    def _carry_out(self, request: m.Message, data: Buffer) -> tuple[m.Message, bytes | None]:
        """Do so with records that were checked."""
        match request:
            case m.AppendRecords():
                self._check_token(request.token, request.handle, Rights.APPEND)
                return self._opened(request.handle).append(request, data), None
            case m.ReplicateRecords():
                self._check_token(request.token, request.handle, Rights.APPEND)
                return m.ReplicateRecordsReply(self._opened(request.handle).replicate(request, data)), None
            case m.ReadTail():
                self._check_token(request.token, request.handle, Rights.READ)
                return self._read(request)
            case m.CreateTail():
                self._check_token(request.token, request.handle, Rights.SEAL)
                return self._create(request), None
            case m.FenceTail():
                self._check_token(request.token, request.handle, Rights.SEAL)
                return self._fence(request.handle), None
            case m.PublishTail():
                self._check_token(request.token, request.handle, Rights.SEAL)
                return self._publish(request.handle, request.length), None
            case _:
                raise errors.ProtocolError(f"{type(request).__name__} is not about tails")

    def _opened(self, handle: ChunkHandle) -> OpenTail:
        with self._lock:
            tail, is_known = self._open.get(handle), handle in self._paths
        if tail is not None:
            return tail
        if is_known:
            raise errors.TailClosed(
                f"this server restarted since tail {id_text(handle)} was made; ask for the next one"
            )
        raise errors.TailClosed(f"there is no tail {id_text(handle)} here; ask a master for the present one")

    # --- making -----------------------------------------------------------------------------------------------

    def _create(self, request: m.CreateTail) -> m.CreateTailReply:
        if len(request.chain) >= m.REPLICATION_MAX or len(set(request.chain)) != len(request.chain):
            raise errors.InvalidArgument(f"a chain of {len(request.chain) + 1} servers is not possible")
        if self._store.space().free < request.size_max:
            raise errors.DiskFull("there is no room for another tail here; write elsewhere")
        folder = self._folders.choose(request.size_max)  # asks the disks: not under the lock
        start = TailStart(request.base, request.size_max, request.record_size_max, request.appenders)
        with self._lock:
            if request.handle in self._paths:
                raise errors.ChunkExists(f"tail {id_text(request.handle)} was made here before; use a new handle")
            if len(self._open) >= TAILS_MAX:
                raise errors.LimitExceeded(
                    f"this server has {TAILS_MAX} open tails, the most it allows; write elsewhere"
                )
            path = self._paths[request.handle] = folder / f"{id_text(request.handle)}{TAIL_SUFFIX}"
        try:
            file = TailFile.create(path, request.handle, start)
        except OSError as error:
            with self._lock:
                del self._paths[request.handle]
            raise self._folders.judge(path, error, f"making tail {path}") from None
        forward = self._forward_to(request.chain[0]) if request.chain else None
        try:
            below = self._create_below(request) if request.chain else ()
        except errors.ChainBroken:
            self.drop(request.handle)
            raise
        judge, check_room = partial(self._folders.judge, path), self._folders.disk_of(path).check_room
        tail = OpenTail(file, start.ledger(), forward, judge, is_head=request.is_head, check_room=check_room)
        with self._lock:
            self._open[request.handle] = tail
        log.info("tail_made", handle=request.handle, servers=len(below) + 1)
        return m.CreateTailReply((self._store.server_id, *below))

    def _create_below(self, request: m.CreateTail) -> tuple[ServerId, ...]:
        address, *rest = request.chain
        message = msgspec.structs.replace(request, chain=tuple(rest), is_head=False)
        deadline = Deadline.after(CREATE_TIMEOUT_S)
        with _blamed(address, "made no tail"):
            channel = self._peers.take(address, deadline)
            try:
                reply = expect(channel.call(message, deadline), m.CreateTailReply)
            except BaseException:
                channel.close()
                raise
            self._peers.give(channel)
        return reply.servers

    def _forward_to(self, address: str) -> Forward:
        """Return how a round reaches the next server of a chain."""

        def forward(message: m.ReplicateRecords, data: Buffer, deadline: Deadline) -> _Sent:
            with _blamed(address):
                channel = self._peers.take(address, deadline)
                try:
                    channel.send(message, deadline, payload=data)
                except BaseException:
                    channel.close()
                    raise
            return _Sent(self._peers, channel, message.offset + len(data), deadline)

        return forward

    # --- reading ------------------------------------------------------------------------------------------------

    def _read(self, request: m.ReadTail) -> tuple[m.Message, bytes | None]:
        tail = self._opened(request.handle)
        wait_s = min(max(0, request.wait_ms), m.TAIL_WAIT_MAX_MS) / 1000
        committed = tail.wait_committed(max(0, request.offset), wait_s)
        check_read(request.offset, committed)
        if request.size_max <= 0 or request.offset == committed:
            return m.ReadTailReply(committed, request.offset, (), ()), None
        size_max = min(request.size_max, m.GROUP_SIZE_MAX)
        read = partial(tail.file.read, request.offset, committed, size_max)
        start, lengths, crcs, data = self._read_file(tail.file.path, request.handle, read)
        return m.ReadTailReply(committed, start, tuple(lengths), tuple(crcs)), data

    # --- sealing ------------------------------------------------------------------------------------------------

    def _fence(self, handle: ChunkHandle) -> m.FenceTailReply:
        with self._lock:
            tail, path = self._open.get(handle), self._paths.get(handle)
        if path is None:
            length = self._made_of(handle).length
            return m.FenceTailReply(self._store.server_id, length, is_fresh=False, published_length=length)
        if tail is not None:
            seal, length = self._seal_of(path, handle), tail.fence()
        else:
            with self._publishing:  # what is written anew must not have become a replica meanwhile
                seal = self._seal_of(path, handle)
                length = seal.length if seal is not None else self._load_found(path, handle).length
        replica = self._store.replica(handle)
        published = seal.length if seal is not None else replica.length if replica is not None else -1
        mark = path.with_suffix(COPY_SUFFIX)
        is_copy = published < 0 and self._read_file(path, handle, lambda: is_there(mark))
        log.info("tail_fenced", handle=handle, length=length, is_fresh=tail is not None, is_copy=is_copy)
        return m.FenceTailReply(self._store.server_id, length, tail is not None, published, is_copy)

    def _made_of(self, handle: ChunkHandle) -> Replica:
        """Return the replica of a tail that was sealed and dropped: masters ask for it whose state was put back."""
        replica = self._store.replica(handle)
        if replica is not None:
            return replica
        if unseen := self._folders.unseen():
            raise errors.DiskFailed(
                f"there is no tail {id_text(handle)} on the disks of this server that work; it may be in "
                f"{', '.join(map(str, unseen))}: mend or mount that, and start this server again"
            )
        words = f"there is no tail {id_text(handle)} on this server"
        raise errors.ChunkNotFound(words, server=id_text(self._store.server_id))  # so that none speaks for another

    def _load(self, path: Path, handle: ChunkHandle, *, is_checked: bool = False) -> TailLog:
        return self._read_file(path, handle, partial(TailLog, path, handle, is_checked=is_checked))

    def _read_file(self, path: Path, handle: ChunkHandle, call: Callable[[], T]) -> T:
        """Return what `call` reads of a tail; raise `ChunkCorrupt`, or what its disk says to an error."""
        with self._errors_judged(path, "reading"):
            return self._folders.disk_of(path).read(handle, call)

    def _load_found(self, path: Path, handle: ChunkHandle) -> TailLog:
        """Read a tail of an earlier process, and make it durable: masters will rely on what is told of it."""
        found = self._load(path, handle)
        with self._errors_judged(path, "syncing"):
            found.make_durable()
        return found

    def _load_to_seal(self, path: Path, handle: ChunkHandle, length: int, *, is_fresh: bool) -> TailLog:
        """Read a tail; few records that this process wrote itself are checked by the caller, all at once."""
        if not is_fresh:
            return self._load_found(path, handle)
        log = self._load(path, handle, is_checked=True)
        return log if log.record_count(length) <= COMBINED_RECORDS_MAX else self._load(path, handle)

    def _seal_of(self, path: Path, handle: ChunkHandle) -> Seal | None:
        return self._read_file(path, handle, lambda: read_seal(seal_path(path, handle), handle))

    @contextlib.contextmanager
    def _errors_judged(self, path: Path, doing: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self._folders.judge(path, error, f"{doing} tail {path}") from None

    def _publish(self, handle: ChunkHandle, length: int) -> m.PublishTailReply:
        """Make a sealed replica of the first `length` bytes; again gives the same, another length is refused."""
        with self._lock:
            tail, path = self._open.get(handle), self._paths.get(handle)
        if path is None:
            made = self._made_of(handle)
            _check_published(made, handle, length)
            return m.PublishTailReply(self._store.server_id, length, made.crc, (), ())
        if tail is not None:
            tail.end()
        with self._publishing:
            seal = self._seal_of(path, handle)
            replica = self._store.replica(handle)
            for known in (seal, replica):
                if known is not None:
                    _check_published(known, handle, length)
            content = None if seal is not None else self._load_to_seal(path, handle, length, is_fresh=tail is not None)
            checksums = b"" if replica is not None else self._checksums(path, handle, length, content)
            if content is not None:
                crc = replica.crc if replica is not None else combine_blocks(checksums, length)
                if content.record_count(length) <= COMBINED_RECORDS_MAX and content.crc(length) != crc:
                    raise errors.ChunkCorrupt(
                        f"tail {id_text(handle)} is damaged: its records do not have their checksums"
                    )
                ledger = content.ledger(length)
                seal = Seal(length, crc, ledger.changed(), ledger.closed())
            assert seal is not None, "it was there, or it was made"
            if replica is None:
                if combine_blocks(checksums, length) != seal.crc:
                    raise errors.ChunkCorrupt(
                        f"tail {id_text(handle)} is damaged: its bytes are not those that were sealed"
                    )
                self._make_replica(path, Footer(handle, length, seal.crc, checksums), seal, content)
        log.info("tail_published", handle=handle, length=length)
        return m.PublishTailReply(self._store.server_id, length, seal.crc, seal.appenders, seal.closed)

    def _checksums(self, path: Path, handle: ChunkHandle, length: int, content: TailLog | None) -> bytes:
        """Return the checksum list of the first bytes of a tail, read from its file."""
        if not length:
            return b""
        return self._read_file(path, handle, lambda: b"".join(map(block_checksums, _data_of(path, length, content))))

    def _make_replica(self, path: Path, footer: Footer, seal: Seal, content: TailLog | None) -> None:
        """Let the file of a tail become the sealed replica, or copy it into one.

        The seal comes first: what is cut off the file is the journal.
        """
        if content is None or path.suffix == TAIL_SUFFIX:
            with self._errors_judged(path, "sealing"):
                write_seal(seal_path(path, footer.handle), footer.handle, seal)
            if not footer.length or self._store.adopt(path, footer):
                return
        if not footer.length:
            return
        try:
            self._copy(path, footer, content)
        except errors.DiskFull:  # its own file is there: or nobody could delete a growing file to make room
            if path.suffix != TAIL_SUFFIX or not self._store.adopt(path, footer, is_full=True):
                raise

    def _copy(self, path: Path, footer: Footer, content: TailLog | None) -> None:
        """Write a replica of the first bytes of a tail."""
        read = partial(_data_of, path, footer.length, content)
        data = memoryview(self._read_file(path, footer.handle, lambda: b"".join(read())))
        writer = self._store.create(footer.handle)
        try:
            for start in range(0, footer.length, PUBLISH_PIECE_SIZE):
                piece = data[start : start + PUBLISH_PIECE_SIZE]
                writer.write(piece, checksums_of(footer, start, len(piece)))
            writer.check(footer.length, footer.crc)
            writer.publish()
        finally:
            writer.discard()

    # --- reports --------------------------------------------------------------------------------------------------

    def held(self) -> tuple[HeldTail, ...]:
        """Return what is here, as much as fits into one report."""
        with self._lock:
            handles = list(self._paths)[: m.TAIL_REPORT_MAX]
            lengths = {handle: tail.durable for handle, tail in self._open.items()}
        return tuple(HeldTail(handle, lengths.get(handle, -1)) for handle in handles)

    def drop(self, handle: ChunkHandle) -> None:
        """Remove a tail at the leader's word."""
        with self._lock:
            path, tail = self._paths.pop(handle, None), self._open.pop(handle, None)
        if tail is not None:
            tail.fence()
        if path is not None:
            with contextlib.suppress(OSError):  # the next start finds it again, and reports it again
                path.with_suffix(COPY_SUFFIX).unlink(missing_ok=True)  # first: nothing looks for it without its tail
                path.unlink(missing_ok=True)
                seal_path(path, handle).unlink(missing_ok=True)
            log.info("tail_dropped", handle=handle)


def _data_of(path: Path, length: int, content: TailLog | None) -> Iterable[bytes]:
    """Return the first bytes of a tail; in format 1 they stand between the heads of the rounds."""
    if content is not None and path.suffix != TAIL_SUFFIX:
        return (content.content(length),)
    return read_data(path, length)


def _check_published(known: Seal | Replica, handle: ChunkHandle, length: int) -> None:
    if known.length != length:
        raise errors.StaleReplica(f"tail {id_text(handle)} was published with {known.length} bytes, not {length}")


def _groups_of(message: m.Message) -> tuple[RecordGroup, ...]:
    if isinstance(message, m.AppendRecords):
        return (message.group,)
    return message.groups if isinstance(message, m.ReplicateRecords) else ()


def receive_records(channel: Channel, groups: Sequence[RecordGroup], view: memoryview) -> None:
    """Fill `view` with the payload; raise `ChunkCorrupt` when it is read to its end and is not these records.

    A large record is checked while the next one is on its way.
    """
    size, deadline = len(view), Deadline.after(PAYLOAD_TIMEOUT_S)
    count = sum(len(group.lengths) for group in groups)
    if not 1 < count <= size // LARGE_RECORD_SIZE:
        channel.receive_into(view, deadline)
        check_records(groups, view)
        return
    position, is_sound = 0, True
    for group in groups:
        for index, length in enumerate(group.lengths):
            piece = view[position : position + max(0, length)]
            channel.receive_into(piece, deadline)
            position += len(piece)
            is_sound = is_sound and index < len(group.crcs) and crc32c(piece) == group.crcs[index]
    channel.receive_into(view[position:], deadline)
    if not is_sound:
        check_records(groups, view)  # says what is wrong
        raise errors.ChunkCorrupt("a record does not match its checksum on arrival; send it again")


class _Sent:
    """A round that was sent to the next server (contract: dfs.chunk.tails.open_tail.Receipt)."""

    def __init__(self, peers: PeerConnections, channel: Channel, length: int, deadline: Deadline) -> None:
        self._peers, self._channel, self._length, self._deadline = peers, channel, length, deadline
        self._is_over = False

    def wait(self) -> None:
        address = self._channel.address
        with _blamed(address):
            reply = expect(self._channel.receive(self._deadline).message, m.ReplicateRecordsReply)
            if reply.length != self._length:
                raise errors.ProtocolError(
                    f"{address} holds {reply.length} bytes after a round that ends at {self._length}"
                )
        self._is_over = True
        self._peers.give(self._channel)

    def abandon(self) -> None:
        if not self._is_over:
            self._is_over = True
            self._channel.close()


@contextlib.contextmanager
def _blamed(address: str, failure: str = "failed in the chain") -> Iterator[None]:
    """Name the server of the chain that failed."""
    try:
        yield
    except errors.DfsError as error:
        failed = error.details.get("failed") or address
        raise errors.ChainBroken(f"chunk server {failed} {failure}: {error.message}", failed=failed) from None


class TailFolders:
    """The folders of disks by turns; a disk that failed takes no part, whatever is at its path. Safe in any thread."""

    def __init__(self, disks: Sequence[Disk]) -> None:
        self._disks = {disk.path / TAIL_FOLDER: disk for disk in disks}
        self._folders = [folder for folder, disk in self._disks.items() if disk.is_in_place()]
        self._turns = itertools.count(1)
        self._unread: list[Path] = []

    def load(self) -> Iterator[Path]:
        """Make what is missing, durably, and yield the files of tails; a folder that cannot be read is left out."""
        for folder in list(self._folders):
            try:
                if not folder.exists():
                    folder.mkdir(mode=0o700)
                    sync_directory(folder.parent)
                found = [path for path in folder.iterdir() if tail_handle(path) is not None]
            except OSError as error:
                log.error("tails_unreadable", folder=folder, reason=error.strerror or str(error))
                self._folders.remove(folder)
                self._unread.append(folder)
                continue
            yield from found

    def unseen(self) -> list[Path]:
        """Return the folders of disks that do not work, and those that could not be read: tails may be in them."""
        return [*(folder for folder, disk in self._disks.items() if not disk.is_in_place()), *self._unread]

    def choose(self, size: int) -> Path:
        """Return a folder whose disk works and has `size` bytes above its reserve; raise `DiskFailed` or `DiskFull`."""
        is_any_in_use = False
        turn = next(self._turns)
        for number in range(len(self._folders)):
            folder = self._folders[(turn + number) % len(self._folders)]
            disk = self._disks[folder]
            if disk.is_in_place():
                is_any_in_use = True
                if disk.space().free >= size:
                    return folder
        if is_any_in_use:
            raise errors.DiskFull(f"no disk of this server has {size} bytes for another tail; write elsewhere")
        raise errors.DiskFailed("no disk of this server can keep tails; write elsewhere")

    def disk_of(self, path: Path) -> Disk:
        return self._disks[path.parent]

    def judge(self, path: Path, error: OSError, doing: str) -> errors.DfsError:
        """Return what an error at a tail means, and let its disk draw the consequence."""
        if isinstance(error, FileNotFoundError | FileExistsError):
            return errors.DiskFailed(f"{doing} failed: {error.strerror or error}; write elsewhere")
        return self.disk_of(path).judge(error, doing)


def tail_handle(path: Path) -> ChunkHandle | None:
    """Return whose file this is, None when it is not named like one of a tail."""
    if path.suffix not in ("", TAIL_SUFFIX, SEAL_SUFFIX):
        return None
    try:
        handle = bytes.fromhex(path.stem)
    except ValueError:
        return None
    return ChunkHandle(handle) if len(handle) == ID_SIZE else None


REPORT_INTERVAL_S = 3.0  # nothing waits for it but the space of tails that were sealed


class TailReports:
    """`run` is the root of a thread, `report` one round of it."""

    def __init__(self, tails: TailService, server_id: ServerId, masters: Sequence[str], key: ClusterKey) -> None:
        self._tails = tails
        self._server_id = server_id
        self._leader = LeaderConnection(masters, key)

    def run(self, stop: threading.Event) -> None:
        while not stop.wait(REPORT_INTERVAL_S):
            try:
                self.report()
            except errors.DfsError as error:  # no leader at the moment, most often; the next round tells the same
                log.debug("tails_not_reported", reason=error.message)
            except Exception:
                log.exception("tail_report_failed")

    def report(self) -> None:
        """Tell what is here, if anything is, and drop what the leader says."""
        held = self._tails.held()
        if not held:
            return
        for handle in self._leader.call(m.TailReport(self._server_id, held), m.TailReportReply).drops:
            self._tails.drop(handle)

    def close(self) -> None:
        self._leader.close()

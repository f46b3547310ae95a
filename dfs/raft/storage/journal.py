"""The durable Raft log of one master: append-only segment files with group commit.

Records are never modified in place. A write batch consists of a MARK record, the records of one event loop iteration
and one fdatasync. Each start creates a new segment whose HEAD record holds the end offset of the previous segment, so a
torn tail is discarded without being rewritten.

All methods run on the event loop thread, except the last part of `close`. The writer thread reports results through
`post`. While fdatasync is fast, the event loop thread writes small batches itself, because the handoff to a thread
would cost more than the write. A disk that stalls can therefore block the event loop once, which may cause an election.

A failed write or fsync is fatal, since a retried fsync can report success for lost data. `on_failure` is called once,
no further record becomes durable, and the owner must stop.
"""

import contextlib
import errno
import os
import queue
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from dfs.errors import DfsError, DiskFailed, DiskFull, InternalError, StorageCorrupt
from dfs.raft.entry import Entry
from dfs.raft.fitness import SYNCS_KEPT
from dfs.raft.storage import records
from dfs.raft.storage.records import (
    FORMAT_FIRST,
    FORMAT_NEWEST,
    HAS_SEGMENT_INFO,
    RECOVERY_ADVICE,
    Kind,
    LogChecksums,
    encode_record,
)
from dfs.runtime.log import get_logger
from dfs.runtime.metrics import Histogram
from dfs.system import presence
from dfs.system.files import Sync, make_directory, replace_file, sync_directory

SEGMENT_SIZE = 8 * 1024 * 1024  # bytes; preallocated and zero-filled, so that fdatasync need not write metadata
_FILL_SIZE = 256 * 1024  # bytes zero-filled per fdatasync; a larger step would delay the journal's own fdatasync
_FIRST_BATCH_ROOM = 4096  # bytes; a segment that holds no more than this accepts a batch of any size
SLICE_ENTRIES_MAX = 512  # entries that the engine sends in one message or applies in one tick
SLICE_SIZE_MAX = 512 * 1024  # bytes of commands in a slice of three or more entries
_MARK_DELAY_S = 1.0  # idle time after which the last batch gets a MARK of its own
INLINE_SYNC_S = 0.001  # below this average fdatasync latency, the event loop thread always writes small batches itself
INLINE_SIZE_MAX = 64 * 1024  # largest batch, in bytes, that the event loop thread writes
_LATENCY_WINDOW = 16  # each fdatasync has a weight of 1/16 in the moving average of the latency
_INITIAL_LATENCY_S = 0.1  # pessimistic initial average: a disk counts as fast only after a few dozen fast syncs
_SPARE = "next.tmp"
_DISK_FULL = (errno.ENOSPC, errno.EDQUOT)
SPARE_THREAD: Final = "raft-journal-spare"  # name of the thread that preallocates the next segment

SYNCS: Final = Histogram()  # latency of each journal write with its fdatasync
CHECKPOINTS: Final = Histogram()  # duration of each checkpoint, from the fork until the file is published
_log = get_logger(__name__)
Post = Callable[..., object]  # loop.call_soon_threadsafe


class _Batch(msgspec.Struct, frozen=True, gc=False):
    data: bytes
    sequence: int
    last_index: int
    epoch: int
    vote: tuple[int, str | None]
    sum: tuple[int, int]  # start index of the running log checksum, and its value at `last_index`


@dataclass(frozen=True, slots=True)
class _Release:
    index: int


@dataclass(frozen=True, slots=True)
class _MarkDue:
    """A request for the writer thread to append a MARK record, which states how much of the file is fsynced.

    It is queued after a batch that the event loop thread wrote itself.
    """


@dataclass(frozen=True, slots=True)
class _Probe:
    """A request for the writer thread to append a MARK record now, only to see whether the disk responds."""


def write_all(fd: int, data: bytes, offset: int) -> None:
    view = memoryview(data)
    while view:
        written = os.pwrite(fd, view, offset)
        offset += written
        view = view[written:]


def disk_error(error: OSError, directory: Path, doing: str) -> DfsError:
    """Convert an `OSError` from the master's disk to `DiskFull` or `DiskFailed`."""
    if error.errno in _DISK_FULL:
        return DiskFull(f"{doing} in {directory} failed: the disk is full; free space there and restart this master")
    return DiskFailed(f"{doing} in {directory} failed: {error.strerror}; check the disk, then restart this master")


class Journal:
    """The log entries, term and vote of one master. The constructor replays the segments on disk.

    Records have sequence numbers: `sequence` is the last record created, `durable` the last record on disk, and
    `vote_sequence` the last VOTE record. `durable_index` is the last log index on disk. `committed` is the owner's
    commit index; at startup it is the highest commit index found on disk.
    """

    def __init__(self, directory: Path, *, name: str, fsync: bool = True, segment_size: int = SEGMENT_SIZE) -> None:
        self.directory = directory
        self.entries: list[Entry] = []
        self.term = 0
        self.vote: str | None = None
        self.sequence = self.durable = self.vote_sequence = 0
        self.durable_index = self.committed = 0
        self.sums = LogChecksums()
        self.format = FORMAT_FIRST
        self.appended_size = 0  # bytes of commands appended, including those replayed at startup
        self.inline_sync_s = (
            INLINE_SYNC_S  # the event loop thread writes while the average fdatasync latency is below this
        )
        self.syncs_s: deque[float] = deque(maxlen=SYNCS_KEPT)  # the durations of the latest writes with their fdatasync
        self._name = name
        self._fsync = fsync
        self._segment_size = segment_size
        self._salt = int.from_bytes(os.urandom(4), "little")
        self._epoch = 0  # incremented when log indexes are reused; an older batch must not advance `durable_index`
        self._buffer: list[bytes] = []
        self._is_writing = False
        self._is_stopped = False
        self._failure: DfsError | None = None
        self._queue: queue.SimpleQueue[_Batch | _Release | _MarkDue | _Probe | None] = queue.SimpleQueue()
        self._disk = threading.Lock()  # held by the writing thread; the event loop blocks on it only in `paused`
        self._is_disk_broken = False  # a write or fsync has failed; protected by the lock
        self._sync_latency_s = _INITIAL_LATENCY_S  # moving average of the fdatasync latency
        self._is_working = False  # the writer thread is in a job
        self._progress_s = 0.0  # when that job began, or when any thread last completed a part of a long one
        self._writer: threading.Thread | None = None
        self._preparer: threading.Thread | None = None
        self._closed_segments: list[tuple[int, int]] = []  # (segment number, last log index in it)
        self._written_last = 0
        self._written_vote: tuple[int, str | None] = (0, None)
        self._written_sum = (0, 0)
        self._segment_info: dict[int, records.SegmentNote] = {}
        self._written_format = FORMAT_FIRST
        self._fd = -1
        self._number = self._offset = self._synced_offset = 0
        self._needs_mark = False
        self._post: Post = lambda *_: None
        self._on_durable: Callable[[], None] = lambda: None
        self._on_failure: Callable[[DfsError], None] = lambda _: None
        try:
            make_directory(directory)
            self.is_reset = False  # the replayed log is empty because a checkpoint replaced all entries
            self._begin_segment(self._load())
        except OSError as error:
            raise disk_error(error, directory, "opening the Raft journal") from error

    # --- opening ----------------------------------------------------------------------------------

    def _path(self, number: int) -> Path:
        return self.directory / f"{number:016d}.seg"

    def _begin_segment(self, previous_end: int) -> None:
        """Start a segment. On a full disk, it gets the unused space of the last one, so that files can be deleted."""
        number = self._closed_segments[-1][0] + 1 if self._closed_segments else 1
        try:
            self._roll(number, previous_end)
        except OSError as error:
            if error.errno not in _DISK_FULL or not self._closed_segments:
                raise
            _log.warning("journal_disk_full", folder=str(self.directory), action="delete files, or free other space")
            os.truncate(self._path(number - 1), previous_end)  # `_adopt_tail` has made everything before it durable
            self._roll(number, previous_end, is_disk_full=True)

    def _load(self) -> int:
        """Replay all segments and return the end offset of the last one."""
        numbers = sorted(int(path.stem) for path in presence.matching(self.directory, records.SEGMENT_GLOB))
        heads = [self._load_head(number) for number in numbers]
        self.format = max((head.version for head in heads), default=FORMAT_FIRST)
        self._segment_info = {
            number: info for number, info in records.read_segment_info(self.directory).items() if number in numbers
        }
        replay, end = records.Replay(), 0
        for position, (number, head) in enumerate(zip(numbers, heads, strict=True)):
            if position and number != numbers[position - 1] + 1:
                raise StorageCorrupt(
                    f"segment {numbers[position - 1] + 1} of the Raft journal in {self.directory} is missing; "
                    f"{RECOVERY_ADVICE}"
                )
            is_newest = position + 1 == len(numbers)
            limit = None if is_newest else heads[position + 1].previous_end
            path = self._path(number)
            data = path.read_bytes()
            end = replay.read_segment(data, head, limit, str(path))
            self._closed_segments.append((number, replay.entries[-1][1] if replay.entries else 0))
            if is_newest:
                self._adopt_tail(path, data, replay.marked, end)
        self.entries, self.vote = replay.entries, replay.vote
        self.is_reset = replay.was_emptied and not replay.entries
        self.term = replay.term
        if self.entries and self.entries[-1][2] > self.term:
            raise StorageCorrupt(
                f"the last entry of the Raft journal in {self.directory} has a higher term than the journal; "
                f"{RECOVERY_ADVICE}"
            )
        self.committed = min(replay.committed, self.last_index)
        self._written_vote = (self.term, self.vote)
        self._restore_checksums(None if replay.was_emptied or not numbers else self._segment_info.get(numbers[0]))
        self.appended_size = sum(len(entry[0]) for entry in self.entries)
        self.durable_index = self._written_last = self.last_index
        return end

    def _restore_checksums(self, before: records.SegmentNote | None) -> None:
        """Recompute the running checksum of the log at startup; `before` has its value for deleted segment files."""
        if before is not None and before.sum_start and before.last_index + 1 == self.first_index:
            self.sums.adopt(before.sum_start, before.last_index, before.sum, self.entries)
        else:
            for entry in self.entries:
                self.sums.append(*entry)
        self._written_sum = (self.sums.start, self.sums.at(self.last_index) or 0)

    def _load_head(self, number: int) -> records.SegmentHead:
        path = self._path(number)
        with path.open("rb") as file:
            head = records.parse_head(file.read(4096))
        if head is None or head.number != number:
            raise StorageCorrupt(f"the Raft journal is damaged: {path} has no valid header; {RECOVERY_ADVICE}")
        if not FORMAT_FIRST <= head.version <= FORMAT_NEWEST:
            raise StorageCorrupt(
                f"{path} has journal format {head.version}, but this version supports formats up to {FORMAT_NEWEST}; "
                "upgrade this master"
            )
        if head.node != self._name:
            raise StorageCorrupt(
                f"{path} belongs to master {head.node!r}, not to {self._name!r}; correct data_dir in the configuration"
            )
        return head

    def _adopt_tail(self, path: Path, data: bytes, marked: int, end: int) -> None:
        """Fsync the end of the last journal segment at startup, and log a warning if it has a torn write.

        A killed process may have left that data in the page cache only. Everything after the last fsync marker (MARK
        record) is rewritten, because after a failed fsync the kernel marks pages clean that never reached the disk.
        """
        if data.count(0, end) != len(data) - end:
            _log.warning("journal_tail_cut", file=str(path), offset=end)
        if self._fsync:
            fd = os.open(path, os.O_RDWR)
            try:
                write_all(fd, data[marked:end], marked)
                os.fdatasync(fd)
            finally:
                os.close(fd)

    # --- the log (loop thread) -----------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        return self.entries[0][1] if self.entries else 1

    @property
    def last_index(self) -> int:
        return self.entries[-1][1] if self.entries else 0

    @property
    def last_term(self) -> int:
        return self.entries[-1][2] if self.entries else 0

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at a log index, or `None` if that entry is not in memory."""
        position = index - self.first_index
        return self.entries[position][2] if 0 <= position < len(self.entries) else None

    def slice(self, start: int, stop: int | None) -> list[Entry]:
        """Return the log entries at list positions [`start`, `stop`), capped by SLICE_ENTRIES_MAX and SLICE_SIZE_MAX.

        A range of one or two entries is never shortened.
        """
        stop = len(self.entries) if stop is None else stop
        found = self.entries[start : min(stop, start + SLICE_ENTRIES_MAX)]
        if len(found) <= 2:  # a checkpoint needs two entries, whatever their size
            return found
        size = 0
        for count, entry in enumerate(found):
            size += len(entry[0])
            if size > SLICE_SIZE_MAX and count:
                return found[:count]
        return found

    def append(self, command: bytes, index: int, term: int) -> None:
        if self.entries and index != self.last_index + 1:
            raise AssertionError(f"log index {index} appended after {self.last_index}")
        self.entries.append((command, index, term))
        self.sums.append(command, index, term)
        self.appended_size += len(command)
        self._put(Kind.ENTRY, index, term, command)

    def truncate_from(self, position: int) -> None:
        """Remove the entries from list position `position` on, because they conflict with the leader's log."""
        if position < len(self.entries):
            index = self.entries[position][1]
            del self.entries[position:]
            self.durable_index = min(self.durable_index, index - 1)
            self._epoch += 1
            self._put(Kind.TRUNCATE, index, 0)

    def reset(self) -> None:
        """Remove all entries, because a checkpoint replaces them."""
        self.entries = []
        self.sums.reset()
        self.durable_index = 0
        self._epoch += 1
        self._put(Kind.RESET, 0, 0)

    def forget(self, count: int) -> None:
        """Drop the first `count` log entries from memory. They stay on disk until `release` deletes their segments."""
        if count > 0:
            del self.entries[:count]
            self.sums.forget_before(self.first_index)

    def release(self, index: int) -> None:
        """Delete the segments whose entries are all below a log index."""
        self._queue.put(_Release(index))

    def set_vote(self, term: int, vote: str | None) -> None:
        if (term, vote) != (self.term, self.vote):
            self.term, self.vote = term, vote
            self._put(Kind.VOTE, term, 0, (vote or "").encode())
            self.vote_sequence = self.sequence

    def raise_format(self) -> None:
        """Switch the journal to format 2, so that dfs 0.1.0, which would misread it, refuses to start."""
        if self.format != FORMAT_NEWEST:
            self.format = FORMAT_NEWEST
            self._put(Kind.VOTE, self.term, 0, (self.vote or "").encode())

    @property
    def has_format_2_segment(self) -> bool:
        """Whether a format 2 segment is on disk."""
        return self._written_format == FORMAT_NEWEST

    def _put(self, kind: Kind, a: int, b: int, payload: bytes = b"") -> None:
        self._buffer.append(encode_record(kind, a, b, payload, salt=self._salt))
        self.sequence += 1

    # --- group commit ----------------------------------------------------------------------------------

    def attach(self, post: Post, on_durable: Callable[[], None], on_failure: Callable[[DfsError], None]) -> None:
        """Start the writer thread. The callbacks are scheduled through `post`."""
        self._post, self._on_durable, self._on_failure = post, on_durable, on_failure
        writer = threading.Thread(target=self._write_forever, name="raft-journal", daemon=True)
        writer.start()
        self._writer = writer

    def flush(self) -> bool:
        """Write and fsync the buffered journal records; return True if that was done on the calling thread.

        In that case the completion callback has already run. Otherwise the writer thread gets the records, immediately
        or with its next batch.
        """
        if self._buffer and not (self._is_writing or self._is_stopped) and self._failure is None:
            batch = self._take_buffer()
            if self._write_inline(batch):
                return True
            self._is_writing = True
            self._queue.put(batch)
        return False

    def paused(self) -> contextlib.AbstractContextManager[bool]:
        """Return a context in which the writer thread leaves the segment files alone. Entering it may block."""
        return self._disk

    @property
    def is_disk_fast(self) -> bool:
        """Whether fdatasync is fast enough for `flush` to run it on the event loop thread."""
        return self._sync_latency_s < self.inline_sync_s

    @property
    def disk_wait_s(self) -> float:
        """For how long the writer thread has been waiting for the disk without any progress; 0 if it is idle."""
        return max(0.0, time.monotonic() - self._progress_s) if self._is_working else 0.0

    def probe(self) -> None:
        """Write and fsync a record on the writer thread, so that `disk_wait_s` reveals a disk that hangs while idle."""
        if not (self._is_working or self._is_writing or self._is_stopped):
            self._queue.put(_Probe())

    @property
    def has_waiting(self) -> bool:
        """Whether any buffered records await `flush`."""
        return bool(self._buffer)

    def _write_inline(self, batch: _Batch) -> bool:
        """Write and fsync a few records on the event loop thread; return False if the writer thread must do it."""
        if not self.is_disk_fast or len(batch.data) > INLINE_SIZE_MAX or not self._disk.acquire(blocking=False):
            return False
        try:
            is_full = self._offset + len(batch.data) > self._segment_size
            if self._is_disk_broken or is_full or self._written_format != self.format:
                return False
            was_marked = not self._needs_mark
            self._write_batch(batch)
        except OSError as error:
            self._is_disk_broken = True
            self._failed(self._disk_error(error))
            return True
        finally:
            self._disk.release()
        if was_marked:
            self._queue.put(_MarkDue())
        self._written(batch)
        return True

    def _take_buffer(self) -> _Batch:
        data = b"".join(self._buffer)
        self._buffer.clear()
        last = self.last_index
        summed = self.sums.start, self.sums.at(last) or 0
        return _Batch(data, self.sequence, last, self._epoch, (self.term, self.vote), summed)

    def stop(self) -> None:
        """Pass the buffered records to the writer thread as its last batch. Nothing may be appended afterwards."""
        if self._is_stopped:
            return
        self._is_stopped = True
        self._post = lambda *_: None
        if self._writer is not None:
            if self._buffer and self._failure is None:
                self._queue.put(self._take_buffer())
            self._queue.put(None)

    def close(self) -> None:
        """Stop and join the threads. Any thread may call this once the event loop thread has called `stop`."""
        self.stop()
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.join()
        if self._preparer is not None:
            self._preparer.join()
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _written(self, batch: _Batch) -> None:
        self._is_writing = False
        self.durable = batch.sequence
        if batch.epoch == self._epoch:
            self.durable_index = batch.last_index
        self.flush()
        self._on_durable()

    def _failed(self, error: DfsError) -> None:
        if self._failure is None:
            self._failure = error
            self._on_failure(error)

    # --- the writer thread -------------------------------------------------------------------------------

    def _write_forever(self) -> None:
        try:
            while self._write_next():
                pass
        except OSError as error:
            self._report(self._failed, self._disk_error(error))
        except Exception as error:  # noqa: BLE001 - thread entry point: a master without a journal writer must stop
            _log.exception("journal_writer_failed", folder=str(self.directory))
            self._report(self._failed, InternalError(f"the Raft journal writer raised {error!r}; report this bug"))

    def _disk_error(self, error: OSError) -> DfsError:
        return disk_error(error, self.directory, "writing the Raft journal")

    def _write_next(self) -> bool:
        try:
            job = self._queue.get(timeout=_MARK_DELAY_S if self._needs_mark else None)
            is_mark_due = job is None
        except queue.Empty:
            job, is_mark_due = _MarkDue(), True
        if isinstance(job, _MarkDue) and not is_mark_due:
            return True  # start the MARK timeout without taking the disk lock
        with self._disk:
            self._progress_s, self._is_working = time.monotonic(), True
            try:
                if (is_mark_due and self._needs_mark) or (isinstance(job, _Probe) and not self._is_disk_broken):
                    self._write_mark()
                elif isinstance(job, _Release):
                    self._delete_below(job.index)
                elif isinstance(job, _Batch):
                    self._write_batch(job)
            except BaseException:
                self._is_disk_broken = True
                raise
            finally:
                self._is_working = False
        if isinstance(job, _Batch):
            self._report(self._written, job)
        return job is not None

    def _report(self, callback: Callable[..., None], argument: object) -> None:
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            self._post(callback, argument)

    def _write_batch(self, batch: _Batch) -> None:
        is_full = self._offset + len(batch.data) > self._segment_size
        is_begun = self._offset > min(_FIRST_BATCH_ROOM, self._segment_size // 2)
        if (is_full and is_begun) or self._written_format != self.format:
            self._closed_segments.append((self._number, self._written_last))
            os.close(self._fd)
            self._fd = -1
            self._roll(self._number + 1, self._offset)
        self._append(self._mark() + batch.data)
        self._written_last, self._written_vote, self._written_sum = batch.last_index, batch.vote, batch.sum
        self._needs_mark = True

    def _write_mark(self) -> None:
        self._append(self._mark())
        self._needs_mark = False

    def _mark(self) -> bytes:
        """Encode a MARK record, which stores the fsynced offset of the segment file and the commit index.

        The offset excludes the batch of records that the MARK is written with.
        """
        committed = self.committed  # read first: a truncation lowers `durable_index` before new entries are committed
        return encode_record(Kind.MARK, self._synced_offset, min(committed, self.durable_index), salt=self._salt)

    def _append(self, data: bytes) -> None:
        begun_s = time.perf_counter()
        write_all(self._fd, data, self._offset)
        self._offset += len(data)
        if self._fsync:
            os.fdatasync(self._fd)
        took_s = time.perf_counter() - begun_s
        self._sync_latency_s += (took_s - self._sync_latency_s) / _LATENCY_WINDOW
        self.syncs_s.append(took_s)
        SYNCS.observe(took_s)
        self._synced_offset = self._offset

    def _roll(self, number: int, previous_end: int, *, is_disk_full: bool = False) -> None:
        """Start segment `number`: fsync its header, rename it into place, then truncate the previous segment."""
        preparer, self._preparer = self._preparer, None
        if preparer is not None:
            preparer.join()
        spare = self.directory / _SPARE
        if preparer is None or not presence.exists(spare):
            self._fill_spare(may_be_short=is_disk_full)
        version, (term, vote) = self.format, self._written_vote
        start = records.encode_head(number, previous_end, self._salt, self._name, version)
        start += encode_record(Kind.VOTE, term, HAS_SEGMENT_INFO, (vote or "").encode(), salt=self._salt)
        fd = os.open(spare, os.O_RDWR)
        try:
            write_all(fd, start, 0)
            if self._fsync:
                os.fdatasync(fd)
            self._progress_s = time.monotonic()
            self._save_segment_info(number, spare)
            self._progress_s = time.monotonic()
            spare.rename(self._path(number))
            if self._fsync:
                sync_directory(self.directory)
        except OSError:
            os.close(fd)
            raise
        self._fd, self._number, self._offset, self._written_format = fd, number, len(start), version
        self._synced_offset = self._offset
        if self._closed_segments:
            os.truncate(self._path(self._closed_segments[-1][0]), previous_end)
        if is_disk_full:
            return  # a spare would take the space that was left for small files
        preparer = threading.Thread(target=self._prepare, name=SPARE_THREAD, daemon=True)
        try:
            preparer.start()
        except RuntimeError as error:  # no thread available: the next roll preallocates its segment inline
            _log.warning("journal_spare_failed", folder=str(self.directory), error=str(error))
        else:
            self._preparer = preparer

    def _save_segment_info(self, number: int, spare: Path) -> None:
        """Record a new segment file's handle (name_to_handle_at) in segments.json, before it is renamed into place.

        This lets the master detect that it was started from a copy of its journal (see dfs.raft.storage.records).
        """
        (start, value), last = self._written_sum, self._written_last
        info = records.SegmentNote(
            number=number, handle=records.handle_of(spare), sum_start=start, last_index=last, sum=value
        )
        known = {closed for closed, _ in self._closed_segments}
        self._segment_info = {one: kept for one, kept in self._segment_info.items() if one in known} | {number: info}
        replace_file(
            self.directory / records.SEGMENT_INFO_FILE,
            records.encode_segment_info(self._segment_info),
            Sync.full_if(self._fsync),
        )

    def _prepare(self) -> None:
        try:
            self._fill_spare()
        except OSError as error:  # not fatal yet: the current segment has room, and the next roll retries
            _log.warning("journal_spare_failed", folder=str(self.directory), error=str(error))
            with contextlib.suppress(OSError):
                (self.directory / _SPARE).unlink()

    def _fill_spare(self, *, may_be_short: bool = False) -> None:
        """Preallocate the next segment. A short one leaves some space for the other files of a starting master.

        It has an eighth more than it will use, so that a master that a full disk has stopped can free it to start.
        """
        size = self._segment_size + self._segment_size // 8
        fd = os.open(self.directory / _SPARE, os.O_CREAT | os.O_RDWR | os.O_TRUNC, 0o600)
        try:
            for offset in range(0, size, _FILL_SIZE):
                try:
                    write_all(fd, bytes(min(_FILL_SIZE, size - offset)), offset)
                except OSError as error:
                    if not may_be_short or error.errno not in _DISK_FULL:
                        raise
                    break
                if self._fsync:
                    os.fdatasync(fd)
                self._progress_s = time.monotonic()  # a new segment may be waiting for this one
            if may_be_short:
                os.ftruncate(fd, max(0, os.fstat(fd).st_size - _FILL_SIZE))
            if self._fsync:
                os.fsync(fd)
        finally:
            os.close(fd)

    def _delete_below(self, index: int) -> None:
        while self._closed_segments and self._closed_segments[0][1] < index:
            self._path(self._closed_segments.pop(0)[0]).unlink()
            if self._fsync:
                sync_directory(self.directory)  # after each unlink, so that a power loss leaves no gap in the numbers
            self._progress_s = time.monotonic()

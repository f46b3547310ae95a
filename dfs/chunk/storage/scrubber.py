"""Background scrubbing: verify all replicas periodically, to find corruption while intact replicas still exist.

A pass visits the replicas in handle order at the configured rate. The next pass starts one period after the start of
the previous one. The scrubber yields while the server is busy. The design follows Swift's object auditor.
"""

from __future__ import annotations

import os
import threading
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import KW_ONLY, dataclass
from pathlib import Path

import msgspec

from dfs.checksum import BLOCK_SIZE, combine_blocks, first_bad_block
from dfs.chunk.storage.replicas import ChunkStore, Pace, ReplicaReader, checksums_of
from dfs.chunk.storage.writeback import drop_pages
from dfs.clock import SYSTEM_CLOCK, Clock
from dfs.errors import ChunkNotFound, DfsError
from dfs.ids import ChunkHandle, id_text
from dfs.log import get_logger
from dfs.net.parts import ScrubStatus
from dfs.system.files import Sync, replace_file
from dfs.token_bucket import TokenBucket

FILE_COST = 64 * 1024  # bytes charged against the rate for opening a replica, to account for seeks
BUSY_STREAMS = 4  # the server counts as busy with this many active reads and writes
BUSY_WAIT_MAX_S = 30.0  # maximum wait per replica on a busy server, so that a pass finishes under any load
SAVE_EVERY_S = 60.0  # interval for saving the position; at most this much work is repeated after a crash
WAIT_S = 0.2  # interval for rechecking the load and the rate limit
DUE_CHECK_S = 5.0  # interval for checking whether the next pass is due

log = get_logger(__name__)


@dataclass(eq=False)
class Scrubber:
    """The scrubber of one chunk server. `run` is the thread's main loop; `run_once` finishes the current pass."""

    store: ChunkStore
    files: PositionFiles
    _: KW_ONLY
    period_s: float  # time between the starts of two passes; 0 disables scrubbing
    rate: int  # bytes per second
    active_streams: Callable[[], int]
    clock: Clock = SYSTEM_CLOCK
    wait: Callable[[threading.Event, float], bool] = threading.Event.wait  # sleeps in the time of `clock`

    def __post_init__(self) -> None:
        self._stop = threading.Event()
        self._bucket = TokenBucket(self.rate)
        self._position = ScrubPosition()
        self._is_loaded = False
        self._saved_s = self.clock.monotonic()
        self._busy_wait_left_s = 0.0  # remaining busy-wait allowance for the current replica
        self._verified_count = self._verified_size = 0
        self._progress = 0.0

    def status(self) -> ScrubStatus:
        """Return the scrub progress for a heartbeat. May be called from any thread."""
        return ScrubStatus(
            self._verified_count,
            self._verified_size,
            self.store.changes.corrupt_count,
            self._progress,
            self._position.last_ended_ms,
        )

    # --- the thread ---------------------------------------------------------------------------------------

    def run(self, stop: threading.Event) -> None:
        """Run scrub passes until `stop` is set."""
        if not self.period_s:
            log.warning("scrubbing_off", reason="scrub_period = 0 s: corruption is detected only by reads")
            return
        self._stop = stop
        pause_s = 0.0
        while not stop.wait(min(pause_s, DUE_CHECK_S)):
            try:
                if (pause_s := self.due_in_s()) <= 0:
                    self.run_once()
            except _StoppedError:
                break
            except Exception:
                log.exception("scrub_failed")
                pause_s = DUE_CHECK_S
        self._save()

    def due_in_s(self) -> float:
        """Return the seconds until a scrub pass should start or resume, or 0.0 if it is due."""
        self._load()
        now_ms = self.clock.wall_ms()
        if self._position.lap_began_ms or not self._position.last_began_ms:
            return 0.0
        began_ms = self._position.last_began_ms = min(self._position.last_began_ms, now_ms)
        # A backward clock step delays by at most one period.
        return max(0.0, self.period_s - (now_ms - began_ms) / 1000)

    def run_once(self) -> int:
        """Finish the current scrub pass or run a new one, and return the number of corrupt replicas found."""
        self._load()
        position, bad_before = self._position, self.store.changes.corrupt_count
        if not position.lap_began_ms:
            position.lap_began_ms = max(1, self.clock.wall_ms())
            position.verified = ""
        handles = self.store.handles()
        done = bisect_right(handles, ChunkHandle(bytes.fromhex(position.verified))) if position.verified else 0
        self._warn_if_too_slow(handles)
        log.info("scrub_began", replicas=len(handles), verified=done)
        for index in range(done, len(handles)):
            self._progress = index / len(handles)
            self._verify(handles[index])
            position.verified = id_text(handles[index])
            if self.clock.monotonic() - self._saved_s >= SAVE_EVERY_S:
                self._save()
        position.last_began_ms, position.last_ended_ms = position.lap_began_ms, self.clock.wall_ms()
        position.lap_began_ms = 0
        self._progress = 1.0
        self._save()
        bad = self.store.changes.corrupt_count - bad_before
        (log.warning if bad else log.info)("scrub_ended", replicas=len(handles), bad=bad)
        return bad

    def _warn_if_too_slow(self, handles: Sequence[ChunkHandle]) -> None:
        held = filter(None, map(self.store.replica, handles))
        needed_s = sum(replica.length + FILE_COST for replica in held) / self.rate
        if self.period_s and needed_s > self.period_s:
            log.warning(
                "scrub_rate_too_low",
                lap_takes_s=int(needed_s),
                scrub_period_s=int(self.period_s),
                action="raise scrub_rate or scrub_period in cluster.ini",
            )

    # --- one replica --------------------------------------------------------------------------------------

    def _verify(self, handle: ChunkHandle) -> None:
        self._busy_wait_left_s = BUSY_WAIT_MAX_S
        held = self.store.replica(handle)
        if held is None:
            return  # deleted since the pass started
        try:
            self._pace(FILE_COST)
            if not self.store.verify(handle, self._pace):
                log.warning("scrub_found_damage", handle=handle)
        except ChunkNotFound as error:
            if "vanished" in error.details:  # otherwise it was deleted concurrently
                log.warning("scrub_found_damage", handle=handle, reason=error.message)
            return
        except DfsError as error:  # the disk has failed, or too many files are open
            log.warning("replica_not_verified", handle=handle, code=error.code, reason=error.message)
            return
        except _StoppedError:
            raise
        except Exception:  # one replica must not block the rest of the pass
            log.exception("replica_not_verified", handle=handle)
            return
        self._verified_count += 1
        self._verified_size += held.length

    def _pace(self, size: int) -> None:
        """Wait until the scrub rate limit allows reading `size` bytes; raise `_StoppedError` on shutdown."""
        pause_s = 0.0
        while True:
            if self.wait(self._stop, pause_s):
                raise _StoppedError
            if self._busy_wait_left_s > 0 and self.active_streams() >= BUSY_STREAMS:
                pause_s = WAIT_S
                self._busy_wait_left_s -= WAIT_S
            elif not (pause_s := min(self._bucket.take(size, self.clock.monotonic()), WAIT_S)):
                return

    # --- the position -------------------------------------------------------------------------------------

    def _load(self) -> None:
        if not self._is_loaded:
            self._position = self.files.load()
            self._is_loaded = True

    def _save(self) -> None:
        self._saved_s = self.clock.monotonic()
        if self._is_loaded:
            self._position.saved_ms = self.clock.wall_ms()
            self.files.save(self._position)


class _StoppedError(Exception):
    """The daemon is shutting down during a scrub pass."""


POSITION_FILE = "scrub.json"
SIZE_MAX = 4096  # bytes


class ScrubPosition(msgspec.Struct):
    """The scrubber's persistent state. A lap is one pass over all replicas. Times are Unix ms; 0 means never."""

    verified: str = ""  # hex handle of the last replica verified in this pass, or ""
    lap_began_ms: int = 0  # 0 between passes
    last_began_ms: int = 0  # start of the last completed pass
    last_ended_ms: int = 0
    saved_ms: int = 0


_DECODER: msgspec.json.Decoder[ScrubPosition] = msgspec.json.Decoder(ScrubPosition)


class PositionFiles:
    """Stores the scrub position in `scrub.json` in each healthy data directory, so that a restart resumes the pass.

    The newest readable file wins. The files are not fsynced; if all are lost, the pass starts over. Never raises.
    """

    def __init__(self, directories: Callable[[], Iterable[Path]]) -> None:
        self._directories = directories

    def load(self) -> ScrubPosition:
        """Return the newest readable scrub position from the `scrub.json` files, or the start if there is none."""
        found = [ScrubPosition()]
        for directory in self._directories():
            path = directory / POSITION_FILE
            try:
                with path.open("rb") as file:
                    position = _DECODER.decode(file.read(SIZE_MAX))
                bytes.fromhex(position.verified)
            except FileNotFoundError:
                continue
            except (OSError, msgspec.MsgspecError, ValueError, RecursionError) as error:
                log.warning("scrub_position_unreadable", path=path, reason=error)
                continue
            found.append(position)
        return max(found, key=lambda position: position.saved_ms)

    def save(self, position: ScrubPosition) -> None:
        content = msgspec.json.encode(position)
        for directory in self._directories():
            try:
                replace_file(directory / POSITION_FILE, content, Sync.NONE, draft=directory / f"{POSITION_FILE}.new")
            except OSError as error:  # harmless on a full disk; other code detects a broken disk
                log.debug("scrub_position_not_saved", folder=directory, reason=error)


VERIFY_PIECE_SIZE = 16 * BLOCK_SIZE  # bytes read at a time


def find_corruption(opened: ReplicaReader, pace: Pace | None) -> str:
    """Verify an open replica and return a description of any corruption, or `""`. May raise `OSError`."""
    fd, footer = opened.fd, opened.footer
    if combine_blocks(footer.checksums, footer.length) != footer.crc:
        return "the block checksums do not combine to the chunk CRC"
    if pace is not None:
        drop_pages(fd, opened.start, footer.length)  # verify the disk, not the page cache
    buffer = memoryview(bytearray(min(VERIFY_PIECE_SIZE, footer.length)))
    for offset in range(0, footer.length, len(buffer)):
        piece = buffer[: min(len(buffer), footer.length - offset)]
        if pace is not None:
            pace(len(piece))
        if os.preadv(fd, [piece], opened.start + offset) != len(piece):
            return f"the file is truncated: it ends before byte {offset + len(piece)}"
        if (bad := first_bad_block(piece, checksums_of(footer, offset, len(piece)))) is not None:
            return f"the block at {offset + bad * BLOCK_SIZE} does not match its checksum"
        if pace is not None:
            drop_pages(fd, opened.start + offset, len(piece))  # leave the page cache to client reads
    return ""

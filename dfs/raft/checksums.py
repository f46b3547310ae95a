"""The comparison of the masters' states, which detects bugs and corrupted memory (docs/internals/masters.md).

The leader appends a `CHECKSUM` entry. Each master that applies it computes the checksum of its state and sends it to
all others. Each master judges only itself (dfs.raft.checksum_plan), so the leader is checked like any other.

If no quorum agrees, all masters keep serving. Stopping them would turn a difference in one field into an outage,
without showing which master is right. A checksum that every command updates would cost every handler, and would miss
memory that is corrupted later.
"""

import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from dfs.raft import checksum_plan
from dfs.raft.checksum_child import ChecksumChild
from dfs.raft.engine import Engine
from dfs.raft.replicated_log import CHECKSUM, ChecksumStatus, ComparableState
from dfs.raft.storage.records import RECOVER
from dfs.raft.transport import RaftTransport
from dfs.raft.wire import StateChecksum
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS
from dfs.runtime.log import get_logger
from dfs.system import presence
from dfs.system.files import Sync, replace_file

EXCLUDED_FILE: Final = "excluded"  # holds the reason; while it exists, the master serves nothing
UNCONFIRMED_FILE: Final = "unconfirmed"  # exists from the receipt of a checkpoint until a round confirms the state

_log = get_logger(__name__)


def load_exclusion(directory: Path) -> str:
    """Return why the master with this `raft` directory was excluded by a comparison, or "". Raise `OSError`."""
    try:
        text = (directory / EXCLUDED_FILE).read_bytes().decode(errors="replace").strip()
    except FileNotFoundError:
        return ""
    return text or f"the state of this master differs from that of the others; {RECOVER}"


def save_exclusion(directory: Path, why: str, *, fsync: bool) -> None:
    replace_file(directory / EXCLUDED_FILE, f"{why}\n".encode(), Sync.full_if(fsync))


class StateChecksums:
    """This master's part in the comparison. `on_outvoted` is called with the reason if it must stop serving."""

    def __init__(self, engine: Engine, transport: RaftTransport) -> None:
        self._engine, self._transport = engine, transport
        self.on_outvoted: Callable[[str], None] = lambda _why: None
        self._child = ChecksumChild()
        self._own: StateChecksum | None = None
        self._reports: dict[str, StateChecksum] = {}  # the latest of each peer
        self._pending_index = 0  # the log index for which the child is running
        self._round_index = 0  # the last `CHECKSUM` entry that this process has appended or applied
        self._round_at_s = time.monotonic()
        self._duration_s = 0.0
        self._has_news = False
        self._dispute = ""
        self._marker = engine.journal.directory.parent / UNCONFIRMED_FILE
        self._is_unconfirmed = presence.exists(self._marker)
        self._installed_index = 0  # of the last checkpoint that this process has received
        engine.on_checksum_entry, engine.before_install = self._compute, self._mark_unconfirmed

    @property
    def status(self) -> ChecksumStatus:
        own = self._own or StateChecksum(0, 0, "", LEVEL)
        return ChecksumStatus(own.index, own.checksum, self._pending_index, self._dispute, own.is_unconfirmed)

    def close(self) -> None:
        self._pending_index = 0
        self._child.close()

    # --- starting a round, on the leader ---------------------------------------------------------------------

    def begin_round(self) -> int:
        """Append the entry at which all masters compute their checksums, and return its log index."""
        self._round_index, self._round_at_s = self._engine.append(CHECKSUM), time.monotonic()
        return self._round_index

    def is_round_due(self, now_s: float) -> bool:
        """Return whether the interval is over, and the log has grown or a voter has missed the last round."""
        engine = self._engine
        if now_s - self._round_at_s < checksum_plan.interval_s(self._duration_s) or self._pending_index:
            return False
        if not (engine.is_leader_ready and engine.other_voters) or engine.checkpoints.writer.is_writing:
            return False
        is_unchecked = engine.applied_index > self._round_index or bool(self._awaited(self._round_index))
        return is_unchecked and engine.machine.level >= LEVEL_PREVIOUS and isinstance(engine.machine, ComparableState)

    # --- computing -------------------------------------------------------------------------------------------

    def _compute(self, index: int) -> None:
        """Fork at a `CHECKSUM` entry, unless this master is catching up and already has a later one."""
        journal, machine = self._engine.journal, self._engine.machine
        self._round_index, self._round_at_s = max(index, self._round_index), time.monotonic()
        later = journal.entries[index + 1 - journal.first_index :]
        if any(entry[0] == CHECKSUM for entry in later) or not isinstance(machine, ComparableState):
            return
        self._pending_index = 0
        try:
            self._child.start(machine.canonical_dump)
        except OSError as error:
            _log.warning("state_checksum_failed", index=index, why=str(error))
        else:
            self._pending_index = index

    def run_timers(self, now_s: float) -> None:
        """Collect the child's result, and compare the checksums if there are new ones."""
        checksum = self._child.poll()
        if checksum is not None:
            self._finish(checksum, now_s)
        if self._has_news and self._own is not None and not self._pending_index:
            self._has_news = False
            self._compare(self._own)

    def _finish(self, checksum: str, now_s: float) -> None:
        index, self._pending_index, self._duration_s = self._pending_index, 0, now_s - self._round_at_s
        if not checksum:
            _log.warning("state_checksum_failed", index=index, why="the child process failed; is memory short?")
            return
        _log.info("state_checksum", index=index, checksum=checksum, duration_s=self._duration_s)
        self._own = StateChecksum(self._engine.journal.term, index, checksum, LEVEL, self._is_unconfirmed)
        self._has_news = True
        self._transport.broadcast(self._own)
        self._transport.flush()

    # --- comparing -------------------------------------------------------------------------------------------

    def _mark_unconfirmed(self, index: int) -> None:
        """Durably record that the state is about to become a copy of the leader's. Raise `OSError`."""
        if not self._is_unconfirmed:
            replace_file(self._marker, b"", Sync.full_if(self._engine.checkpoints.directory.fsync))
        self._is_unconfirmed, self._installed_index = True, index

    def _confirm(self, index: int) -> None:
        if self._is_unconfirmed and index > self._installed_index:
            with contextlib.suppress(OSError):  # the next round tries again
                self._marker.unlink(missing_ok=True)
                self._is_unconfirmed = False

    def link_made(self, peer: str) -> None:
        """Forget a peer's report, because it may have been replaced, and send it this master's."""
        self._reports.pop(peer, None)
        self._has_news = True
        if self._own is not None:
            self._transport.put(peer, self._own, 0)

    def link_lost(self) -> None:
        self._has_news = True

    def received(self, peer: str, report: StateChecksum) -> None:
        self._reports[peer], self._has_news = report, True

    def _awaited(self, index: int) -> list[str]:
        """Return the connected voters that have not reported on a round."""
        voters = [peer for peer in self._transport.connected if peer in self._engine.other_voters]
        return [peer for peer in voters if peer not in self._reports or self._reports[peer].index != index]

    def _compare(self, own: StateChecksum) -> None:
        name, voters = self._engine.name, self._engine.configurations.latest.voters
        # A release with another feature level may serialize the same state with more fields.
        reports = {
            peer: report
            for peer, report in sorted((self._reports | {name: own}).items())
            if (report.index, report.level) == (own.index, own.level)
        }
        checksums = {peer: report.checksum for peer, report in reports.items()}
        unconfirmed = [peer for peer, report in reports.items() if report.is_unconfirmed]
        if checksum_plan.is_confirmed(name, checksums, voters, unconfirmed):
            self._confirm(own.index)
        listed = ", ".join(f"{peer} {checksum[:8]}" for peer, checksum in checksums.items())
        found = f"at log index {own.index} (checksums: {listed})"
        if quorum := checksum_plan.outvoted_by(name, checksums, voters, unconfirmed):
            self._dispute = ""
            self.on_outvoted(
                f"the state of master {name} differs from that of {', '.join(quorum)} {found}, so {name} serves "
                "nothing. The cause is faulty memory or a bug. To replace it, stop it, move its data_dir aside (do not "
                "delete it), and start it again while all other masters are running (see `dfs help recovery`)"
            )
        elif not self._awaited(own.index):
            before, self._dispute = self._dispute, ""
            if checksum_plan.is_undecided(checksums, voters, unconfirmed):
                copies = "".join(
                    f"Master {peer} received its state from a leader, so its checksum does not count. "
                    for peer in unconfirmed
                )
                self._dispute = (
                    f"the states of the masters differ {found}, and no quorum agrees, so all of them keep serving. "
                    f"{copies}Start any master that is down. If this persists, keep every data_dir, and {RECOVER}"
                )
            if self._dispute and self._dispute != before:
                _log.error("state_checksums_differ", node=name, why=self._dispute)

"""Give stopped masters the state of a backup or an export, without losing a newer copy of the metadata.

The present state stays in place until the new one is complete in `raft.import`, which a single rename installs. A
master that finds `raft.import` but no `raft` refuses to start. The log starts at index 1001, so that it cannot appear
to match that of an empty master, which starts at 1.
"""

import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Final, Protocol

from dfs.admin.local import backup_restore
from dfs.admin.local.backup_restore import Search
from dfs.admin.recovery.copies import MetadataCopy
from dfs.admin.recovery.inventory import Inventory
from dfs.admin.recovery.search import read_export_file, scratch_directory, take_inventory
from dfs.config import ClusterConfig, MasterConfig
from dfs.errors import ConfigError, Conflict, DfsError, LocalError
from dfs.master.admin.data_directory import create_data_dir, needs_restore, replace_state
from dfs.master.backup.offline_exports import request_pin
from dfs.master.deletion.newer_copies import request_keep
from dfs.master.raft_state import MasterState
from dfs.master.state.queries.lineage import summarize
from dfs.net.messages import BackupFile, NewerBackup, NewerCopy, StateSummary
from dfs.net.security.auth import ClusterKey
from dfs.raft.storage.offline import keep_stopped
from dfs.rules.addresses import host_of
from dfs.rules.formatting import count_text

SEE_RECOVER: Final = "`dfs admin recover` lists all copies and the steps to the newest"


class Operator(Protocol):
    """The front end of a restore or an import."""

    def say(self, text: str) -> None:
        """Show a warning or a note."""

    def display(self, name: str) -> str:
        """Escape the control characters in a name."""

    def accepts_older_state(self) -> bool:
        """Return whether to continue although a newer copy exists."""


@dataclass(frozen=True)
class Installation:
    """Writes the data directories of the masters in `names`, by default those of this machine, which are `local`.

    With `replaces`, a state that a directory already holds is moved aside.
    """

    config: ClusterConfig
    names: Sequence[str]
    local: frozenset[str]
    replaces: bool
    operator: Operator

    @cached_property
    def masters(self) -> list[MasterConfig]:
        config = self.config
        if not self.names and not self.local:
            hosts = ", ".join(dict.fromkeys(host_of(master.address) for master in config.masters))
            raise ConfigError(f"no master in {config.source} has an address of this machine; run this on {hosts}")
        return [config.master(name) for name in dict.fromkeys(self.names)] or [
            master for master in config.masters if master.name in self.local
        ]

    def restore(self, backups: Search, backup: BackupFile, key: ClusterKey) -> tuple[MasterState, list[MetadataCopy]]:
        """Install a backup. Return its state, and the newer copies, which are kept."""
        with ExitStack() as locks:
            self._keep_stopped(locks, ConfigError)
            state = backup_restore.load(backups, backup, key, scratch_directory(self.config))
            return state, self._install(locks, state, f"backup {backup.id}", key, backups, backup)

    def import_export(self, file: Path) -> MasterState:
        """Install an export, have the next leader pin its chunks, and return its state."""
        with ExitStack() as locks:
            self._keep_stopped(locks, Conflict)
            state = read_export_file(file)
            state.begin_new_incarnation()
            try:
                key = ClusterKey.load(self.config.secret_file, self.config.name)
            except ConfigError as error:  # an import has never needed the secret
                self.operator.say(f"warning: cannot look for newer copies of the metadata: {error.message}")
                key = None
            backups = Search((), {}) if key is None else backup_restore.search(self.config, key)
            self._install(locks, state, f"export {file.name}", key, backups, None)
            for master in self.masters:
                request_pin(state, master.data_dir, state.clock_ms)
        return state

    def _keep_stopped(self, locks: ExitStack, running_error: type[DfsError]) -> None:
        """Lock the existing data directories. The two commands have different exit codes for a running master."""
        for master in self.masters:
            self.config.check_folders(master.data_dir)
            try:
                locks.enter_context(keep_stopped(master.data_dir))
            except ConfigError:
                raise running_error(
                    f"the data directory {master.data_dir} is not empty, and master {master.name} is running; stop its"
                    f" master first. Its state may be newer: {SEE_RECOVER}"
                ) from None
            if master.name not in self.local:
                where = f"master {master.name} is on {host_of(master.address)}, not on this machine"
                self.operator.say(f"warning: {where}; it gets this state only if you run the command there")

    def _install(
        self,
        locks: ExitStack,
        state: MasterState,
        source: str,
        key: ClusterKey | None,
        backups: Search,
        restored: BackupFile | None,
    ) -> list[MetadataCopy]:
        """Write `state` for each master after all checks have passed; return the newer copies, which are kept."""
        summary, found = summarize(state.parts), Inventory((), (), {})
        later = [it for it in backups.backups if it != restored and it.taken_ms > summary.user_changed_ms]
        if key is not None:
            found = take_inventory(self.config, key, backups, is_wanted=later.__contains__)
        self._refuse_running(found, state, source)
        missing = [it for it in self.masters if needs_restore(state, it.data_dir, it.name, replaces=self.replaces)]
        for unread in (it for it in found.masters if it.master in missing and it.problem):
            self.operator.say(f"warning: the state of master {unread.master.name} may be newer: {unread.problem}")
        newer = found.newer_than(summary)
        self._confirm(newer, summary, source)
        for master in missing:  # only now, because a refused command must not create a data directory
            create_data_dir(master.data_dir)
            locks.enter_context(keep_stopped(master.data_dir))
        moved = {master.name: replace_state(state, master.data_dir, master.name, source) for master in missing}
        for name, path in moved.items():
            if path is not None and self.replaces:
                self.operator.say(f"the former state of master {name} is now in {path}")
        keep_newer_copies(self.masters, found, summary, moved, self.operator.display)
        return newer

    def _refuse_running(self, found: Inventory, state: MasterState, source: str) -> None:
        if ahead := found.running_ahead_of(summarize(state.parts)):
            each = "; ".join(
                f"{it.master.name} on {host_of(it.master.address)}: {it.copy.state_text if it.copy else it.problem}"
                for it in ahead
            )
            raise Conflict(
                f"a master is running whose state may be newer than {source} ({each}), so nothing was changed. All"
                f" masters must be stopped, and a restore may not be needed: {SEE_RECOVER}"
            )

    def _confirm(self, newer: Sequence[MetadataCopy], restored: StateSummary, source: str) -> None:
        if not newer:
            return
        for line in newer_lines(newer, restored, source):
            self.operator.say(f"warning: {line}")
        self.operator.say(f"warning: {SEE_RECOVER}. Newer copies are kept until `dfs admin accept-rollback`")
        if not self.operator.accepts_older_state():
            raise LocalError("cancelled; nothing was changed")


def keep_newer_copies(
    masters: Iterable[MasterConfig],
    found: Inventory,
    restored: StateSummary,
    moved: Mapping[str, Path | None],
    display: Callable[[str], str],
) -> None:
    """Record the newer copies in the masters' data directories. `moved` has the new path of each former state."""
    newer = found.newer_than(restored)
    named = [first for first, *_ in _by_state(it for it in newer if it.backup is None)]
    named += [copy for copy in newer if copy.backup is not None]  # the leader keeps each backup by its entry
    kept = [_as_newer_copy(copy, moved.get(copy.name) or copy.path, restored, display) for copy in named]
    examined = [copy.backup for copy in found.copies if copy.backup is not None and copy not in newer]
    identified = [NewerBackup(it, copy.backup) for it, copy in zip(kept, named, strict=True) if copy.backup]
    for master in masters:
        request_keep(master.data_dir, kept, examined=examined, backups=identified)


def _by_state(copies: Iterable[MetadataCopy]) -> list[list[MetadataCopy]]:
    """Group the copies that have the same changes."""
    groups: dict[tuple[int, int, int], list[MetadataCopy]] = {}
    for copy in copies:
        state = copy.summary
        groups.setdefault((state.changed_ms, state.change_count, state.file_count), []).append(copy)
    return list(groups.values())


def _began_after(copy: MetadataCopy, restored: StateSummary) -> bool:
    """Return whether a copy is of masters that started empty after the restored state was lost."""
    after_ms, until_ms = copy.summary.gaps[0]
    return not after_ms and 0 < restored.changed_ms < until_ms


def newer_lines(newer: Sequence[MetadataCopy], restored: StateSummary, source: str) -> Iterator[str]:
    """Describe each state that has later changes than the restored one."""
    for copy, *same in _by_state(newer):
        relation = f"is newer than {source}"
        if _began_after(copy, restored):
            relation = f"is of masters that started empty after {source}, and has only the files stored since"
        more = f" (also in {', '.join(it.name for it in same)})" if same else ""
        yield f"{copy.description} {relation}: {copy.state_text}{more}"


def _as_newer_copy(
    copy: MetadataCopy, path: Path | None, restored: StateSummary, display: Callable[[str], str]
) -> NewerCopy:
    if copy.backup is not None:
        kept = copy.backup.as_newer_copy()
    else:
        kept = NewerCopy(display(f"{copy.kind} {path} on {socket.gethostname()}"), copy.summary.changed_ms)
    files = count_text(copy.summary.file_count, "file")
    origin = ", stored after the masters had started empty" if _began_after(copy, restored) else ""
    return NewerCopy(f"{kept.description} ({files}{origin})", kept.time_ms)

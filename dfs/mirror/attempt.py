"""One attempt to pull one snapshot: begin, apply the plan, check the result, and finish.

While a pull is unfinished, the target's snapshot `PULL_PROGRESS` has the state after its last commit, so the attempt
reads the target through that snapshot. If the attempt fails, the next one continues from there (dfs.mirror.puller).

The package's docstring defines *base*, *partial*, *suspect* and *repair*. The *staging directory* holds the pull's
temporary entries inside the mirror, such as the *drafts* of large files that have arrived in part (dfs.mirror.drafts).
"""

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from dfs import paths
from dfs.client.api.snapshots import name_for_now
from dfs.errors import Conflict, LimitExceeded
from dfs.mirror.drafts import Drafts
from dfs.mirror.history import History, original_id
from dfs.mirror.items import Divider
from dfs.mirror.omissions import LOST_DATA, Omissions, summary
from dfs.mirror.plan import Planner, find_renames, move_directories
from dfs.mirror.reader import SourceReader
from dfs.mirror.reuse import Matcher
from dfs.mirror.selection import Base
from dfs.mirror.site import Site
from dfs.mirror.steps import Step, mark_damaged, put_directory, remove_tree
from dfs.mirror.transfer import Transfer
from dfs.mirror.verification import known_damage
from dfs.mirror.versions import VersionSharing
from dfs.net import messages as m
from dfs.net.parts import CallId, FileStatus, Kind
from dfs.rules.formatting import shell_quote

SAVED_MAX = 100  # `local-changes-*` snapshots, and likewise `lost-at-source-*`; they never expire
CTIME_AHEAD_MS: Final = 2000  # how far the ctime of a file in a snapshot can be after the snapshot's time
# A batch has the data of at most this many reads of a `SourceReader`. Under a bandwidth limit, those are small, so this
# bounds the time that an interruption loses.
SLICES_PER_BATCH: Final = 4


class OutdatedError(Exception):
    """The mirror has changed since its verification, so the list of files to repair may be wrong."""


@dataclass(kw_only=True)
class Attempt:
    """Makes the target equal to the source's snapshot `wanted`. A *repair* also replaces the `damaged` files."""

    source: Site
    target: Site
    reader: SourceReader
    history: History  # of the target, before the attempt
    wanted: m.IdentifiedSnapshot
    base: Base | None
    damaged: Container[str] | None  # the paths to replace, if this is a repair
    position: m.Position | None  # in the source's history; later pulls use it to detect that the source has lost data
    omissions: Omissions
    on_saved: Callable[[str], None]  # receives the name of a new snapshot with local changes

    # The caller reads these after `run`, even if that has failed.
    change_count: int = 0
    has_damage: bool = False  # the target's masters know of damage, so the new snapshot is suspect
    has_marked_damage: bool = False  # the damaged files have new content IDs, so any pull replaces them

    @property
    def is_repair(self) -> bool:
        return self.damaged is not None

    def run(self, origin: m.Origin) -> str:
        """Pull `wanted`, and return the name of its copy at the target.

        If the last copy is partial or suspect, and this attempt does not improve on it, return the name of that copy
        instead of taking another snapshot.
        """
        _, root = self.source.differ("", self.wanted.status.name).roots()
        serial = self._begin(origin)
        transfer = self._new_transfer(serial)
        drafts = transfer.divider.drafts
        transfer.apply([put_directory("", root), *drafts.stale_removals])  # no plan has a step for the root
        if self.damaged is not None:
            self._mark_damaged(transfer, self.damaged)
        self._copy_tree(transfer)
        removals = list(self._staging_removals(drafts))
        # Moving a directory may have changed the root's mtime, so it is set again. A move always leaves a staging
        # directory, which is either removed now, or stays with the draft of an omitted file.
        if removals or self.omissions.errors:
            transfer.apply([*removals, put_directory("", root)])
        self._check_result(root)
        self.omissions.inherit(self.wanted.notes)

        if (last := self._unimproved_copy(origin.source)) is not None:
            self.target.store_settings(last.origin, origin.retention, origin.max_age_s)
            self.target.client.snapshots.remove(self.target.directory, m.PULL_PROGRESS)
            return last.status.name
        return self._finish(transfer.serial)

    def snapshots_exist(self) -> bool:
        """Return whether the snapshots that this attempt reads still exist."""
        source_history = self.source.history()
        if self.base is not None:
            has_base = source_history.has(self.base.source) and self.target.history().has(self.base.target)
            if not has_base:
                return False
        return source_history.has(self.wanted)

    # --- beginning

    def _begin(self, origin: m.Origin) -> int:
        """Begin the pull. If others have changed the mirror, first save it in a snapshot.

        Return the *serial*, which the next commit must present. It fences any other pull into this mirror.
        """
        unchanged_names = self._unchanged_states()
        for name in dict.fromkeys(unchanged_names):  # without duplicates
            try:
                return self._begin_from(name, origin)
            except Conflict as error:
                if m.MODIFIED_LOCALLY not in error.details:
                    raise
        return self._save_and_begin(unchanged_names, origin)

    def _unchanged_states(self) -> list[str]:
        """Return the snapshots that a mirror without local changes can equal, the latest first; "" means empty."""
        last = self.history.last_started_pull
        names = ["" if last is None else last.status.name]
        if self.base is not None:
            names.append(self.base.target.status.name)
        return names

    def _begin_from(self, expected: str, origin: m.Origin) -> int:
        """Begin the pull, and return its serial. Raise `Conflict` unless the mirror equals the snapshot `expected`."""
        stored = self.history.origin

        def request(call: CallId) -> m.BeginPull:
            return m.BeginPull(
                call=call,
                path=self.target.directory,
                serial=0 if stored is None else stored.serial,
                expected=expected,
                origin=origin,
                position=self.position,
                with_versions=True,
            )

        return self.target.core.change(request, m.PullReply).serial

    def _save_and_begin(self, unchanged_names: Sequence[str], origin: m.Origin) -> int:
        """Take a snapshot of the mirror, and begin from it. Keep it only if it has changes that the pull reverts."""
        target = self.target
        snapshots = target.client.snapshots
        if self.history.count_with_prefix(m.LOCAL_CHANGES) >= SAVED_MAX:
            raise LimitExceeded(
                f"the mirror {paths.shown(target.directory)} has local changes, and {SAVED_MAX} snapshots with earlier "
                f"ones; stop writing to it, and remove some: dfs snapshot ls {shell_quote(target.directory)}"
            )
        free_name = self.history.free_name(name_for_now(m.LOCAL_CHANGES))
        saved = snapshots.create(target.directory, free_name).name
        if self.is_repair and target.has_rewritten(unchanged_names[0], saved):
            # A user may have restored an old snapshot of the mirror, with damaged files that `damaged` does not list.
            snapshots.remove(target.directory, saved)
            raise OutdatedError
        # The masters' check is coarse. It also fails after a command that changed nothing, or a change of something
        # that a pull does not revert, such as a `trusted.*` attribute. Those are not worth a snapshot. The name ""
        # needs no comparison: the masters' refusal has shown that the mirror is not empty.
        snapshot_names = [name for name in unchanged_names if name]
        has_local_changes = all(target.differs(name, saved) for name in snapshot_names)
        if has_local_changes:
            self.on_saved(saved)
            return self._begin_from(saved, origin)
        try:  # the snapshot is needed only to begin
            return self._begin_from(saved, origin)
        finally:
            snapshots.remove(target.directory, saved)

    def _new_transfer(self, serial: int) -> Transfer:
        """Return what applies the steps. Its divider cuts files into items; the matcher finds bytes to reuse."""
        name = self.wanted.status.name
        cluster = self.target.client.cluster_status()
        divider = Divider(
            source=self.source,
            snapshot_path=self.source.path(name),
            base_path="" if self.base is None else self.source.path(self.base.source.status.name),
            drafts=Drafts(self.source, name, self.target),
            matcher=Matcher(self.source, self.target, self.reader),
            batch_size=min(cluster.chunk_size, SLICES_PER_BATCH * self.reader.slice_size),
        )
        last = self.history.last_finished_pull
        return Transfer(
            target=self.target,
            reader=self.reader,
            divider=divider,
            omissions=self.omissions,
            replication=self.target.core.replication or cluster.replication,
            serial=serial,
            checks_quotas=last is not None and last.notes.missing_count > 0,  # a quota may have caused the omissions
        )

    # --- copying

    def _mark_damaged(self, transfer: Transfer, damaged: Container[str]) -> None:
        """Give the damaged files new content IDs, so that they no longer pass for copies of their originals."""
        transfer.apply(mark_damaged(self.target.differ("", m.PULL_PROGRESS), damaged))
        if self.omissions.errors:  # a finished repair would make later pulls trust those files
            raise summary(self.omissions.errors, verb="repair", outcome="the next pull verifies the mirror again")
        self.has_marked_damage = True

    def _copy_tree(self, transfer: Transfer) -> None:
        """Apply the changes since the base. If there is none, or that does not suffice, compare the whole tree."""
        staging = transfer.divider.drafts.directory
        if self.base is not None:
            incremental = self._incremental_planner(self.base, staging)
            self._move_directories(transfer, incremental)
            self._apply_plan(transfer, incremental)
            if not incremental.needs_full_comparison:
                return
        full = Planner(
            source=self.source.differ("", self.wanted.status.name),
            target=self.target.differ("", m.PULL_PROGRESS),
            staging=staging,
            damaged=self.damaged or (),
        )
        self._apply_plan(transfer, full)

    def _incremental_planner(self, base: Base, staging: str) -> Planner:
        source_differ = self.source.differ(base.source.status.name, self.wanted.status.name)
        return Planner(
            source=source_differ,
            target=self.target.differ(base.target.status.name, m.PULL_PROGRESS),
            staging=staging,
            base_name=base.target.status.name,
            base_us=(base.source.status.created_ms + CTIME_AHEAD_MS) * 1000,
            renames=find_renames(source_differ, base.lacking),
            damaged=self.damaged or (),
            lacking=base.lacking,
        )

    def _move_directories(self, transfer: Transfer, planner: Planner) -> None:
        moves = move_directories(planner.renames, planner.base_name, planner.staging, transfer.serial)
        transfer.apply(moves, are_optional=True)
        self.change_count += sum(old.entry.status.kind is Kind.DIRECTORY for old in planner.renames.values())

    def _apply_plan(self, transfer: Transfer, planner: Planner) -> None:
        """Apply the steps in rounds, so that old file versions can share the bytes that earlier rounds have stored."""
        versioned_prefixes = [  # relative to the mirror: "a/b/", or "" for the mirror itself
            f"{versioned.path}/".removeprefix(self.target.directory).lstrip("/")
            for versioned in self.target.versioned_below()
        ]
        for steps in VersionSharing(planner, self.omissions, versioned_prefixes).rounds():
            transfer.apply(self._counted(steps))

    def _counted(self, steps: Iterable[Step]) -> Iterator[Step]:
        for step in steps:
            self.change_count += 1
            yield step

    def _staging_removals(self, drafts: Drafts) -> Iterator[Step]:
        """Yield the steps that remove the staging directory.

        The draft of a file that is damaged at the source stays, so that the next pull need not send those bytes again.
        """
        differ = self.target.differ("", m.PULL_PROGRESS)
        unreadable = {path for path, error in self.omissions.errors.items() if isinstance(error, LOST_DATA)}
        if kept_names := drafts.names_for(unreadable):
            for entry in drafts.entries():
                name = entry.status.path
                if name not in kept_names:
                    yield from remove_tree(differ, f"{drafts.directory}/{name}", entry.status)
            return
        staging = self.target.status(m.PULL_PROGRESS, drafts.directory)
        if staging is not None:
            yield from remove_tree(differ, drafts.directory, staging)

    # --- finishing

    def _check_result(self, source_root: FileStatus) -> None:
        if not self.snapshots_exist():
            raise Conflict("a snapshot was removed during the pull")
        if self.omissions.errors:
            return  # a partial copy has other totals
        target_root = self.target.core.entry(self.target.path(m.PULL_PROGRESS))
        if _totals(target_root) != _totals(source_root):
            raise Conflict(
                f"the copy of {paths.shown(source_root.path)} has other totals than its original; report this bug"
            )

    def _unimproved_copy(self, source_name: str) -> m.IdentifiedSnapshot | None:
        """Return the last pulled snapshot if it is partial or suspect, and this attempt has added nothing to it.

        `history.is_suspect` describes the mirror before this attempt, and `notes.is_suspect` one of its snapshots.
        """
        is_imperfect = bool(self.omissions.errors) or self.history.is_suspect
        if self.is_repair or not is_imperfect:
            return None
        last = self.history.last_finished_pull
        if last is None or not self._repeats(last, source_name):
            return None
        if self.history.is_suspect and self.target.has_rewritten(last.status.name, m.PULL_PROGRESS):
            return None  # some files were repaired; `differs` misses that, because only their revisions are new
        if self.target.differs(last.status.name, m.PULL_PROGRESS):
            return None
        return last

    def _repeats(self, last: m.IdentifiedSnapshot, source_name: str) -> bool:
        """Return whether the pull of `last` had the same original as this attempt, and recorded the same defects."""
        if last.origin is None or last.origin.source != source_name or last.origin.is_promoted:
            return False
        return (
            original_id(last) == self.wanted.snapshot_id
            and last.notes.missing_count == self.omissions.count
            # An intact snapshot cannot stand for a damaged mirror, nor a damaged snapshot for an intact mirror.
            and last.notes.is_suspect == self.history.is_suspect
        )

    def _finish(self, serial: int) -> str:
        """Give the pulled snapshot its name, and return that.

        `is_suspect` reports only new damage. The masters keep an earlier suspicion until a repair finishes.
        """
        target = self.target
        if not self.is_repair and not self.history.is_suspect:
            self.has_damage = any(known_damage(target, target.path(m.PULL_PROGRESS), self.omissions))
        name = target.history().free_name(self.wanted.status.name)

        def request(call: CallId) -> m.FinishPull:
            return m.FinishPull(
                call=call,
                path=target.directory,
                serial=serial,
                name=name,
                missing_count=self.omissions.count,
                missing=self.omissions.recorded(),
                is_repair=self.is_repair,
                is_suspect=self.has_damage,
            )

        target.core.change(request, m.SnapshotReply)
        return name


def _totals(status: FileStatus) -> tuple[int, int, int]:
    return status.file_count, status.directory_count, status.size

"""One attempt to pull one snapshot: begin, apply the plan, check the result, and finish."""

from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from dfs import paths
from dfs.client.api.snapshots import name_for_now
from dfs.errors import Conflict, LimitExceeded
from dfs.mirror import plan
from dfs.mirror.drafts import Drafts
from dfs.mirror.history import Base, History, original_id
from dfs.mirror.items import Divider
from dfs.mirror.omissions import LOST_DATA, Omissions, summary
from dfs.mirror.reader import SourceReader
from dfs.mirror.reuse import Matcher
from dfs.mirror.site import Site
from dfs.mirror.transfer import SLICES_PER_BATCH, Transfer
from dfs.mirror.verification import known_damage
from dfs.mirror.versions import VersionSharing
from dfs.net import messages as m
from dfs.net.parts import FileStatus, Kind
from dfs.rules.formatting import shell_quote

SAVED_MAX = 100  # of each kind of snapshot that never expires, because a cluster's snapshots are limited
CTIME_AHEAD_MS: Final = 2000  # how far the ctime of a file in a snapshot can be after the snapshot's time


class OutdatedError(Exception):
    """The mirror is no longer in the state that was verified."""


@dataclass(kw_only=True)
class Attempt:
    """`history` is that of the target."""

    source: Site
    target: Site
    reader: SourceReader
    history: History
    wanted: m.IdentifiedSnapshot
    base: Base | None
    damaged: Container[str] | None  # the paths to replace, if this is a repair
    position: m.Position | None  # of the source, when it had `wanted`
    omissions: Omissions
    on_saved: Callable[[str], None]
    change_count: int = 0
    has_damage: bool = False  # the target's masters know of damage, so the new snapshot is suspect
    has_marked: bool = False  # the damaged files have new content IDs, so any pull replaces them

    def run(self, origin: m.Origin) -> str:
        """Return the name of the new snapshot, or of the last one if that is partial or suspect in the same way."""
        _, root = self.source.differ("", self.wanted.status.name).roots()
        transfer, omitted = self._transfer(self._begin(origin)), self.omissions.errors
        transfer.apply([plan.put_directory("", root), *transfer.divider.drafts.stale])
        if self.damaged is not None:
            transfer.apply(plan.distrust(self.target.differ("", m.PULL_PROGRESS), self.damaged))
            if omitted:  # a finished repair would make later pulls trust those files
                raise summary(omitted, "repair", "the next pull verifies the mirror again")
            self.has_marked = True
        if self.base is None or not self._apply_changes(transfer, self.base):
            self._apply_plan(transfer, self._planner(transfer, "", ""))
        if (removals := [*self._clear_staging(transfer.divider.drafts)]) or omitted:
            transfer.apply([*removals, plan.put_directory("", root)])
        if not self.has_snapshots():
            raise Conflict("a snapshot was removed during the pull")
        if not omitted and _totals(self.target.core.entry(self.target.path(m.PULL_PROGRESS))) != _totals(root):
            raise Conflict(f"the copy of {paths.shown(root.path)} has other totals than its original; report this bug")
        self.omissions.inherit(self.wanted.notes)
        may_be_equal = self.damaged is None and (bool(omitted) or self.history.is_suspect)
        if may_be_equal and (same := self._equal_copy(origin.source)):
            self.target.store_settings(same.origin, origin.retention, origin.max_age_s)
            self.target.client.snapshots.remove(self.target.directory, m.PULL_PROGRESS)
            return same.status.name
        return self._finish(transfer.serial)

    def _finish(self, serial: int) -> str:
        target, is_repair = self.target, self.damaged is not None
        if not (is_repair or self.history.is_suspect):
            self.has_damage = any(known_damage(target, target.path(m.PULL_PROGRESS), self.omissions))
        name = target.history().free_name(self.wanted.status.name)
        notes = self.omissions.count, self.omissions.recorded(), is_repair, self.has_damage
        target.core.change(lambda call: m.FinishPull(call, target.directory, serial, name, *notes), m.SnapshotReply)
        return name

    def _clear_staging(self, drafts: Drafts) -> Iterator[plan.Step]:
        """The draft of a damaged file stays, so that the next pull need not send those bytes again."""
        differ = self.target.differ("", m.PULL_PROGRESS)
        if kept := drafts.of({path for path, it in self.omissions.errors.items() if isinstance(it, LOST_DATA)}):
            for entry in drafts.entries():
                if entry.status.path not in kept:
                    yield from plan.remove(differ, f"{drafts.directory}/{entry.status.path}", entry.status)
        elif (staging := self.target.status(m.PULL_PROGRESS, drafts.directory)) is not None:
            yield from plan.remove(differ, drafts.directory, staging)

    def _equal_copy(self, source: str) -> m.IdentifiedSnapshot | None:
        """Return the last pulled snapshot if this attempt has added nothing to it."""
        for last in self.history.pulled()[-1:]:
            origin, is_repeated = last.origin, original_id(last) == self.wanted.snapshot_id
            is_alike = origin is not None and origin.source == source and not origin.is_promoted
            # A damaged directory is no copy of an intact snapshot.
            is_alike &= last.notes.is_suspect == self.history.is_suspect
            if is_repeated and is_alike and last.notes.missing_count == self.omissions.count:
                names = last.status.name, m.PULL_PROGRESS
                has_repairs = self.history.is_suspect and self.target.has_rewritten(*names)
                return None if has_repairs or self.target.differs(*names) else last
        return None

    def has_snapshots(self) -> bool:
        """Return whether the snapshots that this attempt reads still exist."""
        theirs, base = self.source.history(), self.base
        has_base = base is None or (theirs.has(base.source) and self.target.history().has(base.target))
        return has_base and theirs.has(self.wanted)

    def _begin(self, origin: m.Origin) -> int:
        """Return the serial of the pull. If others have changed the mirror, first save it in a snapshot."""
        target, latest, known = self.target, self.history.latest, self.history.origin
        directory, serial = target.directory, 0 if known is None else known.serial

        def begin(expected: str) -> int:
            fields = directory, serial, expected, origin, self.position
            return target.core.change(lambda call: m.BeginPull(call, *fields, with_versions=True), m.PullReply).serial

        unchanged = [
            "" if latest is None else latest.status.name,
            *([self.base.target.status.name] if self.base else []),
        ]
        for name in dict.fromkeys(unchanged):
            try:
                return begin(name)
            except Conflict as error:
                if m.MODIFIED_LOCALLY not in error.details:
                    raise
        if self.history.count(m.LOCAL_CHANGES) >= SAVED_MAX:
            raise LimitExceeded(
                f"the mirror {paths.shown(directory)} has local changes, and {SAVED_MAX} snapshots with earlier ones; "
                f"stop writing to it, and remove some: dfs snapshot ls {shell_quote(directory)}"
            )
        saved = target.client.snapshots.create(directory, self.history.free_name(name_for_now(m.LOCAL_CHANGES))).name
        if self.damaged is not None and target.has_rewritten(unchanged[0], saved):
            target.client.snapshots.remove(directory, saved)
            raise OutdatedError  # a restore may have brought back damage
        if all(not name or target.differs(name, saved) for name in unchanged):
            self.on_saved(saved)
            return begin(saved)
        try:
            return begin(saved)
        finally:
            target.client.snapshots.remove(directory, saved)

    def _transfer(self, serial: int) -> Transfer:
        name, cluster = self.wanted.status.name, self.target.client.cluster_status()
        divider = Divider(
            source=self.source,
            snapshot_path=self.source.path(name),
            base_path="" if self.base is None else self.source.path(self.base.source.status.name),
            drafts=Drafts(self.source, name, self.target),
            matcher=Matcher(self.source, self.target, self.reader),
            batch_size=min(cluster.chunk_size, SLICES_PER_BATCH * self.reader.slice_size),
        )
        return Transfer(
            target=self.target,
            reader=self.reader,
            divider=divider,
            omissions=self.omissions,
            replication=self.target.core.replication or cluster.replication,
            serial=serial,
            checks_quotas=any(it.notes.missing_count for it in self.history.pulled()[-1:]),
        )

    def _apply_changes(self, transfer: Transfer, base: Base) -> bool:
        """Apply the changes since a base. Return False if a full comparison must follow."""
        planner = self._planner(transfer, base.source.status.name, base.target.status.name)
        planner.base_us = (base.source.status.created_ms + CTIME_AHEAD_MS) * 1000
        planner.lacking, planner.renames = base.lacking, plan.find_renames(planner.source, base.lacking)
        moves = plan.move_directories(planner.renames, planner.base_name, planner.staging, transfer.serial)
        transfer.apply(moves, are_optional=True)
        self.change_count += sum(old.entry.status.kind is Kind.DIRECTORY for old in planner.renames.values())
        self._apply_plan(transfer, planner)
        return not planner.may_lack_links

    def _apply_plan(self, transfer: Transfer, planner: plan.Planner) -> None:
        roots = [f"{it.path}/".removeprefix(self.target.directory).lstrip("/") for it in self.target.versioned_below()]
        for steps in VersionSharing(planner, self.omissions, roots).rounds():
            transfer.apply(self._counted(steps))

    def _planner(self, transfer: Transfer, source_base: str, target_base: str) -> plan.Planner:
        return plan.Planner(
            source=self.source.differ(source_base, self.wanted.status.name),
            target=self.target.differ(target_base, m.PULL_PROGRESS),
            staging=transfer.divider.drafts.directory,
            base_name=target_base,
            damaged=self.damaged or (),
        )

    def _counted(self, steps: Iterable[plan.Step]) -> Iterator[plan.Step]:
        for step in steps:
            self.change_count += 1
            yield step


def _totals(status: FileStatus) -> tuple[int, int, int]:
    return status.file_count, status.directory_count, status.size

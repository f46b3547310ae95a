"""Checks how each command changes the file versions that clients can list and read.

The masters choose the IDs, and which writes in place become versions. The oracle therefore adopts one new version of a
name at a time, and from then on accepts only the changes that a request or the settings justify.
"""

from collections import defaultdict
from collections.abc import Callable

from msgspec.structs import replace

from dfs.errors import NotFound, Overloaded
from dfs.master.state import commands as c
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.version_listing import list_versions
from dfs.master.state.tree.nodes import File
from dfs.net import messages as m
from dfs.net.stamps import NULL_ID, UNLOCKED, LockMode, VersionLock, stamp_of, stored_stamp, version_path
from tests.support.sim.cluster.contents import Content, cut, size_of
from tests.support.sim.cluster.file_model import snapshot_path, trash_path
from tests.support.sim.cluster.version_model import DAY_MS, Version
lazy from tests.support.sim.cluster.cluster import SimCluster
lazy from tests.support.sim.cluster.log import Replication

SCAN_MS = 5_000  # how long before its commit the leader may have found a version due


def is_waiting(parts: StateParts, path: str) -> bool:
    """Whether requests for a path wait for a sweep or a snapshot restore, so that no client sees its state."""
    try:
        parts.require_settled(path, skips_sweeps=True)  # which would make the leader visit the path
    except Overloaded:
        return True
    return any(any(parts.sweeps.blocked(sweep, parts.namespace, [path], is_shallow=True)) for sweep in parts.sweeps)


class VersionCheck:
    """Compares the state with its model at one moment, and updates the model. `when` begins each violation."""

    def __init__(
        self, cluster: SimCluster, replication: Replication, read: Callable[[StateParts, File], Content], when: str
    ) -> None:
        self._cluster, self._parts, self._read_file, self._when = cluster, replication.parts, read, when
        self._contents, self._model = replication.lineage.files.contents, replication.lineage.files.versions
        self._due_ms, self._now_ms = replication.lineage.due_ms, cluster.clock.wall_ms()
        self._put: tuple[str, str] | None = None  # the path, and the ID in the reply
        self._put_lock, self._is_expiry = UNLOCKED, False
        self._expect_trashed_versions()

    def _report(self, path: str, version_id: str, violation: str) -> None:
        self._cluster.oracle.report(f"{self._when}, version {version_id} of {path} {violation}")

    def _expect_trashed_versions(self) -> None:
        """No reply names the trash entry of a version, so its stamp tells which content it must have."""
        trash_id = 0
        while trash_id := self._parts.trash.next_after(trash_id):
            entry = self._parts.trash.get(trash_id)
            if isinstance(entry.node, File) and trash_path(trash_id) not in self._contents:
                stamp = stored_stamp(entry.node.attributes.xattrs)
                if version := self._model.find(entry.path, stamp.version_id if stamp else NULL_ID):
                    self._contents[trash_path(trash_id)] = version.content

    # --- what a successful command justifies

    def apply(self, command: m.Message, reply: m.Message) -> None:
        match command:
            case m.SetVersioning():
                self._model.configure(command)
            case m.CommitFile() if self._model.settings(command.path).state:
                self._promise(command.path)
                self._put, self._put_lock = (command.path, stamp_of(reply.status).version_id), command.lock or UNLOCKED
            case m.Delete():
                self._promise(command.path)
                self._model.roots.pop(command.path, None)
            case m.Rename() if command.source != command.target:
                self._promise(command.target)
            case m.DeleteVersions():
                failed = {it.index for it in reply.failures}
                for entry in (it for index, it in enumerate(command.entries) if index not in failed):
                    self._delete(entry.path, entry.version_id, bypass=command.bypass)
            case m.ChangeVersion():
                self._relock(command)
            case c.ExpireVersions():
                self._is_expiry = True
            case m.CreateSnapshot():
                snapshot = snapshot_path(command.path, command.name)
                self._model.snapshots[snapshot] = {
                    version_path(snapshot + path.removeprefix(command.path), it.id): it.content
                    for path, versions in self._model.below(command.path).items()
                    for it in versions
                }
            case m.RemoveSnapshot():
                self._model.snapshots.pop(snapshot_path(command.path, command.name), None)

    def _promise(self, replaced: str) -> None:
        """Require a version of all bytes that a command replaces or deletes as a whole, however they were written."""
        self._model.promised |= {(path, it[0].id) for path, it in self._model.below(replaced).items() if it[0].content}

    def _delete(self, path: str, version_id: str, *, bypass: bool) -> None:
        self._contents.pop(path, None)
        if not version_id:
            self._promise(path)
            return
        self._cluster.count("version deleted", path, version_id)
        if (version := self._model.find(path, version_id)) and version.is_locked(self._now_ms, bypass=bypass):
            self._report(path, version_id, f"is deleted despite {version.lock}")
        self._note_due(path)
        self._model.remove(path, version_id)
        if (newest := self._model.find(path, "")) and newest.content is not None:
            self._contents[path] = newest.content

    def _relock(self, command: m.ChangeVersion) -> None:
        path, old = command.path, self._model.find(command.path, command.version_id)
        mode, until_ms = command.retention or (old.lock.mode, old.lock.until_ms)
        lock = VersionLock(mode, until_ms, old.lock.is_held if command.is_held is None else command.is_held)
        weakened = old.mode_at(self._now_ms) if _is_weaker(lock, old.lock) else LockMode.NONE
        if weakened is LockMode.COMPLIANCE or (not command.bypass and (weakened or old.lock.is_held > lock.is_held)):
            self._report(path, old.id, f"has its lock weakened from {old.lock} to {lock}")
        self._cluster.count("version lock changed", path, old.id)
        self._note_due(path)
        self._model.names[path] = tuple(it._replace(lock=lock) if it is old else it for it in self._model.names[path])
        self._model.promised.add((path, old.id))

    def _note_due(self, path: str) -> None:
        self._due_ms.update({(path, it): self._now_ms for it in self._model.due(path, self._now_ms)})

    # --- the comparison

    def compare(self) -> None:
        found, model = self._list(), self._model
        paths = [it for it in sorted(found.keys() | model.names.keys()) if not is_waiting(self._parts, it)]
        changed = [it for it in paths if found[it] != model.names.get(it)]
        added = [found[it][0] for it in changed if found[it]]
        for path in changed:
            self._compare_name(path, found[path], added)
        for path in paths:
            if found[path] and found[path][0].content != self._contents.get(path):
                self._report(path, found[path][0].id, f"is the newest, but the file has {self._contents.get(path)}")
            if not found[path]:
                del model.names[path]
        if self._put is not None:
            self._cluster.count("version ID returned", *self._put)
            model.promised.add(self._put)
            if [it.id for it in found[self._put[0]][:1]] != [self._put[1]]:
                self._report(*self._put, "was returned by a put, but is not the newest")

    def compare_snapshots(self) -> None:
        for path, content in (it for versions in self._model.snapshots.values() for it in versions.items()):
            if (found := self._read(path)) != content:
                self._cluster.oracle.report(f"{self._when}, {path} has {found}, but clients wrote {content}")

    def _compare_name(self, path: str, found: tuple[Version, ...], added: list[Version]) -> None:
        model, by_id = self._model, {it.id: it for it in found}
        self._note_due(path)
        is_suspended = model.settings(path).state is m.VersioningState.SUSPENDED
        newest = *found[:1], *model.names.get(path, ())[:1]
        is_null_replaceable = is_suspended and any(it.id == NULL_ID for it in newest)
        if is_null_replaceable and by_id.get(NULL_ID) != model.find(path, NULL_ID):
            model.remove(path, NULL_ID)
        for old in model.names.get(path, ()):
            if (new := by_id.get(old.id)) is None:
                self._check_removal(path, old, added)
                model.remove(path, old.id)
            elif (new.content, new.lock) != (old.content, old.lock):
                self._report(path, old.id, f"has changed from {old} to {new}")
        expected, listed = [it.id for it in model.names.get(path, ())], [it.id for it in found]
        fresh = found[: len(listed) - len(expected)]  # a restore that replaces a directory first adds delete markers
        if listed[len(fresh) :] != expected or any(it.content is not None for it in fresh[1:]):
            self._report(path, listed[0], f"begins the list {listed}, which was {expected}")
        elif fresh:
            self._check_new_lock(path, found[0])
        model.names[path] = found
        model.promised |= {(path, it.id) for it in found if it is not found[0] or it.content is None}

    def _check_removal(self, path: str, old: Version, added: list[Version]) -> None:
        if self._is_expiry and not old.is_locked(self._now_ms):
            self._cluster.count("version expired", path, old.id)
            if self._due_ms.get((path, old.id), 0) < self._now_ms - SCAN_MS:
                self._report(path, old.id, f"has expired early under {self._model.settings(path)}")
        elif (path, old.id) in self._model.promised:
            self._report(path, old.id, f"is lost: {old}")
        elif old.content and old.is_locked(self._now_ms) and not any(_continues(it, old) for it in added):
            self._report(path, old.id, f"is overwritten despite {old.lock}")

    def _check_new_lock(self, path: str, new: Version) -> None:
        default, lock = (
            self._model.settings(path).retention,
            self._put_lock if (path, new.id) == self._put else UNLOCKED,
        )
        if default.mode and not lock.mode and new.content is not None and new.id != NULL_ID:
            lock = replace(lock, mode=default.mode, until_ms=new.time_ms + default.days * DAY_MS)
        if new.lock != lock:
            self._report(path, new.id, f"is created with {new.lock} instead of {lock}")

    def _list(self) -> dict[str, tuple[Version, ...]]:
        found: dict[str, tuple[Version, ...]] = defaultdict(tuple)
        for root in self._model.roots:
            reply = list_versions(self._parts, m.ListVersions(root, 1))
            assert reply.next is None, "the versions do not fit in one page"
            for entry in (it for it in reply.entries if it.path and not it.path.endswith("/")):
                path, stamp = f"{root}/{entry.path}", stamp_of(entry)
                content = None if stamp.is_marker else self._read(version_path(path, stamp.version_id))
                found[path] += (Version(stamp.version_id, stamp.time_us // 1000, content, stamp.lock),)
        return found

    def _read(self, path: str) -> Content | None:
        try:
            return self._read_file(self._parts, self._parts.find(path))
        except NotFound:
            return None


def _is_weaker(new: VersionLock, old: VersionLock) -> bool:
    return new.mode < old.mode or new.until_ms < old.until_ms


def _continues(new: Version, old: Version) -> bool:
    """Whether a new version protects all bytes of one that was appended to or renamed."""
    return cut(new.content or (), 0, size_of(old.content)) == old.content and not _is_weaker(new.lock, old.lock)

"""Snapshot restore at feature level 3: make a live subtree equal to one in a snapshot, in bounded steps.

An entry keeps its inode only if the same directory, or the same unchanged file, is at its path. Every other entry is
restored with a new inode, one per group of hard links, and what it displaces is unlinked. An open descriptor therefore
stays with the file that it was opened on. Entry tables that are still shared with the snapshot are skipped, so the work
is proportional to the difference.

The restore is atomic because until the last step no request can reach the subtree, whether by path, by inode, through a
symbolic link or through a hard link (`Restore.check`). The command validates everything first, so no step can fail.
"""

from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Final, Protocol

from dfs.errors import RESTORING, Overloaded
from dfs.master.state.content import extents
from dfs.master.state.levels import LEVEL_BUCKET_SETTINGS
from dfs.master.state.tree.budget import Budget, work_at
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.file_walk import has_history
from dfs.master.state.tree.namespace import Namespace, ResolvedPath
from dfs.master.state.tree.nodes import Directory, File, Node, node_below
from dfs.net.attributes import with_bucket_settings, with_stamps_of
from dfs.net.stamps import HISTORY
from dfs.paths import basename, is_below, join, shown

STEP_MAX = 4_000  # entries compared after each command; restoring one counts as `_RESTORE_COST` of them
_RESTORE_COST: Final = 4
_PAGE: Final = 256


@dataclass(slots=True)
class Frame:
    """A directory that is being restored, by its path relative to the restored root. Names up to `after` are done."""

    path: str
    after: str = ""
    is_displaced: bool = False  # the directory is only being emptied; its parent's frame then removes it


@dataclass(slots=True, eq=False)
class Restore:
    """A restore in progress of the live path `path` from the snapshot path `source`."""

    path: str
    source: str
    stack: list[Frame] = field(default_factory=list)
    inodes: dict[int, int] = field(default_factory=dict)  # hard-linked files: inode in the snapshot -> new inode

    def check(self, path: str, *, is_shallow: bool = False) -> None:
        """Raise `Overloaded` if a request for `path` could see or disturb the partly restored subtree.

        A shallow request does not look below the entries of `path`, and is allowed on the subtree's ancestors.
        """
        if (is_below(path, self.path) and not is_detached(path)) or (not is_shallow and is_below(self.path, path)):
            raise self.busy_error()

    def busy_error(self) -> Overloaded:
        text = f"{shown(self.path)} is being restored from a snapshot; try again in a moment"
        return Overloaded(text, **{RESTORING: "yes"})


class Versions(Protocol):
    """What a restore needs of the versioned directories (dfs.master.state.versions.keeper)."""

    def governs(self, path: str) -> bool:
        """Whether the changes of a path are recorded."""

    def is_fixed(self, path: str) -> bool:
        """Whether a directory must not be replaced, because it is or has a versioned directory."""

    def keeps_history(self, directory: str) -> bool:
        """Whether the restore must neither remove, change nor add the history of a directory."""

    def replacing(self, path: str, old: Node | None) -> AbstractContextManager[None]:
        """Enclose the creation, replacement or removal of an entry. `old` is the node at `path`."""


class RestoreStep:
    """Performs one bounded step of a snapshot restore. `root` is the node in the snapshot that is being restored."""

    def __init__(
        self, namespace: Namespace, restore: Restore, root: Node, now_us: int, level: int, versions: Versions
    ) -> None:
        self._namespace, self._restore, self._root, self._now_us = namespace, restore, root, now_us
        self._budget, self._level, self._versions = STEP_MAX, level, versions
        self._work = Budget(level)

    @property
    def _is_spent(self) -> bool:
        return self._budget <= 0 or self._work.is_spent

    def begin(self, resolved: ResolvedPath) -> None:
        """Restore the top file or directory of the subtree, without its descendants."""
        self._restore_entry(resolved, self._root, "")

    def run(self) -> bool:
        """Continue until the step's budget is used; return whether the restore is complete.

        Only the first directory is resolved from the root. Each later one is an entry or the parent of the previous.
        """
        stack, top = self._restore.stack, self._restore.path
        if not stack:
            return True
        relative = stack[-1].path
        resolved = self._namespace.locate_known(join(top, relative) if relative else top)
        sources: list[Node | None] = [self._root]  # for each frame, the node at its path in the snapshot
        for name in relative.split("/") if relative else ():
            sources.append(node_below(sources[-1], (name,)))
        while not self._is_spent:
            self._continue(stack[-1], resolved, sources[-1])
            if not stack:
                return True
            if len(stack) > len(sources):
                resolved = self._namespace.locate_entry(resolved, basename(stack[-1].path))
                sources.append(node_below(sources[-1], (resolved.name,)))
            elif len(stack) < len(sources):
                resolved = resolved.parent()
                sources.pop()
        return False

    def _continue(self, frame: Frame, resolved: ResolvedPath, saved: Node | None) -> None:
        """Restore the next batch of a directory's entries, stopping at the first subdirectory that needs work."""
        path, live = resolved.path, resolved.node
        source = Directory(0, 0, 0) if frame.is_displaced else saved
        assert isinstance(live, Directory), "a restored directory has disappeared"
        assert isinstance(source, Directory), "a snapshot has changed"
        self._budget -= _RESTORE_COST
        self._work.spend(work_at(path))
        if has_history(live) and not has_history(source) and not self._versions.keeps_history(path):
            # First, because it would keep the history of a subdirectory from being restored.
            self._restore_entry(self._namespace.locate_entry(resolved, HISTORY), None, "")
        pairs, has_more = ([], False) if live.entries is source.entries else _next_pairs(live, source, frame.after)
        for name, present, wanted in pairs:
            self._budget -= 1
            is_skipped = name == HISTORY and self._versions.keeps_history(path)
            if not is_skipped and (present is None or wanted is None or not _is_unchanged(present, wanted)):
                self._restore_entry(self._namespace.locate_entry(resolved, name), wanted, _relative(frame.path, name))
            top = self._restore.stack[-1]
            if top is frame or not top.is_displaced:
                frame.after = name
            if top is not frame or self._is_spent:
                return
        if has_more:
            return
        self._restore.stack.pop()
        if not frame.is_displaced:
            attributes = source.attributes
            if self._level >= LEVEL_BUCKET_SETTINGS:  # an old policy or lifecycle rule would publish or delete files
                attributes = with_bucket_settings(attributes, live.attributes)
            if self._namespace.has_timelines and self._versions.governs(path):
                attributes = with_stamps_of(attributes, live.attributes)
            live.attributes, live.ctime_us = attributes, self._now_us
            live.mtime_us, live.mtime_rest_ns = source.mtime_us, source.mtime_rest_ns
            self._namespace.changed(resolved)

    def _restore_entry(self, resolved: ResolvedPath, wanted: Node | None, relative: str) -> None:
        present = resolved.node
        self._budget -= _RESTORE_COST * (1 + len(resolved.aliases))
        self._work.spend(work_at(resolved.path, wanted) + sum(work_at(it.path) for it in resolved.aliases))
        if (
            isinstance(wanted, Directory)
            and isinstance(present, Directory)
            and (not relative or _is_same(present, wanted) or self._versions.is_fixed(resolved.path))
        ):
            self._restore.stack.append(Frame(relative))
            return
        if present is not None and wanted is not None and _is_unchanged(present, wanted):
            return
        if relative and isinstance(present, Directory) and len(present.entries):
            # Hard links in a tree that is discarded whole would stay in the link counts until the tree is released.
            self._restore.stack.append(Frame(relative, is_displaced=True))
            return
        with self._versions.replacing(resolved.path, present):
            self._replace_entry(resolved, wanted, relative)

    def _replace_entry(self, resolved: ResolvedPath, wanted: Node | None, relative: str) -> None:
        namespace = self._namespace
        if resolved.node is not None:
            namespace.discard(resolved, self._now_us)
        if isinstance(wanted, Directory):
            made = Directory(namespace.allocate_id(), self._now_us, self._now_us, wanted.attributes)
            # With its final path bounds from the start, no descendant has to raise those of all its ancestors.
            made.reach_depth, made.reach_size = wanted.reach_depth, wanted.reach_size
            namespace.link(resolved, made, self._now_us)
            self._restore.stack.append(Frame(relative))
        elif wanted is not None:
            self._budget -= extents.weight(wanted.extents)
            self._restore_file(resolved, wanted)

    def _restore_file(self, resolved: ResolvedPath, wanted: File) -> None:
        namespace = self._namespace
        if wanted.link_count > 1:
            self._budget -= _RESTORE_COST * wanted.link_count
            if (other := self._other_name(wanted)) is not None:
                namespace.add_name(namespace.locate_known(other), resolved, self._now_us)
                return
        file = namespace.sharing.clone_file(wanted)
        file.inode, file.link_count, file.ctime_us = namespace.allocate_id(), 1, self._now_us
        namespace.link(resolved, file, self._now_us)
        if wanted.link_count > 1:
            self._restore.inodes[wanted.inode] = file.inode

    def _other_name(self, wanted: File) -> str | None:
        """Return the path of another name of a hard-linked file that is already restored, or that will be kept."""
        restored = self._restore.inodes.get(wanted.inode)
        if restored is not None:
            return self._namespace.path_of(restored)
        return next((path for path in self._namespace.paths_of(wanted.inode) if self._is_kept(path)), None)

    def _is_kept(self, path: str) -> bool:
        """Whether the live file at `path` survives the restore with its inode."""
        if is_detached(path) or not is_below(path, self._restore.path):
            return False
        present: Node | None = self._namespace.node_at(self._restore.path)
        wanted: Node | None = self._root
        for name in filter(None, path[len(self._restore.path) :].split("/")):
            present, wanted = node_below(present, (name,)), node_below(wanted, (name,))
            if present is None or wanted is None or not _is_same(present, wanted):
                return False
        return present is not None and wanted is not None and _is_unchanged(present, wanted)


def _relative(directory: str, name: str) -> str:
    return f"{directory}/{name}" if directory else name


def _next_pairs(
    live: Directory, source: Directory, after: str
) -> tuple[list[tuple[str, Node | None, Node | None]], bool]:
    """Return (name, live node, snapshot node) for the next names of either directory, and whether more follow."""
    pages = [directory.entries.page(after, _PAGE) for directory in (live, source)]
    last = min((entries[-1][0] for entries, has_more in pages if has_more), default=None)
    present, wanted = (dict(entries) for entries, _ in pages)
    names = sorted(name for name in present.keys() | wanted.keys() if last is None or name <= last)
    return [(name, present.get(name), wanted.get(name)) for name in names], last is not None


def _is_same(present: Node, wanted: Node) -> bool:
    return present.inode == wanted.inode


def _is_unchanged(present: Node, wanted: Node) -> bool:
    """Whether a live node equals its snapshot version.

    A file's ctime and link count are ignored, because they change when its other hard links do.
    """
    if (present.inode, present.attributes, present.mtime_us, present.mtime_rest_ns) != (
        wanted.inode,
        wanted.attributes,
        wanted.mtime_us,
        wanted.mtime_rest_ns,
    ):
        return False
    if isinstance(present, File):
        return isinstance(wanted, File) and present.version == wanted.version
    return isinstance(wanted, Directory) and present.entries is wanted.entries

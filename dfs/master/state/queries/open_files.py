"""Queries by which mounts follow their open files through edits, renames, deletions and restores."""

from collections.abc import Iterable
from contextlib import suppress

from dfs import errors
from dfs.master.state import commands
from dfs.master.state.content.delayed_truncation import STEPS_MAX
from dfs.master.state.content.edits import EditKind
from dfs.master.state.content.spans import Spans
from dfs.master.state.parts import StateParts
from dfs.master.state.queries import lineage
from dfs.master.state.queries.files import regular_file
from dfs.master.state.queries.symlinks import follow
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.inodes import RETIRED
from dfs.net import messages as m
from dfs.net.parts import SIZE_TOTAL_MAX
from dfs.paths import SNAPSHOTS_MARK


def check_version(parts: StateParts, message: m.CheckVersion) -> m.VersionCheck:
    if parts.is_untouched:  # a mount would give up the file, and save its data in this namespace
        raise errors.StorageCorrupt("the masters have no files, so their disks may be missing; see `dfs status`")
    return m.VersionCheck(lineage.is_lost(parts, message.version))


def summarize_edits(parts: StateParts, query: m.SummarizeEdits) -> m.EditSummary:
    file = regular_file(parts, query.path)
    edits, revision, _, steps = parts.edits.trace(query.version, file.version, file.size, STEPS_MAX)
    is_emptied = any(edit.kind is EditKind.DELAYED_TRUNCATION for edit, _ in edits)
    if is_emptied or revision != query.version or steps > STEPS_MAX:
        return m.EditSummary(min_size=0)
    written = [span for edit, _ in edits for span in edit.written]
    written += [(edit.old_size, size) for edit, size in edits if edit.kind is EditKind.APPEND]
    if parts.tails.at(query.path) is not None:  # its records have no edit until it is sealed
        written.append((file.size, SIZE_TOTAL_MAX))
    min_size = min((size for edit, size in edits if size < edit.old_size), default=None)
    return m.EditSummary(tuple(Spans(sorted(written))), min_size)


def plan_pins(parts: StateParts, inodes: Iterable[int], holder: bytes = b"") -> commands.PinInodes | None:
    """Return the command that keeps these open files after deletion, or None if no command is needed."""
    nameless = tuple(inode for inode in inodes if parts.namespace.unlinked_name(inode) is not None)
    is_needed = nameless or not parts.unlinked.is_lease_fresh or parts.unlinked.retained.has_holder(holder)
    return commands.PinInodes(nameless, holder) if is_needed else None


def find_files(parts: StateParts, query: m.FindFiles) -> m.FindFilesReply:
    """Return the current paths of files that may have been renamed or deleted recently."""
    if len(query.files) > m.FOUND_FILES_MAX:
        raise errors.LimitExceeded(f"request names {len(query.files)} files, the limit is {m.FOUND_FILES_MAX}")
    as_of_us = query.as_of_us - 1000 * parts.clock_offset_ms  # it may predate a reset; an earlier time is safe
    paths = tuple(_find_again(parts, file, as_of_us) for file in query.files)
    return m.FindFilesReply(paths, parts.now_us)


def _find_again(parts: StateParts, file: m.SeenFile, as_of_us: int) -> str | None:
    """Return the current path of a file, "" if it was deleted, or None if unknown."""
    if SNAPSHOTS_MARK in file.path:  # a snapshot's file shares its inode with the live file but not its renames
        return None
    inode = file.inodes[0] if file.inodes else 0
    if _is_at(parts, file.path, inode):
        return file.path
    if parts.is_indexed:
        return _find_indexed(parts, inode)
    moves = parts.moves
    found = moves.find(file.path, file.inodes, as_of_us)
    if found is None:
        found = next(
            (candidate for candidate in moves.candidate_paths(file.path) if _is_at(parts, candidate, inode)), None
        )
    if found is None:  # users often leave a symbolic link behind when they move a directory
        with suppress(errors.DfsError):
            found = follow(parts, file.path)
    return found if not found or _is_at(parts, found, inode) else None


def _find_indexed(parts: StateParts, inode: int) -> str | None:
    namespace = parts.namespace
    if (path := namespace.path_of(inode)) is not None:
        return "" if is_detached(path) else path
    is_retired = namespace.index is not None and (RETIRED, "") in namespace.index.entries(inode)
    return None if is_retired or not inode else ""


def _is_at(parts: StateParts, path: str, inode: int) -> bool:
    try:
        return parts.namespace.find(path).inode == inode
    except errors.DfsError:
        return False

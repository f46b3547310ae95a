"""Queries by which mounts follow their open files through edits, deletions and restores."""

from collections.abc import Iterable
from typing import Final

from dfs import errors
from dfs.master.state import commands
from dfs.master.state.content.delayed_truncation import STEPS_MAX
from dfs.master.state.content.edits import EditKind
from dfs.master.state.content.spans import Spans
from dfs.master.state.parts import StateParts
from dfs.master.state.queries import lineage
from dfs.master.state.queries.files import regular_file
from dfs.net import messages as m
from dfs.net.parts import SIZE_TOTAL_MAX
from dfs.rules.grouping import grouped

PINNED_COMPONENTS_MAX: Final = 25_000  # in the paths that one `PinInodes` moves out of their deleted trees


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
    with parts.namespace.reading():
        nameless = tuple(inode for inode in inodes if parts.namespace.unlinked_name(inode) is not None)
    is_needed = nameless or not parts.unlinked.is_lease_fresh or parts.unlinked.retained.has_holder(holder)
    return commands.PinInodes(nameless, holder) if is_needed else None


def divide_pins(parts: StateParts, command: commands.PinInodes) -> list[commands.PinInodes]:
    """Return commands of bounded work that end with `command`. A file that is pinned already has a short path."""
    with parts.namespace.reading():
        depths = {inode: (parts.namespace.unlinked_name(inode) or "").count("/") for inode in command.inodes}
    groups = list(grouped(depths, depths.__getitem__, PINNED_COMPONENTS_MAX))
    return [*(commands.PinInodes(tuple(group)) for group in groups[:-1]), command]

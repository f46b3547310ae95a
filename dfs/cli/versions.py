"""How commands show the earlier versions of a path, and the command that brings one back."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache

from dfs import paths
from dfs.cli import output
from dfs.client.calls.undelete import entries_below
from dfs.client.versioning.lookup import is_same_file, resolved
from dfs.errors import AccessDenied, DfsError, InvalidName, LinkLoop, NotADirectory, NotFound
from dfs.net.parts import Kind
from dfs.rules.formatting import shell_quote
lazy from dfs.client import DfsClient
lazy from dfs.client.calls.versions import Version
lazy from dfs.health.fsck import Problem, classify_chunk
lazy from dfs.net.messages import VersioningStatus
lazy from dfs.net.parts import SnapshotStatus
lazy from dfs.rules.protection import UNKNOWN_LAYOUT

KEY_LIMIT = "an access key cannot see snapshots above its own directories, so ask the administrator"
VERSION_ADVICE = (
    "replacing or deleting the file does not remove it, but `dfs versions rm FILE ID` does; `dfs setrep -R` reaches it "
    "only through the whole versioned directory"
)


def without_current(client: DfsClient, path: str, found: Iterable[Version]) -> list[Version]:
    """Return the versions of a path without those in snapshots that are the current file."""
    current = None
    with suppress(NotFound, NotADirectory, LinkLoop):
        current = client.stat(path)
    return [it for it in found if not (it.snapshot and is_same_file(it.status, current))]


def first_readable(client: DfsClient, found: Sequence[Version]) -> Version | None:
    """Return the first version that is not known to have lost data, which it may share with the live file.

    A file in the trash can be checked only if a snapshot has it too.
    """
    files = {it: (it.status.inode, it.status.version) for it in found if it.status and it.status.extent_count}
    saved = {key: it.status.path for it, key in files.items() if it.snapshot and it.status}
    is_lost = cache(lambda key: key in saved and _has_lost_data(client, saved[key]))
    return next((it for it in found if not is_lost(files.get(it))), None)


def _has_lost_data(client: DfsClient, path: str) -> bool:
    with suppress(DfsError):  # advice is no reason to fail a command
        for page in client.inspection.survey(path):
            verdicts = (classify_chunk(chunk, page.servers, {}, UNKNOWN_LAYOUT) for chunk in page.chunks)
            if any(it in (Problem.MISSING, Problem.DAMAGED) for verdict in verdicts for it in verdict.problems):
                return True
    return False


def recovery_hint(client: DfsClient, path: str) -> str:
    """Return the clauses to add to an error about a missing path: how to restore it, or that nothing has it."""
    try:
        found = without_current(client, path, client.versions(path))
        saved, trashed = [it for it in found if it.snapshot], [it for it in found if not it.snapshot]
        readable = first_readable(client, saved)
        hints = [_hint(client, version) for version in found if version in (readable, *trashed[:1])]
        below, kept = deleted_below_text(client, path), history_text(client, path)
    except DfsError:  # such as a key without the list right; the first error is the one to report
        return ""
    if len(found) > len(hints):
        if saved and readable is not saved[0]:
            hints.append("the newest version in a snapshot is unreadable at present")
        hints.append(f"`{list_command(path)}` lists all versions")
    hints = [*filter(None, (kept, below)), *hints]
    return "; " + "; ".join(hints or ["`dfs trash` lists deleted paths", no_snapshot_text(client)])


def history_text(client: DfsClient, path: str) -> str:
    """Return a clause about the old file versions of a path, or of the files below a missing one, or ""."""
    is_missing, quoted = not client.exists(path), shell_quote(path)
    found = client.versioning.history(path, recursive=is_missing)
    if (old := next((it for it in found if it.status and not it.is_latest), None)) is None:
        return ""
    if old.path != resolved(client, path):
        return f"`dfs versions ls -r {quoted}` lists the versions of the files that were below it"
    if is_missing:
        return f"`dfs versions restore {quoted} {old.version_id}` restores its last version"
    return f"`dfs versions ls {quoted}` lists its earlier versions"


def deleted_below_text(client: DfsClient, path: str) -> str:
    """Return a clause that restores a missing directory whose files were deleted one at a time, or "".

    Such entries are newer than any entry of the directory itself.
    """
    if client.exists(path) or not (below := entries_below(path, client.list_trash())):
        return ""
    entries = output.count_text(len(below), "trash entry", "trash entries")
    return f"`dfs undelete --below {shell_quote(path)}` restores {entries} from below it"


def count_newer_entries(client: DfsClient, path: str) -> int:
    """Return the number of trash entries that were deleted below a directory after its own entry, if it has one."""
    with suppress(AccessDenied):  # a key without the list right
        trashed = (version.trash_entry for version in client.versions(path))
        if any(entry and entry.path == path and entry.kind is Kind.DIRECTORY for entry in trashed):
            return len(entries_below(path, client.list_trash()))
    return 0


def newer_entries_text(client: DfsClient, path: str, count: int) -> str:
    """Return the warning for a restored directory that is older than `count` trash entries below it."""
    if not _is_free(client, aside := f"{path}.older"):
        aside = paths.join(paths.parent(path), f"older-{client.stat(path).inode}")
    entries = output.count_text(count, "newer entry", "newer entries")
    command = f"dfs mv {shell_quote(path)} {shell_quote(aside)} && dfs undelete --below {shell_quote(path)}"
    return f"the trash has {entries} from below {output.display(path)}; `{command}` restores that version"


def no_snapshot_text(client: DfsClient) -> str:
    text = "no snapshot has an earlier version of this path"
    return f"{text}, but {KEY_LIMIT}" if client.access.uses_key and not client.grants().get(paths.ROOT) else text


def _hint(client: DfsClient, version: Version) -> str:
    if version.snapshot is None:
        return restore_text(client, version)
    return f"it is in {snapshot_text(version.snapshot)}: {restore_text(client, version)}"


def snapshot_text(snapshot: SnapshotStatus) -> str:
    name, directory = output.display(snapshot.name), output.display(snapshot.directory)
    return f"snapshot {name} of {directory} ({output.local_time(snapshot.created_ms)})"


def list_command(path: str) -> str:
    return f"dfs snapshot ls --versions {shell_quote(path)}"


def restore_text(client: DfsClient, version: Version) -> str:
    """Return a clause with a command that brings a version back. The command replaces nothing."""
    if (entry := version.trash_entry) is not None:
        what = "it"
        if entry.path != version.path:
            what = f"the directory that {'contained' if version.status else 'may have contained'} it"
        command = f"dfs undelete {shell_quote(entry.path)} --id {entry.trash_id}"
        return f"`{command}` restores {what}{_once_free(client, entry.path)}"
    assert version.snapshot is not None, "a version is in the trash or in a snapshot"
    assert version.status is not None, "the snapshot lacks the path"
    path, directory = version.path, version.snapshot.directory
    if not _is_valid(version.status.path):  # `.snapshot/NAME` makes it too long
        operands = " ".join(
            map(shell_quote, (directory, version.snapshot.name, path.removeprefix(directory).lstrip("/")))
        )
        return f"`dfs snapshot restore -- {operands}` restores it{_once_free(client, path)}"
    names = () if path == directory else (path, f"{path}.{version.snapshot.name}")
    target = next((it for it in names if _is_free(client, it)), paths.join(directory, f"restored-{version.time_ms}"))
    operands = f"{shell_quote(version.status.path)} {shell_quote(target)}"
    is_file = output.type_name(version.status) == "file"
    command = f"dfs cp {operands} -p" if is_file else f"dfs cp -a {operands}"  # -a needs the right `list`
    if not client.exists(paths.parent(target)):  # it must return with its permissions
        command = f"dfs versions restore {shell_quote(path)} {shell_quote(version.version_id)}"
    return f"`{command}` restores it{'' if target == path else ' as a copy'}"


def _is_valid(path: str) -> bool:
    try:
        paths.split(path)
    except InvalidName:
        return False
    return True


def _once_free(client: DfsClient, path: str) -> str:
    return "" if _is_free(client, path) else f", once the current {output.display(path)} is renamed"


def _is_free(client: DfsClient, path: str) -> bool:
    """Return whether an entry can be created at `path`, together with its missing parents."""
    try:
        client.lstat(path)
    except NotFound:
        return client.exists(paths.parent(path)) or _is_free(client, paths.parent(path))  # it may be a dangling link
    except NotADirectory, LinkLoop, InvalidName, AccessDenied:
        return False
    return False


def share_text(roots: Sequence[VersioningStatus]) -> str:
    """Return a clause about the space that the old versions of these directories take."""
    count = output.count_text(sum(it.version_count for it in roots), "old version")
    size, stored_size = sum(it.size for it in roots), sum(it.stored_size for it in roots)
    return f"{output.size_text(size)} in {count} ({output.size_text(stored_size)} with replicas)"


def version_table(versions: Iterable[Version], *, human: bool) -> Iterator[str]:
    header = "SAVED", "TYPE", "SIZE", "MODIFIED", "WHERE"
    return output.table([header, *(_row(version, human) for version in versions)], right=(2,))


def _row(version: Version, human: bool) -> tuple[str, ...]:
    status, entry = version.status, version.trash_entry
    kind = size = modified = "-"
    where = ""
    if status is not None:
        kind, size = output.type_name(status), output.size_column(status.size, human=human)
        modified, where = output.local_time(status.mtime_ms), output.display(status.path)
    elif entry is not None and entry.path == version.path:
        kind, size = entry.kind.name.lower(), output.size_column(entry.size, human=human)
    if entry is not None:
        inside = f", {'in' if status else 'possibly in'} {output.display(entry.path)}"
        where = f"trash entry {entry.trash_id}{'' if entry.path == version.path else inside}"
    return output.exact_time(version.time_ms), kind, size, modified, where

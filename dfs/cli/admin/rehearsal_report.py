"""The text and JSON output of a rehearsed restore (dfs.admin.local.backup_rehearsal)."""

from collections.abc import Iterator
from typing import Any, Final

from dfs.cli import output
lazy from dfs.admin.local.backup_rehearsal import Rehearsal

PATHS_SHOWN_MAX: Final = 10  # per kind of problem


def rehearsal_json(result: Rehearsal) -> dict[str, Any]:
    return {
        **output.fields(result, "is_restorable file_count chunk_count"),
        "unreadable": output.fields(result.unreadable, "count paths"),
        "unknown": output.fields(result.unknown, "count paths"),
        "under_replicated": output.fields(result.under_replicated, "count paths"),
        "unsearched": dict(result.unsearched),
    }


def rehearsal_lines(result: Rehearsal) -> Iterator[str]:
    counts = f"{output.count_text(result.file_count, 'file')}, {output.count_text(result.chunk_count, 'chunk')}"
    yield f"{counts}; every file would be readable" if result.is_restorable else counts
    for name, reason in sorted(result.unsearched.items()):
        yield f"chunk server {output.display(name)} was not fully searched: {output.escape_controls(reason)}"
    fewer = "fewer replicas than wanted" + (" on the servers that answered" if result.unsearched else "")
    for files, text in (
        (result.unreadable, "would be unreadable because chunks are missing"),
        (result.unknown, "could not be checked; the chunks may be on a server that was not searched"),
        (result.under_replicated, f"would have {fewer}"),
    ):
        if files.count:
            yield f"{output.count_text(files.count, 'file')} {text}:"
            yield from (f"  {output.display(path)}" for path in files.paths[:PATHS_SHOWN_MAX])
        if files.count > PATHS_SHOWN_MAX:
            yield f"  and {files.count - PATHS_SHOWN_MAX} more"

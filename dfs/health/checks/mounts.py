"""The check for deferred changes of mounts that the masters have rejected."""

from collections.abc import Iterator

from dfs.health.checks.state import time_text
from dfs.health.codes import Code
from dfs.health.findings import Finding, problem
from dfs.health.observation import Observation
from dfs.paths import shown
from dfs.rules.formatting import count_text


def check_rejections(seen: Observation) -> Iterator[Finding]:
    for one in () if seen.cluster is None else seen.cluster.rejections:
        changes, files = count_text(one.change_count, "deferred change"), count_text(one.file_count, "file")
        what = f"rejected {changes} at {time_text(one.time_ms)}, the first to {shown(one.path)}"
        why = "a mount with close=async lost its delegation, and its changes conflicted with the current state"
        if one.is_in_trash:
            todo = (
                f"their data is in the trash ({files}, such as {shown(one.saved_path)}); `dfs trash ls` lists it, and"
                " `dfs undelete` keeps it from expiring"
            )
        elif one.file_count:
            todo = f"their data is in {files}, such as {shown(one.saved_path)}"
        else:
            todo = "they had no file data; the log of the mount lists them as mount_change_rejected"
        yield problem(Code.CHANGES_REJECTED, "mounts", what, why, todo, summary=f"mounts: {what}; {todo}")

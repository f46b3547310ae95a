"""The check of the cluster-wide limits that make writes fail in every directory (docs/reference/limits.md)."""

from collections.abc import Iterator
from typing import Final

from dfs.health.codes import Code
from dfs.health.findings import Finding, problem
from dfs.health.observation import Observation

_TEXTS: Final = {  # what is limited, the effect and the remedy
    "entries": (
        "files and directories, including old versions and the trash",
        "no file or directory can be created",
        "delete files, and old versions with `dfs versions rm`; then run `dfs trash empty`",
    ),
    "extents": (
        "extents",
        "writes to large or fragmented files fail",
        "merge extents with `dfs compact`, or delete fragmented files with their snapshots and old versions",
    ),
    "sessions": (
        "client sessions",
        "new clients cannot write until idle sessions have expired",
        "stop the programs that start a new client or `dfs` command for each change, and wait 20 minutes",
    ),
}


def check_limits(seen: Observation) -> Iterator[Finding]:
    for name in seen.cluster.reached_limits if seen.cluster else ():
        limited, why, todo = _TEXTS.get(name, (name, "writes fail", "run `dfs doctor` of the masters' release"))
        what = f"the cluster has reached its limit on {limited}"
        yield problem(Code.LIMIT_REACHED, "cluster", what, why, todo, summary=f"{what}; {why}")

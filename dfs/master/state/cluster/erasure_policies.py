"""The table of erasure policies.

A policy belongs to a path. It follows renames, and outlives its directory, so that it still applies after an undelete
or a snapshot restore, and so that deleting a directory never makes its snapshots take more space.
"""

from typing import Final, NamedTuple

import msgspec

from dfs.errors import DfsError
from dfs.master.state.path_table import PathTable
from dfs.master.state.table import UNCHANGED, Table, require
from dfs.paths import split
from dfs.rules.erasure import Code

POLICIES_MAX: Final = 1_000  # per cluster


class Policy(NamedTuple):
    code: Code
    after_ms: int


class PolicyTable(PathTable[Policy]):
    """Erasure policies by path."""

    def nearest(self, path: str) -> str | None:
        """Return the path of the policy that applies to `path`, if any."""
        return max(self.paths_above(path), default=None)

    def rename(self, source: str, target: str) -> None:
        """Move the policies at and below a renamed directory to their new paths.

        That of a deleted directory is dropped if its path would exceed the limits, which the rename has not checked.
        """
        for path in self.paths_below(source):
            policy, moved = self.pop(path), target + path[len(source) :]
            if _is_valid(moved) or not _is_valid(target):  # an exchange moves through an invalid path
                self[moved] = policy

    def check_invariants(self) -> None:
        assert len(self) <= POLICIES_MAX, f"there are {len(self)} erasure policies"


def _is_valid(path: str) -> bool:
    try:
        split(path)
    except DfsError:
        return False
    return True


class PolicyRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The erasure policy of a path."""

    path: str
    code: str
    after_ms: int


class PolicyRows(msgspec.Struct, frozen=True, array_like=True, tag=201):
    rows: list[PolicyRow]  # sorted by path; absent before LEVEL_ERASURE


def _restore(policies: PolicyTable, row: PolicyRow) -> None:
    require(row.after_ms >= 0, "the delay of an erasure policy is negative")
    policies[row.path] = Policy(Code.parse(row.code), row.after_ms)


ERASURE_POLICIES: Final = Table[PolicyTable, PolicyRow](
    piece=PolicyRows,
    export_name="erasure_policy",
    export_fields={},
    rows=lambda table: (
        (32 + len(path), PolicyRow(path, str(it.code), it.after_ms)) for path, it in sorted(table.items())
    ),
    restore=_restore,
    check_invariants=PolicyTable.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=PolicyTable.rename,
)

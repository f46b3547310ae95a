"""What every call of one commit must know about the file that it changes. No I/O."""

from typing import NamedTuple

from dfs.mount.commit.commit_plan import Rules
from dfs.mount.commit.outcome import Outcome, Yielding
from dfs.net.parts import FileStatus


class Target(NamedTuple):
    """The file that a commit changes, and the options of the commit's calls.

    After a conflict with another client, a commit normally continues on that client's revision. If `yields` is set, it
    may give up instead (see `Yielding`).
    """

    path: str
    chunk_size: int = 0
    mtime_ns: int = 0  # the time of the last write; 0 means the time of the commit
    rules: Rules = Rules(gap_size_max=0)
    is_new: bool = False  # the commit fails if the file exists
    is_small: bool = False  # the commit replaces the whole content, which may be sent inline
    yields: Yielding | None = None
    outcomes: set[Outcome] | None = None  # `RevisionChecks.refresh` adds the outcome of each check


def mtime_for_change(base: FileStatus, written_ns: int) -> int:
    """Return the mtime for a change of the revision `base`: `written_ns`, or 0 for the time of the commit.

    It is 0 if another client has written `base` after `written_ns`, because the mtime would otherwise move back.
    """
    changed_ns = min(base.mtime_ns, base.ctime_us * 1000)  # a program may have set the mtime to a future time
    return 0 if written_ns < changed_ns else written_ns

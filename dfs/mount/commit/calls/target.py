"""What every call of one commit must know about the file that it changes. No I/O."""

from typing import NamedTuple

from dfs.mount.commit.commit_plan import Rules
from dfs.mount.commit.outcome import Outcome, Yielding
from dfs.net.parts import FileStatus


class Target(NamedTuple):
    """The file that a commit changes, and the options of the commit's calls.

    While `yields` is set, a conflict can end the commit, because another client's later revision supersedes it. The
    committer leaves it unset while a replayed conflict could hide a success of this commit.
    """

    path: str
    chunk_size: int = 0
    mtime_ns: int = 0  # the time of the last write; 0 means the time of the commit
    rules: Rules = Rules(gap_size_max=0)
    is_new: bool = False  # the commit fails if the file exists
    is_small: bool = False  # the commit replaces the whole content, which may be sent inline
    yields: Yielding | None = None
    outcomes: set[Outcome] | None = None  # collects the outcome of each check of the file's revision

    def mtime_after(self, base: FileStatus) -> int:
        """Return the mtime for a change of `base`. It must not hide a later write by another client."""
        changed_ns = min(base.mtime_ns, base.ctime_us * 1000)
        return 0 if self.mtime_ns < changed_ns else self.mtime_ns

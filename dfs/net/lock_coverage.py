"""How many current files of a versioned directory have no lock, or one that is about to end. Pure."""

from dataclasses import dataclass

from dfs.net.stamps import VersionLock
from dfs.rules.formatting import count_text, rough_duration


@dataclass(slots=True)
class LockCoverage:
    """The counts for one directory. A lock is about to end if it ends within `notice_ms`."""

    path: str
    notice_ms: int
    checked_count: int = 0
    unlocked_count: int = 0
    ending_count: int = 0
    is_partial: bool = True  # some files were not checked

    def add(self, lock: VersionLock, now_ms: int) -> None:
        self.checked_count += 1
        if not lock.is_active(now_ms):
            self.unlocked_count += 1
        elif not lock.is_active(now_ms + self.notice_ms):
            self.ending_count += 1

    @property
    def has_gaps(self) -> bool:
        return bool(self.unlocked_count or self.ending_count)

    @property
    def text(self) -> str:
        ending = f"a lock that ends within {rough_duration(self.notice_ms)}"
        counts = ("no lock", self.unlocked_count), (ending, self.ending_count)
        gaps = ", and ".join(f"{what} on {count_text(count, 'current file')}" for what, count in counts if count)
        limit = f"; the check stopped after {count_text(self.checked_count, 'file')}" if self.is_partial else ""
        return f"found {gaps or 'no unlocked file'}{limit}"

"""Decides which old versions and delete markers the lifecycle rules expire."""

from collections.abc import Iterator, Sequence

from dfs.client.objects import KeyVersion, VersionPage
from dfs.net.stamps import stored_stamp
from dfs.s3.protocol.lifecycle import Rule, midnight_after


class VersionScan:
    """Follows the pages of one listing of versions, in constant memory. A key may span any number of pages."""

    def __init__(self, rules: Sequence[Rule], now_ms: int, day_ms: int) -> None:
        self._rules, self._now_ms, self._day_ms = rules, now_ms, day_ms
        self.finished_key = ""  # the last key of which all versions were seen
        self._previous: KeyVersion | None = None
        self._newer_count = 0  # old versions of the key so far, without delete markers
        self._marker: KeyVersion | None = None  # the key's current delete marker, while it hides nothing that stays

    def expired(self, page: VersionPage) -> Iterator[KeyVersion]:
        """Yield what to delete, in order. A current delete marker follows the versions that it hid."""
        for version in page.versions:
            successor = self._previous
            if successor is None or successor.key != version.key or version.is_latest:
                yield from self._finish_key(version.key)
                self._newer_count, self._marker = 0, version if version.stamp.is_marker else None
            else:
                if self._is_due(version, successor):
                    yield version
                else:
                    self._marker = None
                self._newer_count += not version.stamp.is_marker
            self._previous = version
        if not page.has_more:
            yield from self._finish_key("")

    def _finish_key(self, next_key: str) -> Iterator[KeyVersion]:
        if self._previous is not None and self._previous.key != next_key:
            self.finished_key = self._previous.key
            if self._marker is not None and self._is_marker_due(self._marker):
                yield self._marker

    def _is_due(self, version: KeyVersion, successor: KeyVersion) -> bool:
        return not version.stamp.lock.is_active(self._now_ms) and any(
            self._newer_count >= rule.noncurrent_count and self._is_older(successor, rule.noncurrent_days)
            for rule in self._selecting(version)
        )

    def _is_marker_due(self, marker: KeyVersion) -> bool:
        return any(
            rule.expires_markers or (rule.date_ms <= self._now_ms and self._is_older(marker, rule.days))
            for rule in self._selecting(marker)
        )

    def _selecting(self, version: KeyVersion) -> Iterator[Rule]:
        return (rule for rule in self._rules if rule.selects(version.key, version.status))

    def _is_older(self, version: KeyVersion, days: int) -> bool:
        """Return False for 0 days. Without a stored stamp, only the ctime shows when a file has arrived."""
        time_us = version.stamp.time_us if stored_stamp(version.status.xattrs) else version.status.ctime_us
        return days > 0 and midnight_after(time_us // 1000, days, self._day_ms) <= self._now_ms

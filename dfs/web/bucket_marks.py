"""What the settings of a bucket mean for one of its files or directories. Pure."""

from collections.abc import Sequence
from dataclasses import dataclass

from dfs import paths
from dfs.documents import Json
from dfs.net.parts import TIME_MS_MAX, FileStatus, Kind
from dfs.rules.upload_names import UPLOADS
from dfs.s3.protocol.bucket_policy import GET_OBJECT, WRITE_ACTIONS, Extent, Policy
from dfs.s3.protocol.lifecycle import Rule, expiry_of


@dataclass(frozen=True, slots=True)
class Effects:
    """The policy and the lifecycle rules of the bucket at `path` that are in effect."""

    path: str
    policy: Policy
    rules: Sequence[Rule]

    def mark(self, path: str, status: FileStatus) -> Json | None:
        """Return who may read and write a path in the bucket, and when it expires; None if it is private and stays.

        `read` and `write` are "all", "some" or "" of the files. A file has `expires_ms`, and a directory the extent
        `expiring` and the `expiry_days` of its broadest rule.
        """
        key = path.removeprefix(self.path).lstrip("/")
        if not {paths.SNAPSHOTS, UPLOADS}.isdisjoint(key.split("/")):
            return None
        found: Json = {}
        if status.kind is Kind.DIRECTORY:
            found = self._of_directory(key and f"{key}/")
        elif status.kind is Kind.FILE:
            expiry = expiry_of(self.rules, key, status)
            found = {
                "read": "all" if self.policy.allows(GET_OBJECT, key, is_tls=True) else "",
                "write": "all" if any(self.policy.allows(it, key, is_tls=True) for it in WRITE_ACTIONS) else "",
                "expires_ms": expiry and min(expiry[0], TIME_MS_MAX),
            }
        return found if any(found.values()) else None

    def _of_directory(self, prefix: str) -> Json:
        rules = [it for it in self.rules if it.days and (it.prefix.startswith(prefix) or prefix.startswith(it.prefix))]
        broadest = min(rules, key=lambda it: (not _selects_all(it, prefix), it.date_ms, it.days), default=None)
        return {
            "read": self.policy.extent_below((GET_OBJECT,), prefix),
            "write": self.policy.extent_below(WRITE_ACTIONS, prefix),
            "expiring": _extent(broadest, prefix),
            "expiry_days": None if broadest is None or broadest.date_ms else broadest.days,
            "has_other_rules": len(rules) > 1,
        }


def _selects_all(rule: Rule, prefix: str) -> bool:
    return prefix.startswith(rule.prefix) and not rule.tags and not rule.has_size_filter


def _extent(rule: Rule | None, prefix: str) -> Extent:
    return "" if rule is None else "all" if _selects_all(rule, prefix) else "some"

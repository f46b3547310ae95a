"""Run all checks on an observation, and derive the verdict from the findings."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from dfs.health.checks import (
    backups,
    buckets,
    chunks,
    clocks,
    erasure,
    limits,
    masters,
    mirrors,
    mounts,
    nodes,
    schedules,
    servers,
    state,
    versions,
)
from dfs.health.codes import Code, Effect
from dfs.health.findings import Finding
from dfs.health.observation import Observation, is_running

UNCHECKED_BY_KEYS: Final = ("the protection of the data", "the metadata", "mirrors")
_CHECKS: Final = (  # in the order of their findings: causes before their effects
    nodes.check_reachability,
    state.check_metadata,
    masters.check_masters,
    masters.check_audit_log,
    state.check_empty_masters,
    servers.check_servers,
    limits.check_limits,
    erasure.check_erasure,
    chunks.check_chunks,
    backups.check_backups,
    schedules.check_schedules,
    mirrors.check_mirrors,
    mounts.check_rejections,
    buckets.check_bucket_settings,
    versions.check_version_expiry,
    versions.check_lock_coverage,
    versions.check_compliance_consent,
    clocks.check_clocks,
    clocks.check_cluster_time,
    nodes.check_versions,
    nodes.check_upgrade,
    nodes.check_encryption,
    nodes.check_unexpected_errors,
)


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """An observation with the results of all checks, including those that passed."""

    seen: Observation
    findings: Sequence[Finding]

    def select(self, codes: Collection[Code]) -> list[Finding]:
        return [finding for finding in self.findings if finding.code in codes]

    @property
    def problems(self) -> list[str]:
        """The summaries of the findings that make the cluster degraded."""
        found = [finding.summary for finding in self.findings if finding.effect is Effect.DEGRADED]
        if self.seen.cluster is not None and self.seen.error is not None and not found:
            return [f"the leader did not answer all checks: {self.seen.error.message}"]
        return found

    @property
    def unchecked(self) -> list[str]:
        """What the verdict does not cover, because the masters withhold it from an access key."""
        if not self.seen.uses_key or self.seen.cluster is None:
            return []
        can_list = bool(self.seen.cluster.space.inode_count)
        return [*UNCHECKED_BY_KEYS, "other directories' schedules" if can_list else "snapshot schedules"]

    @property
    def notes(self) -> list[str]:
        """Maintenance advice that does not affect the verdict."""
        return [finding.summary for finding in self.findings if finding.effect is Effect.NOTE]

    @property
    def verdict(self) -> str:
        if self.seen.cluster is None:
            return "unreachable"
        return "degraded" if self.problems else "healthy"

    @property
    def reasons(self) -> dict[str, str]:
        """By node name, the reason in the local log why a node is down or has not joined the cluster."""
        seen = self.seen
        away = [master.name for master in seen.unresponsive if not master.is_refusal]
        is_led = any(master.leader for master in seen.masters)
        away += [master.name for master in seen.masters if not is_led or master.role not in ("leader", "follower")]
        if seen.cluster is not None and seen.config is not None:
            heard = {server.info.name for server in seen.servers if is_running(server)}
            away += [server.name for server in seen.config.chunk_servers if server.name not in heard]
        explained = {master.name for master in seen.masters if master.excluded}
        return {name: seen.log_reasons[name] for name in away if name in seen.log_reasons and name not in explained}


def diagnose(seen: Observation) -> Diagnosis:
    if too_old := nodes.check_old_masters(seen.masters):
        return Diagnosis(seen, [too_old])  # other findings would be its effects, and their advice would do harm
    return Diagnosis(seen, [finding for check in _CHECKS for finding in check(seen)])

"""What one master reports about itself, whether or not it is the leader."""

import shutil

import dfs
from dfs.config import ClusterConfig
from dfs.errors import ConfigError
from dfs.master.admin.state_summary import summarize_state
from dfs.master.component import Component
from dfs.master.host import Host
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.operations.declarations import request
from dfs.master.state.operations.rights import EVERY_KEY, NODE_ONLY
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.net.parts import MasterStatus
from dfs.raft.replicated_log import ReplicatedLog
from dfs.rules.feature_level import LEVEL
from dfs.runtime.log import unexpected
from dfs.system.boot import boot_id, is_boot_id_masked


def disk_space(config: ClusterConfig, name: str) -> tuple[int, int]:
    """Return the capacity and the free bytes of the disk of a master's data directory, or zeros if they are unknown."""
    try:
        usage = shutil.disk_usage(config.master(name).data_dir)
    except ConfigError, OSError:
        return 0, 0
    return usage.total, usage.free


class MasterStatusReporter:
    """Handles `Ping`, `GetMasterStatus` and `SummarizeState`."""

    def __init__(self, state: MasterState, leadership: Leadership, replicated: ReplicatedLog, host: Host) -> None:
        self._host = host
        self._state, self._leadership, self._log = state, leadership, replicated
        self._name, self._config, self._clock = leadership.name, leadership.config, leadership.clock
        self._began_s = self._clock.monotonic()

    def component(self) -> Component:
        return Component(
            handlers={
                m.Ping: self._ping,
                m.GetMasterStatus: self._get_status,
                m.SummarizeState: self._summarize,
            }
        )

    @request(m.Ping, paths={}, rights=EVERY_KEY, is_audited=False, is_counted=False)
    async def _ping(self, _message: m.Ping, _context: RequestContext) -> m.Message:
        return m.Pong(self._name, "master", dfs.__version__, self._clock.own_ms())

    @request(m.GetMasterStatus, paths={}, rights=EVERY_KEY, is_audited=False, is_counted=False)
    async def _get_status(self, _message: m.GetMasterStatus, _context: RequestContext) -> m.Message:
        identity = self._state.parts.lineage.content_salt
        return m.GetMasterStatusReply(self.current(), self._config.name, self._leadership.member_list(), identity)

    @request(m.SummarizeState, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def _summarize(self, _message: m.SummarizeState, _context: RequestContext) -> m.Message:
        return await summarize_state(self._state, self._leadership, self._host)

    def current(self) -> MasterStatus:
        status, (capacity, free) = self._leadership.status(), disk_space(self._config, self._name)
        uptime_s, checksums = self._clock.monotonic() - self._began_s, self._log.checksum_status
        checkpoint, stale_s = self._log.checkpoint_file(), self._log.staleness_s()
        return MasterStatus(
            self._name,
            status.role,
            status.term,
            status.applied_index,
            status.commit_index,
            status.leader or "",
            dfs.__version__,
            uptime_s,
            checkpoint.index if checkpoint else 0,
            checkpoint.size if checkpoint else 0,
            checkpoint.age_s if checkpoint else -1.0,
            -1.0 if stale_s is None else stale_s,
            sum(unexpected().values()),
            LEVEL,
            self._state.level,
            self._clock.own_ms(),
            excluded=status.excluded,
            disk_capacity=capacity,
            disk_free=free,
            checksum_index=checksums.index,
            checksum=checksums.checksum,
            checksum_pending=checksums.pending_index,
            checksum_dispute=checksums.dispute,
            is_checksum_unconfirmed=checksums.is_unconfirmed,
            disk_wait_ms=round(status.disk_wait_s * 1000),
            boot_id=boot_id(),
            has_masked_boot_id=is_boot_id_masked(),
        )

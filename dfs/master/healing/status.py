"""Healing and balancing progress, as shown by `dfs status`."""

from collections.abc import Callable

from dfs.master.healing.balance import plan_balance, spread_of
from dfs.master.healing.monitor import ReplicationMonitor
from dfs.master.healing.orders import UNKNOWN_S
from dfs.master.healing.server_set import Availability
from dfs.master.healing.survey import Survey, Work
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import BALANCE_STOPPED
from dfs.master.state.views import RegisteredServer
from dfs.net.parts import BalanceStatus, HealingStatus
from dfs.rules.ids import ServerId


def healing_status(state: MasterState, monitor: ReplicationMonitor) -> HealingStatus:
    """Return the healing status from the latest scan of replica counts and the copies in progress."""
    survey, healing, now_s = monitor.survey, monitor.healing, monitor.clock.monotonic()
    if survey is None:
        return HealingStatus()
    meter = healing.repairs
    is_stuck = survey.blocked_count > 0  # until servers return or are added
    return HealingStatus(
        waiting=tuple(survey.waiting),
        waiting_size=survey.waiting_size,
        deferred_count=survey.deferred_count,
        blocked_count=survey.blocked_count,
        blocked_reason=_why_blocked(monitor) if survey.blocked_count else "",
        copying_count=len(healing.copies),
        copied_count=meter.count,
        copied_size=meter.size,
        failed_count=meter.failed_count,
        rate=round(meter.rate(now_s)),
        eta_s=UNKNOWN_S if is_stuck or survey.waiting[0] else meter.eta_s(survey.waiting_size, now_s),
        safe_eta_s=UNKNOWN_S if is_stuck and survey.single_size else meter.eta_s(survey.single_size, now_s),
        surplus_count=survey.surplus_count,
        misplaced_count=survey.misplaced_count,
        is_surveyed=monitor.are_groups_assessed,
        damaged_count=healing.damaged_count,
        salvage_count=healing.salvage_count,
        balance=balance_status(state, monitor),
    )


def balance_status(state: MasterState, monitor: ReplicationMonitor) -> BalanceStatus:
    survey, healing, now_s = monitor.survey, monitor.healing, monitor.clock.monotonic()
    if survey is None:
        return BalanceStatus()
    mode, _ = state.parts.balance
    fills = monitor.fills()
    spread = spread_of(fills)
    threshold = monitor.threshold()
    if threshold is None:
        return BalanceStatus("stopped" if mode == BALANCE_STOPPED else "off", 0.0, spread)
    moving = sum(order.plan.chunk.length for order in healing.copies if order.plan.work is Work.MOVE)
    left = moving + sum(flow.size for flow in plan_balance(fills, threshold))
    shown = "running" if left else "even"
    if left and survey.is_repairing:
        shown = "waiting"
    elif left and healing.is_settled:
        shown = "settled"
    meter = healing.moves
    return BalanceStatus(shown, threshold, spread, left, round(meter.rate(now_s)), meter.eta_s(left, now_s))


def server_mode(
    state: MasterState,
    server: RegisteredServer,
    survey: Survey | None,
    wall_ms: int,
    is_needed: Callable[[ServerId], bool],
) -> str:
    """Return a server's administrative mode: "draining", "drained", "maintenance", or "" for none."""
    if server.is_leaving:
        is_drained = (
            survey is not None
            and survey.server_set.is_complete  # otherwise a dead server presumed alive could hide missing replicas
            and (member := survey.server_set.get(server.server_id)) is not None
            and not member.is_staying  # the survey was taken after draining started
            and all(it.is_verified for it in survey.server_set if it.availability is Availability.PRESENT)
            and server.server_id not in survey.left
            # open tails are not repaired
            and not any(server.server_id in tail.servers for tail in state.parts.tails.all())
            and not is_needed(server.server_id)  # for a metadata backup or a lost tail
        )
        return "drained" if is_drained else "draining"
    return "maintenance" if wall_ms < server.maintenance_until_ms else ""


def seconds(size: int, rate: int) -> float:
    """Return the seconds needed for `size` bytes at a configured rate, or `UNKNOWN_S` if the rate is unlimited."""
    if not size:
        return 0.0
    return size / rate if rate else UNKNOWN_S


def _why_blocked(monitor: ReplicationMonitor) -> str:
    """Return a message that explains why no server can accept a new replica."""
    server_set, chunk_size, reasons = monitor.server_set(), monitor.config.chunk_size, []
    for member in server_set:
        if member.availability is Availability.LEAVING:
            reasons.append(f"{member.name} is being drained")
        elif not member.availability.is_live:
            reasons.append(f"{member.name} is unavailable")
        elif not member.room:
            reasons.append(f"{member.name} accepts no chunks (late, full, or no heartbeat yet)")
        elif member.room < chunk_size:
            reasons.append(f"{member.name} is full")
    able = sum(member.room >= chunk_size for member in server_set.eligible_servers)
    text = f"{able} chunk server{'' if able == 1 else 's'} can accept replicas, but each already holds these chunks"
    if monitor.groups is not None and monitor.groups.totals.blocked_count:
        return "; ".join([f"{text} or another member of their erasure group", *(reasons[:8] or ["add a server"])])
    return (
        f"{text}; {'; '.join(reasons[:8])}"
        if reasons
        else f"{text}: add servers, or lower the replication (dfs setrep)"
    )

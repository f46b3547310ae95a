"""Whether a master is ready, which means that the cluster can rely on it while another master restarts."""

import asyncio
from collections.abc import Callable
from typing import Final

from dfs.raft.replicated_log import LogStatus, ReplicatedLog

STALENESS_MAX_S: Final = 5.0  # longer than an election, which affects all masters at once
ANSWER_TIMEOUT_S: Final = 3.0  # for the event loop


def readiness_problem(status: LogStatus, staleness_s: float | None) -> str:
    """Return why a master is not ready, or ""."""
    if status.role not in ("leader", "follower", "candidate"):
        return f"this master does not vote ({status.role})"
    if staleness_s is not None and staleness_s <= STALENESS_MAX_S:
        return ""
    return "this master is catching up with the leader" if status.leader else "there is no leader"


def readiness_check(raft: ReplicatedLog, loop: asyncio.AbstractEventLoop) -> Callable[[], str]:
    """Return a function for other threads that evaluates `readiness_problem` on `loop`."""

    async def problem() -> str:
        return readiness_problem(raft.status(), raft.staleness_s())

    def check() -> str:
        try:
            return asyncio.run_coroutine_threadsafe(problem(), loop).result(ANSWER_TIMEOUT_S)
        except TimeoutError:
            return "this master is too busy to answer"

    return check

"""The real deletion queue of a chunk server, on a simulated disk and network."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from types import SimpleNamespace

from dfs.chunk.heartbeat import DeletionOrders, queue_orders
from dfs.errors import DfsError
from dfs.net import messages as m
from dfs.rules.ids import ChunkHandle
from tests.support.doubles.memory_store import delete_each
from tests.support.sim.cluster.lockstep import LockstepThread
from tests.support.sim.cluster.network import call
lazy from tests.support.sim.cluster.servers import SimServer

VERIFY_TIMEOUT_S = 10.0


class SimDeletions(DeletionOrders):
    """Adds only what the oracle needs: when the running deletion was ordered, and which orders were refused."""

    def __init__(self, server: SimServer) -> None:
        self._server, self._thread, self._is_running = server, LockstepThread(), False
        self._asked_s = self._ordered_s = 0.0
        wait = self._thread.wait
        self._replicator = SimpleNamespace(
            queue=SimpleNamespace(add=server.start_copies, cancel=server.cancel_copies),
            verify_on=lambda keeper, handle, token: wait(self._verify_on(keeper, m.VerifyReplica(handle, token))),
        )
        store = SimpleNamespace(
            delete_damaged=lambda handle, **how: wait(server.delete_damaged(handle, self._ordered_s, **how)),
        )
        super().__init__(store, partial(delete_each, lambda handle: wait(server.delete(handle, self._ordered_s))))

    def receive(self, reply: m.HeartbeatReply | m.ChunkReportReply, asked_s: float) -> None:
        """Execute the orders in the reply to a request that was sent at `asked_s`."""
        self._asked_s = asked_s
        queue_orders(reply, self, self._replicator)
        if (self._waiting or self._damaged) and not self._is_running:
            self._is_running = True
            self._server.spawn(self._run_until_idle())

    async def _run_until_idle(self) -> None:
        while self._waiting or self._damaged:
            await self._thread.run(self.run_once)
        self._is_running = False

    def add(self, handles: Iterable[ChunkHandle], is_safe: Callable[[], bool]) -> None:
        for handle in handles:
            super().add([handle], self._observed(is_safe, handle))

    def add_damaged(self, orders: Sequence[tuple[m.DeleteDamaged, Callable[[], bool]]]) -> None:
        super().add_damaged([(order, self._observed(is_safe, None)) for order, is_safe in orders])

    def _observed(self, is_safe: Callable[[], bool], replica: ChunkHandle | None) -> Callable[[], bool]:
        ordered_s = self._asked_s

        def check() -> bool:
            self._ordered_s, result = ordered_s, is_safe()
            self._server.doomed.discard(replica)
            return result

        return check

    async def _verify_on(self, keeper: str, request: m.VerifyReplica) -> bool:
        try:
            return (await call(self._server.cluster, self._server, keeper, request, VERIFY_TIMEOUT_S)).is_good
        except DfsError:
            return False

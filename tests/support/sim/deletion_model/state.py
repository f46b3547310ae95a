"""The state of the model: what the servers store, what the leader knows, and which metadata refers to the chunk."""

from typing import Any, Literal, NamedTuple

from dfs.master.deletion.rule import Decision
from dfs.master.deletion.trust import Doubt

# A corrupt replica has not been noticed yet. A mismatched one is intact, but was sealed at another length.
Copy = Literal["", "replica", "corrupt replica", "mismatched replica", "damaged replica", "tail"]
VALID_LOOKING = ("replica", "corrupt replica")


class Order(NamedTuple):
    """A deletion that the leader has sent, and that its server has not executed yet."""

    slot: Literal["replica", "extra"]
    decision: Decision
    keeper: int | None  # the server that must verify its replica first
    is_verified: bool = False  # only the deletion itself remains
    is_cancellable: bool = True
    has_fault_since_sent: bool = False
    has_loss_since_verified: bool = False  # a fault has destroyed a copy since the keeper verified its replica


class Server(NamedTuple):
    replica: Copy = ""
    extra: Copy = ""  # a tail or a damaged replica, which a server can store beside a replica
    is_listed: bool = False  # in the chunk map, or in the garbage record
    link: Literal["reported", "unreported", "silent"] = "reported"
    trim: Literal["", "waiting", "due"] = ""
    role: Literal["", "home", "partner"] = ""  # the `replica` of a partner is another member of the erasure group
    order: Order | None = None

    @property
    def is_reliable(self) -> bool:
        """Whether the leader relies on this server's replica."""
        return self.is_listed and self.link == "reported"


class State(NamedTuple):
    servers: tuple[Server, ...]
    goal: int = 2  # outside an erasure group
    status: Literal["uncommitted", "abandoned", "open tail", "used", "garbage", "unknown"] = "used"
    has_client: bool = False  # no file uses the chunk, but a client may still read or commit it
    has_records: bool = False  # the tails hold acknowledged records that are in no sealed chunk
    is_coded: bool = False  # a member of a 2+1 group
    backup: Literal["", "chunk", "chunk and parity"] = ""  # what the newest backup refers to
    # What another kept copy of the metadata refers to. It never knows the parity.
    other_state: Literal["", "replica", "mismatched replica"] = ""
    doubt: Doubt | None = None  # what the leader knows of that copy
    is_earlier: bool = False  # the chunk was allocated before this incarnation began
    is_mass_orphan: bool = False
    was_replaced: bool = False  # a history has at most one restore, rollback or empty start

    def with_server(self, index: int, **changes: Any) -> State:
        servers = list(self.servers)
        servers[index] = servers[index]._replace(**changes)
        return State(tuple(servers), *self[1:])

    def others(self, index: int) -> list[Server]:
        """Return the other servers that can store this chunk."""
        return [it for number, it in enumerate(self.servers) if number != index and it.role != "partner"]

    @property
    def effective_goal(self) -> int:
        return 1 if self.is_coded else self.goal

    def canonical(self) -> State:
        """Return this state with its servers sorted, so that states that differ only in server names are merged."""
        servers = self.servers
        if not any(it.order for it in servers):
            return State(tuple(sorted(servers)), *self[1:])
        ranking = sorted(range(len(servers)), key=lambda index: (servers[index][:-1], servers[index].order is None))
        renamed = []
        for server in (servers[index] for index in ranking):
            order = server.order
            if order and order.keeper is not None:
                order = order._replace(keeper=ranking.index(order.keeper))
            renamed.append(Server(*server[:-1], order))
        return State(tuple(renamed), *self[1:])

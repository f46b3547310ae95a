"""What a part of the master contributes: request handlers, background tasks and observers.

`dfs.master.assembly` lists the components in order and connects them.
"""

from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from dfs.master.state.tree.key_trash import EarlyExpiry
from dfs.net.aio.server import RequestContext
from dfs.net.messages import KeyRecord, Message

type Handler = Callable[[Any, RequestContext], Awaitable[Message]]
type Read = Callable[[Any], Message]
type KeyRead = Callable[[KeyRecord, Any], Message]
type Routine = Callable[[], Coroutine[Any, Any, None]]


class BackgroundTask(Protocol):
    """A background task that runs every `interval_s` seconds. Each call of `run_once` does bounded work."""

    name: str

    @property
    def interval_s(self) -> float: ...

    async def run_once(self) -> None: ...


class Interceptor(NamedTuple):
    """Takes over the requests of the given `kinds` for which `applies` is true. They never use a fast path.

    The last argument of `serve` is the handler that would otherwise have received the request.
    """

    kinds: tuple[type[Message], ...]
    applies: Callable[[Any], bool]
    serve: Callable[[Any, RequestContext, Handler], Awaitable[Message]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Component:
    """The entry points of one part of the master. All of them run on the master's event loop.

    Mutations are not listed here: their handlers belong to the replicated state.
    """

    # Compute a reply from the state without awaiting. The caller has passed a read barrier and authorized the request.
    reads: Mapping[type[Message], Read] = field(default_factory=dict)
    # Replace one of `reads` for an access key, if its reply must be filtered in a way that depends on the state.
    key_reads: Mapping[type[Message], KeyRead] = field(default_factory=dict)
    # Serve all other requests. A handler is responsible for its own read barrier and for authorizing any paths.
    handlers: Mapping[type[Message], Handler] = field(default_factory=dict)
    interceptors: Sequence[Interceptor] = ()

    # Run periodically while this master is the leader.
    tasks: Sequence[BackgroundTask] = ()
    # Run once as soon as this master is elected, before any client request.
    election_tasks: Sequence[BackgroundTask] = ()
    # Started once on every master, and cancelled at shutdown. The keys name the asyncio tasks.
    routines: Mapping[str, Routine] = field(default_factory=dict)

    # Called on every master with each command that succeeded, or with None after a checkpoint replaced the state.
    on_applied: Callable[[Message | None], None] | None = None
    # Called with the session that changed entries or inodes, and with the changes, as in `FollowChangesReply`.
    on_inode_change: Callable[[bytes, list[tuple[int, str, int]]], None] | None = None
    # Called on the leader when trash of an access key has expired early.
    on_early_expiry: Callable[[EarlyExpiry], None] | None = None
    # Called when this master gains or loses leadership, to reset soft state.
    on_leadership: Callable[[], None] | None = None

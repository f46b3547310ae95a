"""The objects and callbacks that all open files of a mount share, bundled so that each file takes one argument."""

from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from dfs.errors import DfsError
from dfs.mount.buffers.memory import Memory
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.commit.abandoned import AbandonedFiles
from dfs.mount.commit.appenders import Appenders
from dfs.mount.commit.calls.committer import Committer
from dfs.mount.commit.copies import Copies
from dfs.mount.commit.refusals import Refusals
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.client import MountClient
from dfs.mount.remote.fencing import Scope


class Scoped(Protocol):
    """A commit in `Services.failed`. Its `scope` tells on which file locks it depends (dfs.mount.remote.fencing)."""

    scope: Scope


class Pods(NamedTuple):
    """What the mount of a Kubernetes volume knows about its pods (dfs.mount.succession)."""

    has_left: Callable[[int], bool]  # whether a pod that could write has left the mount since this time
    last_start_ns: Callable[[], int]  # when a pod last started on another mount, or 0; it may ask the masters


NO_PODS: Final = Pods(lambda _written_ns: False, lambda: 0)


@dataclass(frozen=True, slots=True)
class Services:
    """One per mount. The callbacks lead to the request handlers, which own the file handles and talk to the kernel."""

    client: MountClient
    committer: Committer
    nodes: Nodes
    handover: HandoverState
    memory: Memory
    appenders: Appenders
    abandoned: AbandonedFiles
    copies: Copies
    background: Executor
    chunk_size: int
    on_stale: Callable[[Node], None]  # a restore has lost the revision of the node's open file
    on_new_attributes: Callable[[Node], object]  # a commit has changed them without the kernel's knowledge
    on_new_content: Callable[[Node], None]  # the kernel's pages and size are wrong
    on_cancelled: Callable[[Node, DfsError], None]  # an uncommitted `O_TRUNC` is undone because of this error
    has_writers: Callable[[Node], bool]  # it has a writable handle
    is_writer_running: Callable[[Node], bool]  # its last writer still has it open, or runs in a live container
    pods: Pods
    refusals: Refusals
    failed: set[Scoped] = field(default_factory=set)  # the commits that have failed and await a retry

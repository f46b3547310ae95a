"""Decides when a request may be answered from the view, and loads what the view lacks for it.

While a mount holds the *delegation* of a directory, no other client can change that subtree. The mount can then answer
requests from its *view* of the subtree (dfs.mount.write_back.view). That needs two conditions:

- The delegation is valid: its lease has not run out, and the mount has not begun to return it.
- No *direct* mutation is running. That is one which the mount sends to the masters at once, instead of deferring it.
  The view does not show its result.

The view does no I/O. When it lacks an entry, it raises `Unloaded` with the request that fetches it. This module sends
that request without the sender's lock, and tries again.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from msgspec.structs import replace

from dfs import errors, paths
from dfs.client.rpc.interceptors import Ask
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.write_back.delegate import Delegate
from dfs.mount.write_back.sender import Sender
from dfs.mount.write_back.view import Undecided, Unloaded, View, split_request_path
from dfs.net import messages as m
from dfs.runtime.clock import Deadline
from dfs.system.waits import Condition

LOADS_MAX: Final = 8  # requests to the masters for one local answer
DIRECT_WAIT_S: Final = 0.05  # how long a change waits for direct mutations, before it becomes one itself


class ViewAccess:
    """Runs local answers, and keeps them apart from direct mutations.

    Thread-safe. The sender's lock guards the view and the fields.
    """

    def __init__(self, sender: Sender, nodes: Nodes, ask: Ask) -> None:
        self._sender = sender
        self._nodes = nodes
        self._ask = ask
        self._direct_count = 0  # the running blocks of `suspended`, each of which counts as a direct mutation
        self._direct_ended = Condition(sender.lock)  # `sender.changed` would wake the sending thread too

    @contextmanager
    def suspended(self, deadline: Deadline) -> Iterator[None]:
        """Empty the queue, and keep the view unused, for a block that changes the state on the masters."""
        with self._sender.lock:
            self._direct_count += 1
        try:
            if self._sender.queue.changes:
                self._sender.flush(deadline)
            yield
        finally:
            with self._sender.lock:
                self._direct_count -= 1
                self._direct_ended.notify_all()

    def answer_locally[T: m.Message](
        self, answer: Callable[..., T], message: m.Message, deadline: Deadline, *arguments: Any
    ) -> T | None:
        """Return `answer(delegate, message, *arguments)`, or None if only the masters can answer.

        `answer` runs under the sender's lock. It is repeated after `Unloaded`, and `Undecided` yields None.
        """
        sender = self._sender
        is_change = isinstance(message, m.Mutation)
        for _ in range(LOADS_MAX):
            with sender.lock:
                if is_change and self._direct_count:
                    self._await_direct_mutations()
                delegate = sender.delegate
                if delegate is None or not delegate.is_valid or self._direct_count:
                    return None
                try:
                    if not isinstance(message, m.Stat | m.Locate):  # these go to the masters if their inode is unknown
                        for path in paths_of(message):
                            inode, _name = split_request_path(path)
                            self._require_loaded(delegate.view, inode)
                    return answer(delegate, message, *arguments)
                except Undecided:
                    return None
                except Unloaded as unloaded:
                    request = unloaded.request
                    generation = delegate.view.generation  # `_load` drops the reply if this has advanced meanwhile
                if not is_change and delegate.view.is_full:  # a query does not load entries beyond the limit
                    return None
            if not self._load(delegate, request, generation, deadline):
                return None
        return None

    def _await_direct_mutations(self) -> None:
        """Wait briefly until no direct mutation is running, if a change could be deferred after that."""
        assert self._sender.lock.locked()
        delegate = self._sender.delegate
        if delegate is not None and not delegate.is_ending:
            self._direct_ended.wait_for(lambda: not self._direct_count, DIRECT_WAIT_S)

    def _require_loaded(self, view: View, inode: int) -> None:
        """Raise `Unloaded` for the first entry that the view lacks on the kernel's path to an inode."""
        if inode in view:
            return
        node = self._nodes.by_number(inode)
        if node is None:
            return
        for directory, name in steps_to(view, node) or ():
            view.get(view.resolve(directory, name))

    def _load(self, delegate: Delegate, request: m.Stat | m.ListDirectory, generation: int, deadline: Deadline) -> bool:
        """Add the reply to a request to the view, unless it is stale by then. Return False if the masters refuse it."""
        reply_type = m.StatReply if isinstance(request, m.Stat) else m.ListDirectoryReply
        reply: m.Message | None
        try:
            reply = self._ask(replace(request, under=delegate.note.id), reply_type, deadline, is_patient=False)
        except errors.NotFound, errors.NotADirectory:
            reply = None  # the path does not exist
        except errors.InvalidName, errors.Overloaded:  # `Overloaded` if the delegation is being recalled
            return False
        with self._sender.lock:
            if delegate.view.generation == generation and not self._direct_count:
                delegate.view.load(request, reply)
        return True


def paths_of(message: Any) -> tuple[str, ...]:
    """Return the paths of a request. One without path fields may concern anything, so it gets the root."""
    if hasattr(message, "path"):
        return (message.path,)
    if isinstance(message, m.Concat):
        return message.target, *message.sources
    if hasattr(message, "source"):
        return message.source, message.target
    return (paths.ROOT,)


def steps_to(view: View, node: Node) -> list[tuple[int, str]] | None:
    """Return the directories and names that lead from the view to a node, or None if it seems to be outside."""
    upward: list[tuple[int, str]] = []
    for ancestor in node.lineage():  # it starts with the node itself
        if ancestor.inode in view:
            return upward[::-1]
        if ancestor.parent is not None:
            upward.append((ancestor.parent.inode, ancestor.name))
    return None

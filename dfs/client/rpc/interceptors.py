"""The stages of a request on its way to the leader, and the interceptors that can wrap them.

    a query:     ask ------------------------------> network
    a mutation:  change -> assign a call ID -> send -> network

An interceptor of `change` can make several mutations out of one, each with its own call ID. An interceptor of `send`
sees each mutation once, as it is transmitted, and sees an error as an `ErrorReply`.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

from dfs.net import messages as m
from dfs.net.parts import CallId
from dfs.runtime.clock import Deadline

Send = Callable[[m.Message, Deadline], tuple[m.Message, bool]]  # as `Masters.call_reporting_resends`


class Ask(Protocol):
    """The signature of `Masters.call`."""

    def __call__[T: m.Message](
        self, message: m.Message, reply: type[T], deadline: Deadline, *, is_patient: bool = True
    ) -> T: ...


class Mutate(Protocol):
    """The signature of `Calls.call`."""

    def __call__[T: m.Message](
        self, build: Callable[[CallId], m.Mutation], reply: type[T], deadline: Deadline
    ) -> T: ...


class Interceptor:
    """Each method is called once, with the rest of a stage, and returns what to call instead.

    A stage that an interceptor does not override costs nothing per request.
    """

    def wrap_ask(self, ask: Ask) -> Ask:
        return ask

    def wrap_change(self, change: Mutate) -> Mutate:
        return change

    def wrap_send(self, send: Send) -> Send:
        return send


def chain[Stage](wrappers: Sequence[Callable[[Stage], Stage]], stage: Stage) -> Stage:
    """Wrap a stage so that the first wrapper sees a request first, and its reply last."""
    for wrap in reversed(wrappers):
        stage = wrap(stage)
    return stage

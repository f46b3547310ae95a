"""Variants of `dfs.testing.cluster.wait_until`: for coroutines, and for a call that must fail in a certain way."""

import asyncio
from collections.abc import Callable

import pytest

from dfs.client import DfsClient
from dfs.errors import DfsError
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import WAIT_S, wait_until

POLL_S = 0.005


async def until(condition: Callable[[], bool], what: str = "the condition holds") -> None:
    """Like `wait_until`, without blocking the event loop."""
    deadline = Deadline.after(WAIT_S)
    while not condition():
        assert not deadline.has_passed, f"timed out waiting until {what}"
        await asyncio.sleep(POLL_S)


def wait_for_error(call: Callable[[], object], kind: type[DfsError] = DfsError, *texts: str) -> DfsError:
    """Repeat a call that must always fail, until it raises `kind` with all `texts` in the message; return that error.

    A client retries such a call until its timeout, which must therefore be short and may expire before the first reply.
    """
    errors = []

    def is_raised() -> bool:
        with pytest.raises(DfsError) as raised:
            call()
        errors.append(raised.value)
        return isinstance(raised.value, kind) and all(text in str(raised.value) for text in texts)

    wait_until(is_raised, WAIT_S, f"the call raises {kind.__name__} {texts}")
    return errors[-1]


def wait_for_master(client: DfsClient) -> None:
    """Wait until a master is listening. While none is, a call fails after a few seconds, whatever its timeout."""
    wait_until(lambda: any(answer.status for answer in client.admin.masters()), WAIT_S, "a master is listening")

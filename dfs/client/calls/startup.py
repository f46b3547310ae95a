"""The first changes of a daemon, which may start long before the chunk servers that the masters wait for."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from dfs.errors import NoQuorum, OutcomeUnknown, Overloaded
from dfs.log import get_logger

T = TypeVar("T")

log = get_logger(__name__)


def once_accepted(change: Callable[[], T]) -> T:
    """Repeat a call that creates something while the masters postpone it or restart.

    Each attempt takes the client's timeout. `AlreadyExists` can mean that an earlier attempt succeeded.
    """
    while True:
        try:
            return change()
        except (Overloaded, NoQuorum, OutcomeUnknown) as error:
            log.warning("waiting_for_cluster", why=error.message)

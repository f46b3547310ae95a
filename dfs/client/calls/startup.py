"""The first changes of a daemon, which may start long before the chunk servers that the masters wait for."""

from collections.abc import Callable

from dfs.errors import NoQuorum, OutcomeUnknown, Overloaded
from dfs.runtime.log import get_logger

log = get_logger(__name__)


def once_accepted(change: Callable[[], object]) -> None:
    """Repeat a call that creates something while the masters postpone it or restart.

    Each attempt takes the client's timeout. `AlreadyExists` can mean that an earlier attempt succeeded.
    """
    while True:
        try:
            change()
        except (Overloaded, NoQuorum, OutcomeUnknown) as error:
            log.warning("waiting_for_cluster", why=error.message)
        else:
            return

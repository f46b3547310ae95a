"""The rule for an upload that expires before its commit, as one does while its machine sleeps or is cut off."""

from collections.abc import Callable
from typing import Final

from dfs.errors import Conflict
from dfs.runtime.log import get_logger

GIVEN_UP: Final = "given_up"  # detail of a Conflict

log = get_logger(__name__)


def is_expiry(error: BaseException) -> bool:
    return isinstance(error, Conflict) and GIVEN_UP in error.details


def repeat_if_expired[T](store: Callable[[], T], path: str, saved_count: Callable[[], int] = lambda: 0) -> T:
    """Call `store` again after its first expiry, and after each later one if `saved_count` has grown meanwhile."""
    saved_before = None
    while True:
        try:
            return store()
        except Conflict as error:
            if not is_expiry(error) or saved_count() == saved_before:
                raise
        saved_before = saved_count()
        log.warning("put_given_up", path=path, effect="the bytes are stored again")

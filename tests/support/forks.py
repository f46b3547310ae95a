"""Checks that a forked child cannot use its parent's client objects and does not block on them."""

import os
import signal
from collections.abc import Callable, Sequence

from dfs.errors import DfsError

Use = Callable[[], object]


def is_refused_in_a_child(uses: Sequence[Use], ends: Sequence[Use], *, wait_s: float) -> bool:
    """Fork, and return whether each of `uses` raised the error about forking and none of `ends` failed.

    A child that blocks is killed after `wait_s`, which counts as a failure.
    """
    child = os.fork()
    if not child:
        signal.alarm(int(wait_s))
        reported = []
        try:
            for use in uses:
                try:
                    use()
                except DfsError as error:
                    reported.append("create a new one in each process" in str(error))
            for end in ends:
                end()
        finally:
            os._exit(reported != [True] * len(uses))
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0

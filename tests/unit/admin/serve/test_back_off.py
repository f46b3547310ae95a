"""The delay before `dfs serve` restarts a child."""

from itertools import accumulate

from dfs.admin.serve.supervisor import restart_delay_s


def test_the_delay_doubles_up_to_a_limit_and_is_reset_by_a_stable_run():
    uptimes_s = [1] * 9 + [3600, 1]
    delays_s = list(accumulate(uptimes_s, restart_delay_s, initial=0))[1:]
    assert delays_s == [0.25, 0.5, 1, 2, 4, 8, 16, 30, 30, 0.25, 0.5]

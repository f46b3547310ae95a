"""The replicated state stores times before 1970 from feature level 4 on."""

import pytest

from dfs.errors import InvalidArgument
from dfs.master.state.levels import LEVEL_EARLY_TIMES
from dfs.net import messages as m
from dfs.net.parts import TIME_MS_MIN, TIME_NOW, NewAttributes, split_time
from tests.support.in_process.single_master import Master


def at(time_ns):
    time_us, rest_ns = split_time(time_ns)
    return NewAttributes(mtime_us=time_us, mtime_rest_ns=rest_ns)


@pytest.mark.parametrize("time_ns", [TIME_MS_MIN * 10**6, -1_234_567_891, -1001, -1000, -1])
def test_early_time_survives_checkpoints_exports_and_snapshots(time_ns):
    master = Master(reloads=True)
    master.put("/d/f", attributes=at(time_ns))
    master.do(m.SetAttributes, "/d", at(time_ns))
    master.do(m.CreateSnapshot, "/d", "s")
    master.do(m.Touch, "/d/f")
    assert master.stat("/d/f").mtime_ns > 0
    assert [master.stat(path).mtime_ns for path in ("/d", "/d/.snapshot/s/f")] == [time_ns, time_ns]


def test_time_now_still_means_now():
    status = Master().do(m.SetAttributes, "/", NewAttributes(mtime_us=TIME_NOW))
    assert status.mtime_us == status.ctime_us > 0


@pytest.mark.parametrize(
    ("level", "time_us", "rest_ns"),
    [
        (LEVEL_EARLY_TIMES - 1, -2, 0),
        (LEVEL_EARLY_TIMES - 1, -2, 1999),
        (LEVEL_EARLY_TIMES, TIME_MS_MIN * 1000 - 1, 0),
        (LEVEL_EARLY_TIMES, -2, 2000),
        (LEVEL_EARLY_TIMES, -3, 1000),
        (LEVEL_EARLY_TIMES, TIME_NOW, 1000),
        (LEVEL_EARLY_TIMES, 5, -1),
    ],
)
def test_invalid_time_is_refused(level, time_us, rest_ns):
    new = NewAttributes(mtime_us=time_us, mtime_rest_ns=rest_ns)
    assert Master(level).error(m.SetAttributes, "/", new) == InvalidArgument.code

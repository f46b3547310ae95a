"""A log that cannot be written never blocks its callers, and says how many lines it has dropped."""

import subprocess
import sys
import threading

import pytest

from dfs.runtime import log_output
from dfs.runtime.log_output import LineQueue, RotatedFile
from dfs.testing.cluster import WAIT_S, wait_until

PROGRAM = """
from dfs.runtime import log
log.configure("s3", "n", "info", None)
for number in range(50_000):
    log.get_logger("x").warning("event", text="x" * 100)
print("done", flush=True)
"""


def test_a_process_whose_stderr_is_never_read_runs_and_exits():
    with subprocess.Popen([sys.executable, "-c", PROGRAM], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            assert process.wait(WAIT_S) == 0
        finally:
            process.kill()
        assert process.stdout.read() == b"done\n"


@pytest.mark.parametrize("fails", [False, True], ids=["hanging", "failing"])
def test_every_line_is_written_in_order_or_counted(monkeypatch, fails):
    monkeypatch.setattr(log_output, "QUEUED_SIZE_MAX", 100)
    works, written = threading.Event(), []

    def write(data):
        if fails and not works.is_set():
            raise OSError("no space")
        assert works.wait(WAIT_S)
        written.extend(map(int, data.split()))

    queue = LineQueue(write, lambda count: b"-%d\n" % count)
    for number in range(1, 200):
        queue.add(b"%d\n" % number, waits=True)
    works.set()
    wait_until(lambda: not queue._is_running, WAIT_S, "the queue is empty")
    queue.add(b"200\n", waits=False)
    wait_until(lambda: not queue._is_running, WAIT_S, "the queue is empty")
    lines, dropped = [it for it in written if it > 0], -sum(it for it in written if it < 0)
    assert (lines == sorted(lines), lines[-1], len(lines) + dropped, dropped > 0) == (True, 200, 200, True)


def test_a_file_is_rotated_at_its_size(tmp_path):
    file = RotatedFile(tmp_path / "log", 4, 2)
    for number in range(7):
        file.write(b"%d\n" % number)
    assert [path.read_text() for path in sorted(tmp_path.iterdir())] == ["6\n", "4\n5\n", "2\n3\n"]


def test_two_writers_append_to_one_file(tmp_path):
    first, second = (RotatedFile(tmp_path / "log", 100, 1) for _ in range(2))
    for writer, line in ((first, b"1\n"), (second, b"2\n"), (first, b"3\n")):
        writer.write(line)
    assert (tmp_path / "log").read_text() == "1\n2\n3\n"

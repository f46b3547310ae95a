"""tests/conftest.py isolates the workers of pytest, repeats timeouts, and summarizes the skipped tests."""

import os
import signal
import socket
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests import conftest
from tests.support.isolation import can_isolate

pytestmark = pytest.mark.long


def test_worker_has_its_own_ports_and_mounts(worker_id):
    if worker_id == "master" or not can_isolate():
        pytest.skip("only the parallel workers of root are isolated")
    for kind in ("net", "mnt"):
        assert Path(f"/proc/self/ns/{kind}").readlink() != Path(f"/proc/{os.getppid()}/ns/{kind}").readlink()
    assert os.path.ismount("/run/netns")
    with socket.create_server(("127.0.0.1", 0)) as server:
        socket.create_connection(server.getsockname()).close()


def test_a_timeout_repeats_if_the_code_under_test_catches_it():
    left_s, interval_s = signal.getitimer(signal.ITIMER_REAL)
    assert 0 < left_s <= interval_s


def test_each_reason_for_skipping_gets_one_line():
    places = [("a.py", 1, "Skipped: no FUSE"), ("a.py", 2, "Skipped: needs root"), ("b.py", 3, "Skipped: needs root")]
    lines, stats = [], {"skipped": [SimpleNamespace(longrepr=place) for place in places]}
    conftest.pytest_terminal_summary(SimpleNamespace(stats=stats, write_line=lines.append))
    assert lines == ["SKIPPED [2] needs root", "SKIPPED [1] no FUSE"]

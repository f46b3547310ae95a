"""The pytest plugin of `make test-client`: a cluster in the process of pytest, on Linux, macOS or Windows.

It replaces tests/conftest.py, which needs Linux. The servers need Linux too, so this process gets substitutes for the
calls that they make. The client under test runs in other processes, which get none.
"""

import asyncio
import os
import signal
import socket
import ssl
import sys
import tempfile
import threading
import types
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from dfs.system import descriptors, syscalls

_position_lock = threading.Lock()  # on Windows, a read or write at an offset moves the position
_load_cert_chain = ssl.SSLContext.load_cert_chain


def _pread(fd: int, size: int, offset: int) -> bytes:
    with _position_lock:
        os.lseek(fd, offset, os.SEEK_SET)
        return os.read(fd, size)


def _memfd_create(_name: str) -> int:
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def _load_from_descriptor(context: ssl.SSLContext, path: str) -> None:
    """`path` is /proc/self/fd/NUMBER."""
    with tempfile.TemporaryDirectory() as directory:
        (copy := Path(directory, "certificate")).write_bytes(_pread(int(Path(path).name), 2**16, 0))
        _load_cert_chain(context, copy)


def _free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


syscalls.memfd_create, ssl.SSLContext.load_cert_chain, os.fdatasync = _memfd_create, _load_from_descriptor, os.fsync
if sys.platform == "win32":
    sys.modules |= {name: types.ModuleType(name) for name in ("fcntl", "resource")}
    os.pread, os.pwrite, signal.SIGKILL = _pread, descriptors.write_at, signal.SIGTERM
    os.O_CLOEXEC = os.O_NOFOLLOW = os.O_BINARY  # every `os.open` of the servers has one of them


@pytest.fixture(scope="module")
def memory_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[object]:
    """One master and one chunk server that require TLS."""
    from tests.support.in_process import cluster  # it must find the substitutes

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio, "new_event_loop", asyncio.SelectorEventLoop)  # the kind that the masters use on Linux
        patch.setattr(cluster, "free_ports", _free_ports)
        patch.setattr(cluster, "ClusterConfig", partial(cluster.ClusterConfig, encrypt=True))
        patch.setattr(cluster, "ClusterKey", types.SimpleNamespace(load=partial(cluster.ClusterKey.load, encrypt=True)))
        folder = tmp_path_factory.mktemp("systems")
        with cluster.MemoryCluster(folder, chunk_servers=1, chunk_size=2**20, replication=1) as running:
            yield running


@pytest.fixture(autouse=True)
def isolated_home(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in [name for name in os.environ if name.startswith(("DFS_", "XDG_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(home := tmp_path_factory.mktemp("home")))
    return home


def pytest_sessionfinish(session: pytest.Session) -> None:
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if session.exitstatus == pytest.ExitCode.OK and not reporter.stats.get("passed"):
        reporter.write_line("\nFAILED: no test ran")
        session.exitstatus = pytest.ExitCode.NO_TESTS_COLLECTED

"""Tests for chunk server startup, restart and shutdown."""

import json
import logging
import os
import signal
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from dfs.admin.local.ports import free_ports
from dfs.chunk import assembly, daemon, start_reports
from dfs.chunk.daemon import run, serve
from dfs.chunk.storage import disk_watch
from dfs.chunk.storage.disk import Disk
from dfs.chunk.storage.disk_watch import DiskMonitor
from dfs.chunk.storage.identity import IDENTITY_FILE
from dfs.chunk.storage.progress import LoadProgress
from dfs.chunk.storage.replicas import Replica
from dfs.chunk.storage.store import FileStore
from dfs.chunk.storage.volumes.volumes import VolumeSet
from dfs.config import ChunkServerConfig, ClusterConfig, MasterConfig
from dfs.errors import ConfigError, ConnectionFailed, Unsupported
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel
from dfs.net.blocking.listener import Listener, ServeLimits, serve_forever
from dfs.net.blocking.local import LocalChannel
from dfs.net.messages import Ping, Pong
from dfs.net.security.auth import ClusterKey
from dfs.net.security.secret_file import make_secret
from dfs.net.sockets import LateAddresses
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ServerId
from dfs.runtime.clock import Deadline
from dfs.system.boot import boot_id
from dfs.testing.cluster import wait_until


@pytest.fixture
def config(tmp_path: Path) -> ClusterConfig:
    """Return a configuration with one chunk server on a free port and an unreachable master."""
    make_secret(tmp_path / "secret")
    server, master = (f"127.0.0.1:{port}" for port in free_ports(2))
    return ClusterConfig(
        source=tmp_path / "cluster.ini",
        name="test",
        secret_file=tmp_path / "secret",
        run_dir=tmp_path,
        masters=(MasterConfig(name="m1", address=master, raft_address="127.0.0.1:1", data_dir=tmp_path / "m1"),),
        chunk_servers=(ChunkServerConfig(name="c1", address=server, data_dirs=(tmp_path / "c1",), rack="r1"),),
        disk_reserve=0,
    )


def connected(address: str, key: ClusterKey, deadline: Deadline) -> Channel:
    """Connect to a chunk server, retrying until it listens."""
    while True:
        try:
            return Channel.connect(address, key, deadline)
        except ConnectionFailed:
            deadline.check("waiting for a chunk server to listen")


def test_server_serves_without_a_master_until_stopped(config: ClusterConfig) -> None:
    server = config.chunk_server("c1")
    key = ClusterKey.load(config.secret_file, config.name)
    stop = threading.Event()
    thread = threading.Thread(target=serve, args=(config, server, key, stop), daemon=True)
    thread.start()
    deadline = Deadline.after(20)
    try:
        with connected(server.address, key, deadline) as channel:
            reply = channel.call(Ping(), deadline)
            assert isinstance(reply, Pong)
            assert (reply.node, reply.role) == ("c1", "chunk")
    finally:
        stop.set()
        thread.join(20)
    assert not thread.is_alive()
    with pytest.raises(ConnectionFailed):
        Channel.connect(server.address, key, Deadline.after(60))


def test_startup_waits_for_a_missing_address_until_stopped(
    config: ClusterConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(daemon, "configure", lambda *_arguments: None)  # keep pytest's logging setup
    looks: list[bool] = []

    def look(late: LateAddresses) -> bool:
        looks.append(are_ready(late))
        os.kill(os.getpid(), signal.SIGTERM)
        return looks[-1]

    are_ready = LateAddresses.are_ready
    monkeypatch.setattr(LateAddresses, "are_ready", look)
    taken = Listener.bind(config.chunk_server("c1").address)
    try:
        run(config, "c1")
    finally:
        taken.close()
    assert looks == [False]


def test_server_restarts_to_use_a_late_mounted_disk(
    config: ClusterConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(daemon, "configure", lambda *_arguments: None)  # keep pytest's logging setup
    monkeypatch.setattr(disk_watch, "UPTIME_MIN_S", 0.0)
    server = replace(config.chunk_server("c1"), data_dirs=(tmp_path / "c1", tmp_path / "late"))
    config = replace(config, chunk_servers=(server,))
    FileStore(server.data_dirs, config.name, disk_reserve=0).close()
    (tmp_path / "late").rename(tmp_path / "unmounted")

    def mount(disks: Sequence[Disk], *, on_return: Callable[[], None]) -> DiskMonitor:
        assert [disk.has_failed for disk in disks] == [False, True]
        (tmp_path / "unmounted").rename(tmp_path / "late")
        return DiskMonitor(disks, on_return=on_return)

    restarts = list[int]()
    monkeypatch.setattr(assembly, "DiskMonitor", mount)
    monkeypatch.setattr(daemon, "restart_in_place", lambda: restarts.append(1))
    run(config, "c1")
    assert restarts == [1]


def test_startup_fails_without_secret_or_config_section(config: ClusterConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(daemon, "configure", lambda *_arguments: None)  # keep pytest's logging setup
    config.secret_file.unlink()
    with pytest.raises(ConfigError, match="secret"):
        run(config, "c1")
    with pytest.raises(ConfigError, match="c9"):
        run(config, "c9")


@pytest.mark.parametrize("is_open", [True, False])
def test_local_socket_follows_the_configuration(config: ClusterConfig, is_open: bool) -> None:
    config = replace(config, local_reads=is_open)
    server = config.chunk_server("c1")
    key = ClusterKey.load(config.secret_file, config.name)
    stop = threading.Event()
    thread = threading.Thread(target=serve, args=(config, server, key, stop), daemon=True)
    thread.start()
    deadline = Deadline.after(20)
    try:
        connected(server.address, key, deadline).close()
        tls_key = ClusterKey.load(config.secret_file, config.name, encrypt=True)
        with Channel.connect(server.address, tls_key, deadline, bulk=True) as channel:
            assert channel.is_encrypted != is_open
        identity = json.loads((server.data_dirs[0] / IDENTITY_FILE).read_text("utf-8"))
        server_id = ServerId(bytes.fromhex(identity["server_id"]))
        if is_open:
            LocalChannel.enter(server_id, key, deadline).close()
        else:
            with pytest.raises(ConnectionFailed):
                LocalChannel.enter(server_id, key, deadline)
    finally:
        stop.set()
        thread.join(20)
    assert not thread.is_alive()
    with pytest.raises(ConnectionFailed):
        LocalChannel.enter(server_id, key, Deadline.after(60))


def test_long_start_is_logged_and_reported_until_the_server_registers(
    config: ClusterConfig, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(start_reports, "LOG_EVERY_S", 0.01)
    config = replace(config, heartbeat_interval_s=0.01)
    server, key = config.chunk_server("c1"), ClusterKey.load(config.secret_file, config.name)
    stop, may_load, load, seen = threading.Event(), threading.Event(), VolumeSet.load, list[m.Message]()

    def load_slowly(volumes: VolumeSet, progress: LoadProgress) -> list[Replica]:
        may_load.wait(60)
        return load(volumes, progress)

    def answer_like_an_older_master(channel: Channel) -> None:
        while True:
            received = channel.receive(Deadline.after(60))
            seen.append(received.message)
            reply: m.Message = m.ErrorReply.of(Unsupported("unknown message"))
            if isinstance(received.message, m.Heartbeat):
                reply = m.HeartbeatReply(must_register=not of(m.RegisterServer), must_report=False, level=LEVEL)
            elif isinstance(received.message, m.RegisterServer):
                reply = m.RegisterServerReply("test")
            channel.send(reply, Deadline.after(60), request_id=received.request_id)

    def of(kind: type[m.Message]) -> list[m.Message]:
        return [message for message in seen if isinstance(message, kind)]

    monkeypatch.setattr(VolumeSet, "load", load_slowly)
    listener = Listener.bind(config.masters[0].address)
    master = (listener, key, answer_like_an_older_master, ServeLimits(drain_s=0.0), stop)
    threads = [
        threading.Thread(target=serve_forever, args=master, daemon=True),
        threading.Thread(target=serve, args=(config, server, key, stop), daemon=True),
    ]
    for thread in threads:
        thread.start()
    try:
        wait_until(lambda: sum(it.progress.fraction > 0.5 for it in of(m.ReportStart)) > 2, 60, "reports continue")
        wait_until(lambda: "store_loading" in caplog.messages, 60, "the progress is logged")
        assert {(it.name, it.address) for it in list(seen)} == {("c1", server.address)}
        may_load.set()
        wait_until(lambda: "dfs start reports" not in [it.name for it in threading.enumerate()], 60, "reports end")
        assert [it.boot_id for it in of(m.RegisterServer)] == [boot_id()]
    finally:
        may_load.set()
        stop.set()
        for thread in threads:
            thread.join(60)
        listener.close()

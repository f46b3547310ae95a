"""Encryption and secret rotation on real clusters whose traffic passes through recording relays."""

import contextlib
import json
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from dfs.client import ClusterAccess, DfsClient
from dfs.client.rpc.connections import ReadRules
from dfs.config import load_config
from dfs.errors import AuthenticationFailed
from dfs.net.blocking.channel import Channel
from dfs.net.security.auth import ClusterKey
from dfs.net.security.secret_file import make_secret
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.recording_relay import RecordingRelay

pytestmark = [
    pytest.mark.guarantee("Enabling TLS and rotating the secret need no downtime"),
    pytest.mark.timeout(400),
    pytest.mark.full,
]

WAIT_S = 120.0
REMOTE = ReadRules(local=False)
# A daemon listens on 127.0.0.2, as if behind NAT, and a relay listens on its configured address.
BEHIND_RELAY = """
import runpy, sys
from dfs.net import sockets
resolve = sockets.resolve_listen_address
sockets.resolve_listen_address = lambda address: resolve(address.replace("127.0.0.1", "127.0.0.2"))
sys.argv = sys.argv[sys.argv.index("-m") + 1 :]
runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
"""


@dataclass
class Relayed:
    cluster: ClusterUnderTest
    relays: dict[str, list[RecordingRelay]]  # by kind of port

    def ports_that_saw(self, data: bytes) -> set[str]:
        return {kind for kind, relays in self.relays.items() if any(relay.saw(data) for relay in relays)}

    def cli(self, *words: str, code: int = 0) -> str:
        done = self.cluster.run_cli(*words)
        assert done.returncode == code, (done.stdout, done.stderr)
        return (done.stdout + done.stderr).decode()

    def encryption(self) -> Any:
        return json.loads(self.cluster.run_cli("status", "--json").stdout)["encryption"]


@contextlib.contextmanager
def relayed_cluster(folder: Path, settings: Mapping[str, str]) -> Iterator[Relayed]:
    launchers = dict.fromkeys(("m1", "m2", "m3", "c1", "c2", "c3"), (sys.executable, "-c", BEHIND_RELAY))
    cluster = ClusterUnderTest(folder, chunk_servers=3, settings=settings, launchers=launchers)
    ports = {
        "master": [master.address for master in cluster.config.masters],
        "raft": [master.raft_address for master in cluster.config.masters],
        "chunk": [server.address for server in cluster.config.chunk_servers],
    }
    with contextlib.ExitStack() as stack:
        relays = {
            kind: [stack.enter_context(RecordingRelay(at.replace("0.0.1", "0.0.2"), listen=at)) for at in addresses]
            for kind, addresses in ports.items()
        }
        stack.push(cluster)
        make_secret(cluster.config.secret_file)
        for name in cluster.names():
            cluster.start(name)
        cluster.wait_healthy(WAIT_S)
        yield Relayed(cluster, relays)


def exchange_files(client: DfsClient, directory: str, name: str, content: bytes) -> None:
    """Store and read `content` as an inline file, as a file that passes a write chain, and as a record."""
    for suffix, data in (("inline", content), ("chain", content.ljust(300 * 1024, b"."))):
        client.put(data, f"{directory}/{name}-{suffix}", parents=True, overwrite=True)
        assert client.read_file(f"{directory}/{name}-{suffix}")[1] == data
    client.append_record(f"{directory}/{name}-log", content)
    assert content in client.read_file(f"{directory}/{name}-log")[1]


@contextlib.contextmanager
def under_load(*clients: DfsClient) -> Iterator[Callable[[], None]]:
    """Use the clients continuously, and fail if a call fails. Yield a function that waits until each has progressed."""
    stop, rounds = threading.Event(), [0] * len(clients)

    def work(number: int) -> None:
        while not stop.wait(0.2):
            exchange_files(clients[number], "/data", f"load{number}", b"round %d;" % rounds[number])
            rounds[number] += 1

    def progress() -> None:
        before = list(rounds)

        def has_progressed() -> bool:
            for job in jobs:
                assert not job.done(), job.result()
            return all(now > then + 1 for now, then in zip(rounds, before, strict=True))

        wait_until(has_progressed, WAIT_S, "every client has completed a round")

    with ThreadPoolExecutor(len(clients)) as executor:
        jobs = [executor.submit(work, number) for number in range(len(clients))]
        try:
            progress()
            yield progress
            progress()
        finally:
            stop.set()
    for job in jobs:
        job.result()


@pytest.mark.guarantee("Traffic is encrypted")
def test_one_rolling_restart_hides_names_and_contents_and_fails_no_call(tmp_path: Path) -> None:
    with relayed_cluster(tmp_path, {}) as relayed, relayed.cluster.client(reads=REMOTE) as client:
        cluster = relayed.cluster
        exchange_files(client, "/data", "first-name", b"first content")
        assert relayed.ports_that_saw(b"first-name") == {"master", "raft"}
        assert relayed.ports_that_saw(b"first content") == {"master", "raft", "chunk"}
        assert all(relay.saw(b"first content...") for relay in relayed.relays["chunk"]), "each hop of the chain"
        assert "encryption: all nodes accept plaintext" in cluster.run_cli("status").stdout.decode()

        cluster.config_path.write_text(cluster.config_path.read_text().replace("[cluster]", "[cluster]\nencrypt = yes"))
        with under_load(client) as progress:
            for name in ("m1", "c1", "m3", "c2", "m2", "c3"):
                if name == "c3":
                    assert "cluster: plaintext is accepted by c3" in cluster.run_cli("doctor").stdout.decode()
                cluster.stop(name)
                cluster.restart(name, wait_s=WAIT_S)
                progress()
        assert relayed.encryption() == {"accepts_plaintext": False, "plaintext_nodes": [], "unknown_nodes": []}

        with DfsClient(ClusterAccess.from_config(load_config(cluster.config_path)), reads=REMOTE) as fresh:
            for number, user in enumerate((client, fresh)):  # the first one still has the old configuration
                exchange_files(user, "/data", f"second-name{number}", b"second content")
        assert relayed.ports_that_saw(b"second-name") == relayed.ports_that_saw(b"second content") == set()


def signing_s(client: DfsClient, cluster: ClusterUnderTest) -> float:
    """Return for how long all masters have used their current secret."""
    replies = client.inspection.transport({master.name: master.address for master in cluster.config.masters}, WAIT_S)
    return min(getattr(reply, "secrets_age_s", 0.0) for reply in replies.values())


def test_rotation_fails_no_call_and_locks_out_the_old_secret(tmp_path: Path) -> None:
    with relayed_cluster(tmp_path, {"encrypt": "yes", "token_lifetime": "5 s"}) as relayed:
        cluster, cli = relayed.cluster, relayed.cli
        master = cluster.config.masters[0].address
        old = ClusterKey.from_secret(cluster.config.secret_file.read_bytes().strip(), cluster.config.name, encrypt=True)
        with contextlib.ExitStack() as stack:
            admin = stack.enter_context(cluster.client(reads=REMOTE))
            cluster.wait_settled()
            admin.keys.key_file(admin.keys.create("alice", "/data", "read,list,write")).write(tmp_path / "key")
            user = stack.enter_context(DfsClient(ClusterAccess.from_key_file(tmp_path / "key")))
            held = stack.enter_context(Channel.connect(master, old, Deadline.after(WAIT_S)))
            with under_load(admin, stack.enter_context(cluster.client()), user) as progress:
                assert "added secret 1" in cli("secret", "add")
                cli("secret", "use", "1")
                progress()
                wait_until(lambda: signing_s(admin, cluster) > 5, WAIT_S, "old tokens have expired", interval_s=0.5)
                cli("secret", "drop", "0")
                assert held.wait_readable(Deadline.after(WAIT_S)), "connections with the old secret are closed"
                progress()
                assert "0 keys, 1 current" in cli("secret", "status")
            with pytest.raises(AuthenticationFailed, match="does not accept secret number 0"):
                Channel.connect(master, old, Deadline.after(WAIT_S))
            assert "derived from secret 0: alice" in cli("secret", "drop", "0", code=1)
            admin.keys.key_file(admin.keys.rotate("alice")).write(tmp_path / "key", overwrite=True)
            cli("secret", "drop", "0")
            assert json.loads(cli("secret", "status", "--json"))["secrets"] == [{"number": 1, "state": "current"}]
            with DfsClient(ClusterAccess.from_key_file(tmp_path / "key")) as rotated:
                exchange_files(rotated, "/data", "last", b"last content")
        for name in ("m1", "m2", "m3"):
            assert "raft_link_renewed" in cluster.log_of(name) or "raft_link_down" in cluster.log_of(name)
        for text in (b"load0-inline", b"round 1;", b"last content"):
            assert relayed.ports_that_saw(text) == set()

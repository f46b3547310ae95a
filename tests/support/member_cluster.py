"""A cluster of real processes whose masters change, with a load that records every acknowledged write."""

import contextlib
import io
import itertools
import json
import re
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from dfs.admin.local.cluster import LocalCluster
from dfs.admin.local.ports import free_ports
from dfs.client import DfsClient
from dfs.config import load_config
from dfs.errors import DfsError
from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until

_MASTER_SECTION = re.compile(r"\[master:[^\[]*")


class Masters:
    """Starts new masters, each with its own cluster.ini. The cluster's original file is not updated."""

    def __init__(self, cluster: ClusterUnderTest) -> None:
        self.cluster = cluster
        self.addresses = {master.name: (master.address, master.raft_address) for master in cluster.config.masters}
        self.runners: dict[str, LocalCluster] = dict.fromkeys(self.addresses, cluster.local)

    def start(self, name: str, *others: str, launcher: Sequence[str] = ()) -> tuple[str, str]:
        """Start a master at new addresses with a cluster.ini that also lists `others`; return the addresses."""
        address, raft_address = (f"127.0.0.1:{port}" for port in free_ports(2))
        self.addresses[name] = address, raft_address
        text = _MASTER_SECTION.sub("", self.cluster.config_path.read_text())
        for one in (name, *others):
            text += "[master:{0}]\ndata_dir = {0}\naddress = {1}\nraft_address = {2}\n".format(
                one, *self.addresses[one]
            )
        self.config_path(name).write_text(text)
        self.runners[name] = LocalCluster(load_config(self.config_path(name)), {name: launcher})
        self.runners[name].start(name)
        return address, raft_address

    def add_section(self, name: str) -> None:
        """Add a started master to the cluster's original file."""
        (section, *_) = _MASTER_SECTION.findall(self.config_path(name).read_text())
        with self.cluster.config_path.open("a") as file:
            file.write(f"\n{section}")

    def config_path(self, name: str) -> Path:
        return self.cluster.folder / f"{name}.ini"

    def admin(self, *arguments: str) -> Any:
        """Run `dfs admin` with the original cluster.ini, and return its JSON output."""
        done = self.cluster.run_cli("admin", *arguments, "--json")
        assert done.returncode == 0, (done.stderr or done.stdout).decode()
        return json.loads(done.stdout)

    def close(self) -> None:
        for name, runner in self.runners.items():
            with contextlib.suppress(DfsError):  # it is not running
                runner.kill(name)


def roles(client: DfsClient) -> dict[str, str]:
    """Return the role of each master that answers."""
    return {answer.name: answer.status.role for answer in client.admin.masters() if answer.status is not None}


class Load:
    """Writes and reads back files with one client in a thread. Any failed call ends it and fails the test."""

    def __init__(self, client: DfsClient) -> None:
        self._client = client
        self.written: list[str] = []
        self.failure: BaseException | None = None
        self.stop = threading.Event()

    def run(self) -> None:
        try:
            for number in itertools.count():
                if self.stop.wait(0.02):
                    return
                path = f"/file-{number}"
                self._client.put(io.BytesIO(content_of(path)), path)
                self.written.append(path)
                assert self._client.read_file(path)[1] == content_of(path)
        except BaseException as error:  # noqa: BLE001 - raised in the test's thread
            self.failure = error

    def advance(self) -> None:
        """Wait until more writes have been acknowledged."""
        goal = len(self.written) + 2
        wait_until(lambda: self.failure is not None or len(self.written) >= goal, WAIT_S, "the load advances")
        assert self.failure is None, repr(self.failure)

    def check(self, client: DfsClient) -> None:
        assert [path for path in self.written if client.read_file(path)[1] != content_of(path)] == []


def content_of(path: str) -> bytes:
    """Return a file's content: inline for some files, in a chunk for the others."""
    return path.encode() * (1 if path[-1] in "02468" else 10_000)


@contextlib.contextmanager
def under_load(cluster: ClusterUnderTest) -> Iterator[Load]:
    with cluster.client(timeout_s=WAIT_S) as client:
        load = Load(client)
        thread = threading.Thread(target=load.run)
        thread.start()
        try:
            load.advance()
            yield load
            load.advance()
        finally:
            load.stop.set()
            thread.join()
        assert load.failure is None, repr(load.failure)

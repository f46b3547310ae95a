"""A cluster for the code 4+2: six chunk servers in three racks."""

import contextlib
import http.client
import re
import shutil
from collections.abc import Iterator, Mapping
from functools import cached_property
from pathlib import Path

from dfs.admin.local.cluster import LocalCluster
from dfs.client import DfsClient
from dfs.config import load_config
from dfs.errors import DeadlineExceeded
from dfs.rules.ids import ChunkHandle
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.erasure.breakpoints import Breakpoints
from tests.support.erasure.layout import Group, layout_of

CODE = "4+2"
RACKS = (("c1", "c2"), ("c3", "c4"), ("c5", "c6"))
SERVERS = tuple(name for rack in RACKS for name in rack)
CHUNK_SIZE = 512 * 1024
SETTINGS = {"garbage_grace": "0 s", "compaction_interval": "300 ms", "compaction_min_gain": "1 B", "fsync": "no"}
SETTINGS |= {"client_timeout": "60 s", "local_reads": "no"}  # a local descriptor outlives its server
WAIT_S, POLL_S = 120.0, 0.2


class CodedCluster(ClusterUnderTest):
    """`admin` is a client with the cluster secret."""

    def __init__(self, folder: Path, *, masters: int = 3, settings: Mapping[str, str] | None = None) -> None:
        settings = {**SETTINGS, **(settings or {})}
        super().__init__(
            folder,
            masters=masters,
            chunk_servers=len(SERVERS),
            chunk_size=CHUNK_SIZE,
            settings=settings,
            has_metrics=True,
        )
        text = self.config_path.read_text()
        self.config_path.write_text(re.sub(r"rack = r(\d)", lambda it: f"rack = r{(int(it[1]) + 1) // 2}", text))
        self.config, self.breakpoints = load_config(self.config_path), Breakpoints(folder / "breakpoints")
        self.local = LocalCluster(self.config, dict.fromkeys(self.config.nodes, self.breakpoints.launcher))

    @cached_property
    def admin(self) -> DfsClient:
        return self.client()

    def close(self) -> None:
        if "admin" in vars(self):
            self.admin.close()
        super().close()

    def set_policy(self, path: str) -> None:
        self.admin.erasure.set(path, CODE, after_s=0)

    def stored(self) -> set[tuple[ChunkHandle, str]]:
        """Return the replicas on all disks, with their servers."""
        return {(replica.handle, name) for name in SERVERS for replica in self.replicas(name)}

    def wait_converted(self, path: str, share: float = 1.0) -> list[Group]:
        """Wait until this share of a tree is in whole groups, and only the homes store their members."""
        groups: list[Group] = []

        def is_converted() -> bool:
            layout, status = layout_of(self.admin, path), self.admin.cluster_status().erasure
            groups[:] = layout.groups
            if layout.trimmed_share < share or not all(group.is_trimmed for group in groups):
                return False
            homes = {handle: names[0] for it in groups for handle, names in zip(it.members, it.servers, strict=True)}
            is_whole = {(it.server_losses, it.rack_losses > 0) for it in status.groups} == {(2, True)}
            is_stored = {it for it in self.stored() if it[0] in homes} == set(homes.items())
            return is_whole and is_stored and not status.pending_size

        try:
            wait_until(is_converted, WAIT_S, f"{path} is converted", interval_s=POLL_S)
        except DeadlineExceeded as error:
            status, layout = self.admin.cluster_status(), layout_of(self.admin, path)
            error.add_note(f"{status.erasure}\n{status.healing}\n{self.admin.erasure.list(path)}")
            error.add_note(f"{layout.trimmed_share:.0%} trimmed: {[group.servers for group in layout.groups]}")
            raise
        return groups

    @contextlib.contextmanager
    def without(self, *names: str) -> Iterator[None]:
        """Kill these nodes, and start them again after the block."""
        for name in names:
            self.kill(name)
        try:
            yield
        finally:
            self.up()

    def wait_dead(self, *names: str) -> None:
        def are_dead() -> bool:
            return {it.info.name for it in self.admin.cluster_status().servers if it.state == "dead"} >= set(names)

        wait_until(are_dead, WAIT_S, f"the leader declares {names} dead", interval_s=POLL_S)

    def wait_prompt(self) -> None:
        """Wait until writes avoid no server. They avoid one that was killed several times in a row."""

        def are_prompt() -> bool:
            return all(server.state == "alive" for server in self.admin.cluster_status().servers)

        wait_until(are_prompt, WAIT_S, "no chunk server is late or slow", interval_s=POLL_S)

    def destroy(self, *names: str) -> None:
        """Kill these nodes and delete their data."""
        for name in names:
            self.kill(name)
        for name in names:
            shutil.rmtree(self.folder / name)

    def run(self, *arguments: str) -> bytes:
        """Run a `dfs` command that must succeed, and return its output."""
        done = self.run_cli(*arguments)
        assert not done.returncode, (done.stdout + done.stderr).decode()
        return done.stdout

    def metrics_of(self, name: str) -> str:
        address = self.config.nodes[name].metrics_address
        with contextlib.closing(http.client.HTTPConnection(address, timeout=WAIT_S)) as connection:
            connection.request("GET", "/metrics")
            return connection.getresponse().read().decode()

    def check_no_tracebacks(self) -> None:
        for name in self.names():
            assert not self.log_of(name).partition("Traceback")[2][:3000], name

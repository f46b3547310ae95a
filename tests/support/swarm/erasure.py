"""Erasure-code the data of a swarm run under changing policies, and read it back without one server."""

import contextlib
import random
import stat
from pathlib import Path

from dfs.client import DfsClient
from dfs.errors import DfsError
from dfs.testing.cluster import ClusterUnderTest
from tests.support.erasure.workload import WAIT_S, CodedFiles
from tests.support.swarm import configuration as c
from tests.support.swarm import history, server_faults
from tests.support.swarm.history import Error, Operation
from tests.support.swarm.interfaces import meaning
from tests.support.swarm.patches import BACKUPS_HELD
from tests.support.swarm.report import TRIMMED_GROUPS

FEATURE = "erasure"  # also the interface of its operations
CODES = {2: ("2+1", "3+1", "2+2"), 3: ("2+2", "3+2", "3+2", "4+1")}  # by replication; 4+1 returns files to 3 replicas


class Erasure:
    """Does nothing unless the seed has the feature."""

    def __init__(
        self, cluster: ClusterUnderTest, admin: DfsClient, configuration: c.Configuration, directory: Path
    ) -> None:
        self._cluster, self._admin, self._directory, self._seed = cluster, admin, directory, configuration.seed
        self._is_enabled = FEATURE in configuration.features
        others = c.ROOT, f"{c.ROOT}/{c.home_of(0)}"
        self._files = CodedFiles(admin, self._seed, configuration.chunk_size, CODES[cluster.config.replication], others)

    def prepare(self) -> None:
        if self._is_enabled:
            self._files.prepare()

    def running(self) -> contextlib.AbstractContextManager[None]:
        return self._files.running() if self._is_enabled else contextlib.nullcontext()

    def before_copy(self) -> None:
        """Suspend the backups that new groups cause, because none may be newer than the copy."""
        if self._is_enabled:
            (self._directory / BACKUPS_HELD).touch()
            self._admin.admin.take_backup()  # waits for one that has begun

    def before_loss(self) -> None:
        if self._is_enabled:
            self._files.diverge()

    def after_loss(self, *, is_last: bool) -> None:
        self._files.read_all()
        if is_last:
            (self._directory / BACKUPS_HELD).unlink(missing_ok=True)

    def conclude(self) -> None:
        """Compare the final data with and without one server, and record all calls."""
        if not self._is_enabled:
            return
        self._files.call("convert", lambda _: self._files.convert(), "/")
        self._files.call("degraded read", self._read_degraded, c.ROOT)
        (self._directory / TRIMMED_GROUPS).write_bytes(b"." * len(self._files.trimmed))
        with (self._directory / "erasure.history").open("ab") as file:
            for name, path, begun_s, ended_s, error in self._files.calls:
                operation = Operation(name=name, via=FEATURE, detail=path, begun_s=begun_s, ended_s=ended_s)
                if error is not None:
                    is_outage = isinstance(error, DfsError) and meaning(error.code) is Error.UNAVAILABLE
                    may_be_excused = is_outage and ended_s - begun_s < c.TIMEOUT_S
                    operation.error = Error.UNAVAILABLE if may_be_excused else Error.WRONG
                    operation.message = repr(error)
                file.write(history.encode(operation))

    def _read_degraded(self, root: str) -> None:
        paths = [path for path, status in self._admin.walk(root) if stat.S_ISREG(status.mode) and status.size]
        expected = self._admin.get_many(paths)
        rng = random.Random(f"swarm {self._seed} degraded")
        for fault in c.SERVER_FAULTS:  # they last until everything has been read
            server = rng.choice(self._cluster.config.chunk_servers)
            with server_faults.injected(self._directory, fault, server):
                self._files.read_all()
                assert self._admin.get_many(paths) == expected, f"with {fault} on {server.name}, files differ"
        victim = rng.choice(self._cluster.config.chunk_servers).name
        self._cluster.kill(victim)
        try:
            self._files.read_all()
            found = self._admin.get_many(paths)
        finally:
            self._cluster.start(victim)
            self._cluster.wait_healthy(WAIT_S)
        wrong = [path for path in paths if found[path] != expected[path]]
        assert not wrong, f"without {victim}, these files differ: {wrong}"

"""Perform the administrative events of a run with the real commands, while the clients stay connected."""

import contextlib
import json
import random
import re
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from dfs.admin.local.cluster import LocalCluster
from dfs.admin.local.ports import free_ports
from dfs.chunk.storage.identity import TAIL_SUFFIX
from dfs.chunk.storage.marks import MARK_FILE
from dfs.client import ClusterAccess, DfsClient
from dfs.config import load_config
from dfs.errors import DfsError
from dfs.net.key_file import KeyFile
from dfs.net.messages import LOST_TAILS_DIRECTORY
from dfs.net.parts import Kind
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.swarm import configuration as c
from tests.support.swarm import history
from tests.support.swarm.erasure import Erasure
from tests.support.swarm.history import Error, Operation
from tests.support.swarm.holders import LOST
from tests.support.swarm.patches import CLOCK_JUMP_MS, CLOCKS_AHEAD, RESERVE_AGE_S
from tests.support.swarm.stages import Stage, Stages

WAIT_S = 180.0
FENCE_WAIT_S = 40.0
RETRY_S = 0.5  # between two attempts of a command that is refused for the time being


def _begins_with(path: Path, start: bytes) -> bool:
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        return file.read(len(start)) == start
    return False


class Events:
    """Each event is a method, named as in `configuration.EVENTS`. The actors work between any two of them."""

    def __init__(
        self,
        cluster: ClusterUnderTest,
        admin: DfsClient,
        configuration: c.Configuration,
        directory: Path,
    ) -> None:
        self._cluster, self._admin, self._configuration, self._directory = cluster, admin, configuration, directory
        self._stages, self._rng = Stages(directory), random.Random(f"swarm {configuration.seed} event choices")
        self._export = str(directory / "state.jsonl")
        self._image: dict[Path, bytes] = {}  # the files of the masters
        self._copied_ms, self._resumed_s = 0, 0.0
        self._copied_tails: set[Path] = set()
        self._exported_tails: set[Path] = set()

    def perform(self, pulling: Callable[[], contextlib.AbstractContextManager[None]], erasure: Erasure) -> None:
        """The mirror pauses from the copy to the last loss, because its snapshots would seal the holders' tails."""
        events = self._configuration.events
        recovery = [index for index, event in enumerate(events) if event in (*c.COPIES, *c.LOSSES)]
        for index, event in enumerate(events):
            if not (recovery and recovery[0] <= index <= recovery[-1]):
                with pulling(), erasure.running():
                    self._perform(event)
                continue
            if event in c.COPIES:
                erasure.before_copy()
            self._perform(event)
            if event in c.LOSSES:
                erasure.after_loss(is_last=index == recovery[-1])
            if index in recovery[:-1]:
                erasure.before_loss()

    def _perform(self, event: str) -> None:
        if event in (*c.COPIES, *c.LOSSES):
            self._stages.run(Stage.PAUSE, Stage.BEFORE_COPY if event in c.COPIES else Stage.BEFORE_LOSS)
        begun_s = time.monotonic()
        getattr(self, event.replace("-", "_"))()
        self._record(Operation(name=event, via=history.EVENT, begun_s=begun_s))
        if event in (*c.COPIES, *c.LOSSES):
            self._stages.run(Stage.AFTER_COPY if event in c.COPIES else Stage.RESTORED)
        self._stages.run(Stage.WORK)

    def conclude(self) -> None:
        """Check what the clients cannot see, after they have ended. Then release all pins, so that space returns."""
        with self._checking("compare checksums"):
            self._dfs("admin", "masters", "--verify", retry_on="unchecked")
        with self._checking("read held files"):  # some have chunks that the lost masters allocated
            for path, status in self._admin.walk(f"{c.ROOT}/{c.HELD}"):
                if status.kind is Kind.FILE:
                    self._admin.read_file(path)
        if self._cluster.config.backup_interval_s:
            self._dfs("admin", "backup")
            self._rehearse()
        if self._cluster.config.backup_interval_s or self._configuration.loss_count:
            self._edit_config(r"backup_interval = .*", "backup_interval = 0 s\nexport_keep = 0 s")
            for name in self._masters:
                self._cluster.kill(name)
            self._cluster.up(WAIT_S)

    def _rehearse(self) -> None:
        with self._checking("rehearse"):
            self._dfs("admin", "backup", "--verify")

    @contextlib.contextmanager
    def _checking(self, name: str) -> Iterator[None]:
        """Record the block as an operation. Its failure is a violation, but does not end the run."""
        operation = Operation(name=name, via=history.EVENT, begun_s=time.monotonic())
        try:
            yield
        except (AssertionError, DfsError) as error:
            operation.error, operation.message = Error.WRONG, str(error)
        self._record(operation)

    def _record(self, operation: Operation) -> None:
        operation.ended_s = time.monotonic()
        with (self._directory / "events.history").open("ab") as file:
            file.write(history.encode(operation))

    def _dfs(self, *arguments: str, retry_on: str = "") -> bytes:
        """Run a command, again while its error matches `retry_on`, and return its output."""
        results = []

        def is_final() -> bool:
            results.append(done := self._cluster.run_cli(*arguments, timeout_s=WAIT_S))
            return not (done.returncode and retry_on and re.search(retry_on.encode(), done.stdout + done.stderr))

        wait_until(is_final, WAIT_S, f"dfs {' '.join(arguments)} is accepted", interval_s=RETRY_S)
        done = results[-1]
        assert not done.returncode, f"dfs {' '.join(arguments)}: {(done.stdout + done.stderr).decode()}"
        return done.stdout

    @property
    def _masters(self) -> list[str]:
        return [master.name for master in self._cluster.config.masters]

    def _edit_config(self, pattern: str, replacement: str) -> None:
        cluster, draft = self._cluster, self._directory / "draft.ini"
        draft.write_text(re.sub(pattern, replacement, cluster.config_path.read_text(), count=1))
        draft.replace(cluster.config_path)
        cluster.config = load_config(cluster.config_path)
        cluster.local, cluster.access = LocalCluster(cluster.config), ClusterAccess.from_config(cluster.config)

    # --- copies of the metadata

    def backup(self) -> None:
        self._dfs("admin", "backup")
        self._note_copy()

    def export(self) -> None:
        self._dfs("admin", "export", self._export)
        self._note_copy()
        self._exported_tails |= self._copied_tails

    def disk_snapshot(self) -> None:
        self.export()  # pins the chunks, which a snapshot of the masters' disks cannot do
        for name in self._masters:
            self._cluster.kill(name, signal.SIGSTOP)
        self._image = {path: path.read_bytes() for path in self._master_files()}
        for name in self._masters:
            self._cluster.kill(name, signal.SIGCONT)
        self._note_copy()

    def _note_copy(self) -> None:
        self._copied_ms, self._copied_tails = time.time_ns() // 1_000_000, self._tails()

    def _master_files(self) -> set[Path]:
        return {path for one in self._cluster.config.masters for path in one.data_dir.rglob("*") if path.is_file()}

    def _tails(self) -> set[Path]:
        disks = (disk for server in self._cluster.config.chunk_servers for disk in server.data_dirs)
        return {path for disk in disks for path in disk.glob(f"tails/*{TAIL_SUFFIX}")}

    # --- losses

    def restore(self) -> None:
        self._rehearse()  # many of its files have been deleted by now
        self._lose_masters()
        self._dfs("admin", "restore")
        self._resume()

    def import_export(self) -> None:
        self._lose_masters()
        self._dfs("admin", "import", self._export)
        self._resume()

    def roll_back(self) -> None:
        mark = self._cluster.config.chunk_servers[-1].data_dirs[0] / MARK_FILE
        wait_until(lambda: json.loads(mark.read_bytes())[2] > self._copied_ms, WAIT_S, "a server has a later mark")
        self._lose_masters(keeps_directories=True)
        for path in self._master_files() - self._image.keys():
            path.unlink()
        for path, content in self._image.items():
            path.write_bytes(content)
        self._resume(is_rollback=True)

    def _lose_masters(self, *, keeps_directories: bool = False) -> None:
        for master in self._cluster.config.masters:
            self._cluster.kill(master.name)
            if not keeps_directories:
                shutil.rmtree(master.data_dir)
        self._stages.begin(Stage.OUTAGE)  # its calls may block until the masters are back

    def _resume(self, *, is_rollback: bool = False) -> None:
        """Start the masters, and do what the manual asks for after a restore."""
        lost_tails = self._tails() - self._copied_tails
        self._cluster.up(WAIT_S)
        if is_rollback:
            wait_until(lambda: self._admin.cluster_status().rollback is not None, WAIT_S, "the rollback is detected")
            self._dfs("admin", "accept-rollback")
        self._resumed_s = time.monotonic()
        self._await_fences(lost_tails)
        for path in sorted(self._directory.glob("key-*")):
            rotation = "rotate", path.name, "--output", str(path), "--force"
            key = KeyFile.load(path).key
            is_rotated = self._admin.keys.get(key.id).generation != key.generation  # since the copy was made
            self._dfs("key", *(rotation if is_rotated or self._rng.random() < 0.5 else ("enable", path.name)))
        self._stages.wait()

    def _await_fences(self, tails: set[Path]) -> None:
        """Wait until the tails that the restored masters do not know have stopped acknowledging records."""

        def unfenced() -> set[str]:
            logs = "".join(self._cluster.log_of(one.name) for one in self._cluster.config.chunk_servers)
            fenced = set(re.findall(r"tail_fenced .*handle=(\w+)", logs))
            return {path.name.partition(".")[0] for path in tails if path.exists()} - fenced

        with self._checking("fence"):
            wait_until(lambda: not unfenced(), FENCE_WAIT_S, "the lost tails are fenced", interval_s=0.2)

    def delete_strays(self) -> None:
        """The command fails uploads into chunks that the lost masters allocated, so wait until no client has any."""
        wait_until(lambda: time.monotonic() - self._resumed_s > RESERVE_AGE_S, WAIT_S, "preallocated chunks expire")
        handles = {path.stem for path in self._tails() if _begins_with(path, LOST)}  # the holders' lost records
        handles -= {path.stem for path in self._copied_tails}

        wait_until(self._try_deleting_strays, WAIT_S, "the strays are deleted", interval_s=RETRY_S)
        with self._checking("save lost tails"):
            saved = [path for path, _ in self._admin.walk(LOST_TAILS_DIRECTORY)] if handles else []
            for handle in handles:
                starts = [self._admin.read_file(path)[1][: len(LOST)] for path in saved if handle in path]
                assert starts == [LOST], f"the lost tail {handle} was saved as {starts}"

    def _try_deleting_strays(self) -> bool:
        """A backup pins strays until the next one. An export pins the tails that it has open until the run ends."""
        done = self._cluster.run_cli("admin", "delete-strays", "--yes", "--force", timeout_s=WAIT_S)
        text = (done.stdout + done.stderr).decode()
        kept, is_unsure = sum(map(int, re.findall(r"keeping (\d+) stray", text))), "other servers may have more" in text
        is_unsure |= "has not yet heard from every" in text  # just after an election
        assert not done.returncode or kept or is_unsure, f"dfs admin delete-strays: {text}"
        exported = {path.name for path in self._exported_tails}  # a drain moves them to another disk
        pinned = sum(path.name in exported for path in self._tails())
        if kept > pinned:
            self._cluster.run_cli("admin", "backup", timeout_s=WAIT_S)
        return kept <= pinned and not is_unsure

    # --- disks and clocks

    def regrant(self) -> None:
        """Give each key two more grants and end one, which must not disturb the work in its own directory."""
        for path in sorted(self._directory.glob("key-*")):
            for project in ("kept", "left"):
                self._admin.keys.grant(path.name, f"/projects/{project}", c.ALL_RIGHTS)
            self._admin.keys.remove_grant(path.name, "/projects/left")

    def drain_disk(self) -> None:
        server = self._cluster.config.chunk_servers[0]
        drained, kept = server.data_dirs
        self._dfs("admin", "drain-disk", server.name, str(drained), "--wait")
        self._edit_config(r"data_dirs = .*", f"data_dirs = {kept}")
        self._cluster.stop(server.name)
        shutil.rmtree(drained)
        self._cluster.up(WAIT_S)

    def reset_time(self) -> None:
        """Put all clocks ahead until the cluster time has followed, and correct them."""
        flag, path = self._directory / CLOCKS_AHEAD, f"{c.ROOT}/{c.HELD}/time"

        def has_followed() -> bool:
            return self._admin.put(b"", path, overwrite=True).mtime_ms > time.time() * 1000 + CLOCK_JUMP_MS / 2

        flag.touch()
        wait_until(has_followed, WAIT_S, "the cluster time is ahead", interval_s=RETRY_S)
        flag.unlink()
        self._dfs("admin", "reset-time", retry_on="clocks")
        assert not has_followed(), "new files are still dated in the future"

    # --- masters

    def add_master(self) -> None:
        name, ports = f"m{self._configuration.masters + 1}", free_ports(2)
        section = "[master:{0}]\ndata_dir = {0}\naddress = 127.0.0.1:{1}\nraft_address = 127.0.0.1:{2}\n"
        self._edit_config(r"\Z", "\n" + section.format(name, *ports))
        self._cluster.start(name)
        self._dfs("admin", "add-master", name)

    def remove_master(self) -> None:
        name = self._rng.choice((self._cluster.leader(WAIT_S), self._masters[0]))
        self._dfs("admin", "remove-master", name)
        self._stages.run(Stage.WORK)  # the clients follow its redirect
        self._cluster.stop(name)
        self._edit_config(rf"\[master:{name}\][^\[]*", "")

    # --- the cluster secret, which all nodes and clients read from one file

    def add_secret(self) -> None:
        self._dfs("secret", "add")

    def use_secret(self) -> None:
        self._dfs("secret", "use", "1", retry_on="is missing on")

    def drop_secret(self) -> None:
        self._dfs("secret", "drop", "0", retry_on="still in use|may be valid for another")

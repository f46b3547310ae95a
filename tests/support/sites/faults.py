"""Faults that hit a paused pull. Each then completes the pull, with another run if necessary, and checks the target."""

import shutil
import signal
from abc import ABC, abstractmethod
from collections.abc import Callable

from dfs.client.core import core_of
from dfs.net import messages as m
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.sites.clusters import CHUNK_SIZE, MASTERS, Site
from tests.support.sites.mirror import Mirror, differences
from tests.support.sites.pulls import Pull, Step

UNREACHABLE = 4  # exit code
ATTEMPTS_MAX = 5  # for a pull with a short timeout, which can expire on a busy machine before the fault


class Fault(ABC):
    """`site` is where the fault occurs."""

    timeout_s = 0  # for each request; 0 keeps the site's default

    def __init__(self, mirror: Mirror, site: str = "source") -> None:
        self.mirror = mirror
        self.site: Site = getattr(mirror.sites, site)
        self.directory: str = getattr(mirror, site)

    def run(self, is_wanted: Callable[[Step], bool]) -> Step | None:
        """Pull a new snapshot with this fault at the first wanted step. Return that step, or None if there was none."""
        for _ in range(ATTEMPTS_MAX):
            self.prepare()
            with self.mirror.start_pull(*([f"--timeout={self.timeout_s}"] if self.timeout_s else [])) as pull:
                if step := pull.run_until(is_wanted):
                    print(f"{type(self).__name__} at {step} of {self.mirror.newest}")
                    assert pull.process.poll() is None, "the fault hits a running pull"
                    self.hit(pull)
                    return step
                if not self.timeout_s or pull.finish() != UNREACHABLE:
                    self.mirror.check(pull.result())
                    return None
            self.mirror.pull()
        raise AssertionError("every pull timed out before the fault")

    def prepare(self) -> None:
        self.mirror.advance()

    @abstractmethod
    def hit(self, pull: Pull) -> None: ...


class PullKilled(Fault):
    def hit(self, pull: Pull) -> None:
        assert pull.kill() == -signal.SIGKILL
        self.mirror.pull()


class PullKilledAndSnapshotExpired(Fault):
    """The next run cannot finish the interrupted snapshot, and must turn the partial copy into a newer one."""

    def hit(self, pull: Pull) -> None:
        assert pull.kill() == -signal.SIGKILL
        self.site.client.snapshots.remove(self.directory, self.mirror.newest)
        self.mirror.advance()
        self.mirror.pull()


class LeaderKilled(Fault):
    def hit(self, pull: Pull) -> None:
        cluster = self.site.cluster
        cluster.kill(leader := cluster.leader())
        result = pull.result()
        cluster.start(leader)
        self.mirror.check(result)
        cluster.wait_healthy()


class LinkCutBriefly(Fault):
    """The step must be a request to the source. The link returns after it has dropped a packet."""

    def hit(self, pull: Pull) -> None:
        link = self.mirror.sites.link
        with link.cut():
            before = link.transferred_size()  # also counts packets that the receiver drops
            pull.resume()
            wait_until(lambda: link.transferred_size() > before, WAIT_S, "a packet is lost")
        self.mirror.check(pull.result())


class LinkCutUntilTimeout(Fault):
    timeout_s = 2

    def hit(self, pull: Pull) -> None:
        with self.mirror.sites.link.cut():
            assert pull.finish() == UNREACHABLE, pull.errors
        assert self.mirror.pull()["is_new"]


class BaseExpired(Fault):
    """The site loses all common snapshots."""

    def expire(self) -> None:
        names = self.site.snapshots(self.directory) - {self.mirror.newest, m.PULL_PROGRESS}
        assert self.mirror.base in names
        for name in names:
            self.site.client.snapshots.remove(self.directory, name)
        self.mirror.base = ""

    def hit(self, pull: Pull) -> None:
        self.expire()
        self.mirror.check(pull.result())


class Compaction(Fault):
    """Both sites move data that the pull needs, and delete its old chunks.

    Each round creates a file. The next round truncates it, and the one after that extends it, so that the pull reuses
    the data at the target. The chunk is mostly dead once the first snapshot is removed. The source also moves a file
    that the pull has to read; its name sorts first, so that the first read usually has its old location.
    """

    round_count = 0

    def prepare(self) -> None:
        while self.round_count < 2:
            self._age_files()
            self.mirror.take_snapshot()
            self.mirror.pull()
        self._age_files()
        self.mirror.history.write("a-new", 0, CHUNK_SIZE, "O_TRUNC")
        self.site.client.snapshots.create(self.directory, f"untruncated{self.round_count}")
        self.mirror.history.call("truncate", "a-new", 100_000)
        self.mirror.advance()

    def _age_files(self) -> None:
        history, number = self.mirror.history, self.round_count
        history.write(f"reused{number % 3}", 0, CHUNK_SIZE, "O_TRUNC")
        if number >= 1:
            history.call("truncate", f"reused{(number - 1) % 3}", 100_000)
        if number >= 2:
            history.write(f"reused{(number - 2) % 3}", 100_000, 5000)
        self.round_count += 1

    def hit(self, pull: Pull) -> None:
        mirror, reused = self.mirror, f"reused{self.round_count % 3}"
        self._compact(mirror.sites.source, mirror.source, [f"{mirror.base}/{reused}", f"{mirror.newest}/a-new"])
        self._compact(mirror.sites.target, mirror.target, [f"{mirror.base}/{reused}"])
        mirror.check(pull.result())

    def _compact(self, site: Site, directory: str, files: list[str]) -> None:
        request = m.LocateFiles(tuple(f"{directory}/.snapshot/{file}" for file in files))
        handles = {chunk.handle for chunk in core_of(site.client).ask(request, m.LocateManyReply).chunks}

        def stored() -> set[bytes]:
            return handles & {replica.handle for replica in site.cluster.replicas("c1")}

        def is_moved() -> bool:
            site.client.repack(directory)
            return not stored()

        assert stored()
        for name in site.snapshots(directory) - {self.mirror.base, self.mirror.newest, m.PULL_PROGRESS}:
            site.client.snapshots.remove(directory, name)
        wait_until(is_moved, WAIT_S, f"the {site.name} has deleted the old chunks", interval_s=0.3)


class SourceRestored(Fault):
    """The source loses the base and the snapshot that is being pulled, and then reuses the name of the base."""

    def prepare(self) -> None:
        mirror = self.mirror
        self._backup = self.site.client.admin.take_backup().newest
        self._at_backup = mirror.snapshot_count, mirror.base
        mirror.advance()
        self._lost = mirror.pull()["snapshot"]
        mirror.advance()

    def hit(self, pull: Pull) -> None:
        mirror, cluster, target = self.mirror, self.site.cluster, self.mirror.sites.target
        for name in MASTERS:
            cluster.kill(name)
            shutil.rmtree(cluster.config.master(name).data_dir)
        self.site.dfs("admin", "restore", "--backup", self._backup.id)
        cluster.up()
        assert mirror.base not in self.site.snapshots(self.directory)
        assert pull.finish() != 0, "a restore disables all keys"
        mirror.install_key(self.site.client.keys.rotate(mirror.name))
        mirror.snapshot_count, mirror.base = self._at_backup
        live = self.site.mounted(self.directory)
        wait_until(lambda: not differences(live, live / ".snapshot" / mirror.base), WAIT_S, "the mount is current")
        mirror.advance()
        assert mirror.pull()["snapshot"] != self._lost
        assert self._lost in target.snapshots(mirror.target)

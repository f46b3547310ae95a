"""One mirrored directory: take snapshots at the source, pull them, and compare the sites through their mounts."""

import itertools
import subprocess
from pathlib import Path
from typing import Any

from dfs.net import messages as m
from dfs.runtime.clock import Deadline
from tests.differential.mount_runner import WAIT_S, Worker
from tests.support.sites.clusters import COMMAND_TIMEOUT_S, Sites
from tests.support.sites.history import History
from tests.support.sites.pulls import Pull

# A negative window compares nanoseconds. A key cannot read `trusted.*`, and -A compares the ACLs in `system.*`.
RSYNC = ("rsync", "-aHAXnc", "--delete", "-i", "--modify-window=-1", "-f-x trusted.*", "-f-x system.*")

_numbers = itertools.count()


def differences(first: Path, second: Path) -> str:
    """Return what rsync would change in either direction. One direction alone misses extra hard links."""
    found = ""
    for source, target in ((first, second), (second, first)):
        command = [*RSYNC, f"{source}/", f"{target}/"]
        done = subprocess.run(command, capture_output=True, timeout=COMMAND_TIMEOUT_S, check=False)
        if (output := done.stdout + done.stderr) or done.returncode:
            found += f"{source} -> {target}: exit code {done.returncode}\n{output.decode(errors='backslashreplace')}"
    return found


class Mirror:
    """A context manager for a new directory at each site, and a key that can only read and list the source's."""

    def __init__(self, sites: Sites, seed: str) -> None:
        self.sites, self.name = sites, f"mirror{next(_numbers)}"
        self.source, self.target = f"/{self.name}", f"/{self.name}-copy"
        self.snapshot_count = 0
        self.base = ""  # the source's name for the newest snapshot that both sites have
        self._key_file = sites.target.cluster.folder / f"{self.name}.key"
        self.install_key(sites.source.client.keys.create(self.name, self.source, "read,list"))
        self._worker = Worker()
        self.history = History(self._worker, seed)

    def __enter__(self) -> Mirror:
        self._worker.start(self.sites.source.mounted(self.source), Path("/nonexistent"))
        return self

    def __exit__(self, *_: object) -> None:
        self._worker.stop()

    @property
    def newest(self) -> str:
        return f"s{self.snapshot_count}"

    def install_key(self, key: m.KeyRecord) -> None:
        self.sites.source.client.keys.key_file(key).write(self._key_file, overwrite=True)

    def take_snapshot(self) -> None:
        self.snapshot_count += 1
        self.sites.source.client.snapshots.create(self.source, self.newest)

    def advance(self) -> None:
        self.history.advance()
        self.take_snapshot()

    def start_pull(self, *options: str) -> Pull:
        return Pull(self.sites, "--from", str(self._key_file), self.source, self.target, "--keep", "1000", *options)

    def pull(self, *options: str) -> dict[str, Any]:
        """Pull without a fault, and check the target."""
        with self.start_pull(*options) as pull:
            return self.check(pull.result())

    def check(self, result: dict[str, Any]) -> dict[str, Any]:
        """Assert that the pulled snapshot and the live target equal the source's newest snapshot."""
        source, target, _ = self.sites
        assert (result["source_snapshot"], result["differences"]) == (self.newest, [])
        if result["is_new"]:  # a needless full comparison could hide a bug
            assert result["base"] == self.base, result
        (status,) = target.client.snapshots.mirrors(self.target)
        assert (status.snapshot, status.is_incomplete, status.saved_count) == (result["snapshot"], False, 0), status
        original = source.mounted(f"{self.source}/.snapshot/{self.newest}")
        copy = target.mounted(f"{self.target}/.snapshot/{result['snapshot']}")
        deadline = Deadline.after(WAIT_S)  # the change feed invalidates the caches of a mount asynchronously
        for path in (target.mounted(self.target), copy):
            while found := differences(original, path):
                assert not deadline.has_passed, found
        layouts = self._layout(original / "sparse"), self._layout(copy / "sparse")
        assert layouts[0] == layouts[1], layouts
        self.base = self.newest
        return result

    def _layout(self, path: Path) -> list[tuple[int, int]]:
        """Return the data ranges of a file, which rsync does not compare."""
        self.history.call("open", "fd0", str(path), "O_RDONLY")
        ranges = self.history.call("layout", "fd0")[0]
        self.history.call("close", "fd0")
        return ranges

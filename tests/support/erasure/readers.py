"""Long-lived readers of one tree: a mount, an S3 client, a library client with a key, and one of an earlier release."""

import contextlib
import hashlib
import itertools
import json
import os
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from dfs.client import DfsClient
from dfs.testing.cluster import wait_until
from tests.compat.commands import ROOT
from tests.support.chaos import mounts
from tests.support.erasure.cluster import WAIT_S, CodedCluster
from tests.support.frontends.s3 import new_credentials, running_gateway

BUCKET = "data"
PROGRAM = ROOT / "tests" / "compat" / "programs" / "steady_reader.py"
PAUSE_S = 0.01  # between two reads in the background

Read = Callable[[str], str]  # returns the digest of a file


def digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


class Readers(contextlib.ExitStack):
    """`files` has the expected content by path, below /`BUCKET`. Without root or FUSE there is no mount."""

    def __init__(self, cluster: CodedCluster, release: Path, files: dict[str, bytes]) -> None:
        super().__init__()
        self._cluster, self._release, self.files = cluster, release, files
        self._reads: dict[str, Read] = {}

    def start(self) -> None:
        self._gateway = self.enter_context(running_gateway(self._cluster))
        self._reads["earlier release"] = self._earlier_release()
        if mounts.is_permitted():
            self._reads["mount"] = self._mount()
        self.renew_keys()

    def renew_keys(self) -> None:
        """Connect with new access keys. A restore of the masters disables the old ones."""
        admin, name = self._cluster.admin, f"key-{os.urandom(4).hex()}"
        client: DfsClient = self.enter_context(admin.as_key(admin.keys.create(name, f"/{BUCKET}", "read")))
        s3 = self.enter_context(self._gateway.boto3(new_credentials(admin, f"s3-{name}")))
        self._reads["key"] = lambda path: digest(b"".join(map(bytes, client.read(path))))
        self._reads["S3"] = lambda path: digest(s3.get_object(Bucket=BUCKET, Key=path.split("/", 2)[2])["Body"].read())

    @property
    def names(self) -> list[str]:
        return list(self._reads)

    def check_one(self, name: str) -> None:
        for path in self.files:
            self._check_file(name, path)

    def _check_file(self, name: str, path: str) -> None:
        try:
            found = self._reads[name](path)
        except Exception as error:
            error.add_note(f"{name} cannot read {path}")
            raise
        assert found == digest(self.files[path]), f"{name} read {path} as {found}"

    def check(self) -> None:
        """Read all files with all readers at once."""
        with ThreadPoolExecutor(len(self._reads)) as pool:
            list(pool.map(self.check_one, self._reads))

    @contextlib.contextmanager
    def reading(self) -> Iterator[Callable[[], None]]:
        """Read continuously during the block. Yield a function that waits for a whole new pass of each reader."""
        stop, counts = threading.Event(), Counter(dict.fromkeys(self._reads, 0))

        def repeat(name: str) -> None:
            paths = itertools.cycle(self.files)
            while not stop.wait(PAUSE_S):
                self._check_file(name, next(paths))
                counts[name] += 1

        def wait_for_pass() -> None:
            wanted = counts + Counter(dict.fromkeys(self._reads, len(self.files) + 1))
            wait_until(lambda: counts >= wanted or any(job.done() for job in jobs), WAIT_S, "all files are read")

        with ThreadPoolExecutor(len(self._reads)) as pool:
            jobs = [pool.submit(repeat, name) for name in self._reads]
            try:
                yield wait_for_pass
            finally:
                stop.set()
            for job in jobs:
                job.result()

    def _mount(self) -> Read:
        mount = mounts.Mount(self._cluster, self._cluster.folder / "mount", (), root="/", options="timeout=60s")
        self.callback(mount.abort)
        mount.wait_started()

        def read(path: str) -> str:
            with (mount.point / path[1:]).open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                return digest(file.read())

        return read

    def _earlier_release(self) -> Read:
        command = [sys.executable, "-P", PROGRAM, self._cluster.config_path]
        environ = os.environ | {"PYTHONPATH": str(self._release)}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = self.enter_context(subprocess.Popen(command, env=environ, text=True, bufsize=1, **pipes))
        self.callback(process.kill)

        def read(path: str) -> str:
            process.stdin.write(f"{path}\n")
            return json.loads(process.stdout.readline())

        return read

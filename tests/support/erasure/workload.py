"""The erasure coding workload of swarm and chaos runs: change policies, and replace and read files that get coded."""

import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from random import Random
from typing import NamedTuple

from dfs.client import DfsClient
from dfs.errors import DfsError, NotFound
from dfs.rules.ids import ChunkHandle
from dfs.testing.cluster import wait_until
from tests.support.erasure.layout import layout_of

DIRECTORY = "/coded"
FILE_COUNT = 6
THINK_S = 0.25
REPLACE_EVERY, SURVEY_EVERY = 6, 4  # steps
POLICY_STEPS = (4, 20)  # between two changes of a policy: some interrupt a conversion, and some follow its trim
WAIT_S = 180.0


class Call(NamedTuple):
    """An `AssertionError` stands for wrong content."""

    name: str
    path: str
    begun_s: float
    ended_s: float
    error: DfsError | AssertionError | None


class CodedFiles:
    """Sets `codes` on the root, on its own directory and on those of `others`. The first code must suit all files.

    A file is written once, so a call with an unknown outcome only takes it out of the model.
    """

    def __init__(
        self, client: DfsClient, seed: int, chunk_size: int, codes: Sequence[str], others: Sequence[str]
    ) -> None:
        self.calls: list[Call] = []
        self.trimmed: set[tuple[ChunkHandle, ...]] = set()  # the trimmed groups that were seen anywhere in the cluster
        self._client, self._rng, self._chunk_size = client, Random(f"erasure {seed}"), chunk_size
        self._codes, self._paths = codes, ("/", "/", DIRECTORY, *others)
        self._files: dict[str, bytes] = {}
        self._numbers, self._steps, self._policy_step = itertools.count(), itertools.count(1), POLICY_STEPS[0]

    def prepare(self) -> None:
        """Store and convert the files, so that even the first fault hits trimmed groups."""
        for _ in range(FILE_COUNT):
            self._put(self._new_path())
        self.convert()

    def convert(self) -> None:
        """Apply the first code to the whole cluster, and wait until most of this workload's data is trimmed."""
        self._client.erasure.set("/", self._codes[0], after_s=0)
        for policy in self._client.erasure.list():
            if policy.path != "/":
                self._unset(policy.path)

        def is_trimmed() -> bool:
            return layout_of(self._client, DIRECTORY).trimmed_share > 0.5

        wait_until(is_trimmed, WAIT_S, f"the files in {DIRECTORY} are in trimmed groups", interval_s=THINK_S)
        self._survey()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        stop = threading.Event()

        def repeat() -> None:
            while not stop.wait(THINK_S):
                self._step(next(self._steps))

        with ThreadPoolExecutor(1) as pool:
            job = pool.submit(repeat)
            try:
                yield
            finally:
                stop.set()
            job.result()

    def read_all(self) -> None:
        for path in self._files:
            self.call("read", self._read, path)

    def diverge(self) -> None:
        """Break up groups without changing the model. The masters must then be restored to an earlier state."""
        self._change_policy()
        for path in self._rng.sample(sorted(self._files), FILE_COUNT // 2):
            self.call("delete", self._delete, path)

    def call(self, name: str, function: Callable[[str], object], path: str) -> None:
        begun_s, failure = time.monotonic(), None
        try:
            function(path)
        except (DfsError, AssertionError) as error:
            failure = error
        self.calls.append(Call(name, path, begun_s, time.monotonic(), failure))

    def _step(self, number: int) -> None:
        self.call("read", self._read, path := self._rng.choice(sorted(self._files)))
        if not number % REPLACE_EVERY:
            self.call("put", self._put, self._new_path())
        if len(self._files) > FILE_COUNT:
            del self._files[path]
            self.call("delete", self._delete, path)
        if not number % SURVEY_EVERY:
            self._survey()
        if number >= self._policy_step:
            self._policy_step = number + self._rng.randint(*POLICY_STEPS)
            self._change_policy()

    def _change_policy(self) -> None:
        path, code = self._rng.choice(self._paths), self._rng.choice(self._codes)
        if self._rng.random() < 0.3:
            self.call("unset", self._unset, path)
        else:
            self.call(f"set {code}", lambda path: self._set(path, code), path)

    def _set(self, path: str, code: str) -> None:
        self._client.erasure.set(path if self._client.exists(path) else "/", code, after_s=self._rng.choice((0, 0, 1)))

    def _unset(self, path: str) -> None:
        with contextlib.suppress(NotFound):
            self._client.erasure.unset(path)

    def _new_path(self) -> str:
        return f"{DIRECTORY}/{next(self._numbers)}"

    def _put(self, path: str) -> None:
        content = self._rng.randbytes(self._rng.randint(self._chunk_size * 3 // 2, self._chunk_size * 3))
        self._client.put(content, path, parents=True)
        self._files[path] = content

    def _delete(self, path: str) -> None:
        self._client.delete(path, skip_trash=True)

    def _read(self, path: str) -> None:
        assert self._client.read_file(path)[1] == self._files[path], "does not have the content that was written"

    def _survey(self) -> None:
        with contextlib.suppress(DfsError):
            self.trimmed |= {group.members for group in layout_of(self._client, "/").groups if group.is_trimmed}

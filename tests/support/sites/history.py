"""Generate changes to a directory on a mount from a seed.

| Entry | Changes in each round |
| --- | --- |
| calls | A sequence from the differential test of the mount: many system calls on a few names. |
| tree | Operations on random existing entries, which move and replace whole subtrees. Some of them fail. |
| large, sparse, new, same-size-and-mtime | Always the same kinds, so that every pull makes all types of requests. |
"""

import os
import shlex
from pathlib import PurePosixPath
from random import Random
from typing import Any

from tests.differential.mount_runner import Worker
from tests.differential.mount_steps import ALICE, BOB, MODES, STAFF, UNUSUAL_NAMES, XATTRS, Step, generate
from tests.support.sites.clusters import CHUNK_SIZE

NAMES = ("a", "b", "c", "d", "a b", "a.b", "-", *map(os.fsdecode, UNUSUAL_NAMES[:5]))
SIZES = (0, 1, 100, 4096, 5000, 70_000)
LARGE_SIZE = 5 * CHUNK_SIZE // 2
ENTRIES_MIN, ENTRIES_MAX = 20, 50  # in `tree`, at the start of a round
CALL_COUNT = 40  # in `calls`, in each round
UNEXPECTED_ERRORS = ("EIO", "ESTALE", "ENOTCONN", "ETIMEDOUT")


class History:
    """`worker` runs as root in the directory."""

    def __init__(self, worker: Worker, seed: str) -> None:
        self._worker, self._rng = worker, Random(seed)
        self._pick = self._rng.choice

    def call(self, name: str, *arguments: object) -> Any:
        """Make a call of `mount_worker` that must succeed."""
        result = self._worker.call(name, *arguments)
        assert not isinstance(result, str), (name, arguments, result)
        return result

    def write(self, path: str, offset: int, size: int, flags: str = "0") -> None:
        self.call("open", "fd0", path, f"O_WRONLY|O_CREAT|{flags}")
        assert self.call("pwrite", "fd0", offset, size, self._rng.getrandbits(32)) == size
        self.call("close", "fd0")

    def populate(self) -> None:
        for directory in ("calls", "tree", "tree/a", "tree/a/a", "tree/b", "tree/b/c"):
            self.call("mkdir", directory, "755")
        self.write("large", 0, LARGE_SIZE)
        self.write(os.fsdecode(UNUSUAL_NAMES[5]), 0, 1)

    def advance(self) -> None:
        """Make one round of changes, and close all files."""
        self._change_contents()
        while len(self._entries()) > ENTRIES_MAX:
            self._remove(self._pick(self._entries()))
        while len(entries := self._entries()) < ENTRIES_MIN:
            if set(entries) == {f"tree/{name}" for name in NAMES}:  # no path is free until one becomes a directory
                self._replace()
            self._add()
        operations = [self._add, self._add, self._rename, self._link, self._overwrite, self._set_attribute] * 2
        operations += [self._rename_directory, self._swap, self._invert, self._replace, self._set_attribute]
        for operation in self._rng.sample(operations, len(operations)):
            operation()
        self._remove(self._pick(self._entries()))
        self._run_differential_steps()

    def _change_contents(self) -> None:
        self.write("large", self._rng.randrange(LARGE_SIZE), self._pick([4096, 100_000]))
        self.write("new", 0, self._pick([70_000, CHUNK_SIZE + 1]), "O_TRUNC")
        self.write("same-size-and-mtime", 0, 5000)
        self.call("utimens", "same-size-and-mtime", 10**18)
        self.write("sparse", self._rng.randrange(CHUNK_SIZE, LARGE_SIZE), 200_000)
        self.call("open", "fd0", "sparse", "O_WRONLY")
        self.call("fallocate", "fd0", "KEEP_SIZE|PUNCH_HOLE", self._rng.randrange(LARGE_SIZE), 500_000)
        self.call("close", "fd0")

    def _run_differential_steps(self) -> None:
        self.call("start", "calls", "/nonexistent", 0, [STAFF])
        for step in generate(self._rng.getrandbits(32), ("sync",)).steps[:CALL_COUNT]:
            if step.name == "remote":
                self._attempt(*step.arguments)
            elif step.name not in ("snapshot", "restore", "exit"):
                self._attempt(step.name, *step.arguments)
        self._worker.run(Step(0, "exit"))  # also returns to the top directory

    def _attempt(self, name: str, *arguments: object) -> None:
        assert self._worker.call(name, *arguments) not in UNEXPECTED_ERRORS, (name, arguments)

    # --- paths in `tree` ------------------------------------------------------------------------------------

    def _entries(self) -> list[str]:
        return [path[2:] for path in self.call("inodes", ()) if path.startswith("./tree/")]

    def _directory(self) -> str:
        """Return a directory that is not empty; `tree` itself only if there is no other."""
        return self._pick(sorted({path.rpartition("/")[0] for path in self._entries()} - {"tree"}) or ["tree"])

    def _path(self) -> str:
        """Return a path that may exist."""
        return f"{'tree' if self._rng.random() < 0.3 else self._directory()}/{self._pick(NAMES)}"

    # --- operations on `tree` -------------------------------------------------------------------------------

    def _create(self, path: str) -> None:
        kind = self._pick(["file", "file", "file", "directory", "directory", "symlink", "special"])
        if kind == "file":
            self.write(path, 0, self._pick(SIZES))
        elif kind == "directory":
            self.call("mkdir", path, "755")
            for name in self._rng.sample(NAMES, self._rng.randrange(4)):
                self._create(f"{path}/{name}")
        elif kind == "symlink":
            self.call("symlink", self._pick(NAMES), path)  # never leaves the tree
        else:
            self._shell(f"mknod {shlex.quote(path)} {self._pick(['p', 'c 0 0', 'c 240 1', 'b 240 300'])}")

    def _remove(self, path: str) -> None:
        self._shell(f"rm -r {shlex.quote(path)}")

    def _shell(self, script: str) -> None:
        assert self.call("sh", script)[0] == 0, script

    def _add(self) -> None:
        if (path := self._path()) not in self._entries():
            self._create(path)

    def _replace(self) -> None:
        """Replace an entry, usually with one of another type."""
        self._remove(path := self._pick(self._entries()))
        self._create(path)

    def _rename(self) -> None:
        self._attempt("rename", self._pick(self._entries()), self._path())

    def _rename_directory(self) -> None:
        self._attempt("rename", self._directory(), self._path())

    def _swap(self) -> None:
        other = self._pick([self._directory(), self._pick(self._entries())])
        self._attempt("rename", self._directory(), other, "RENAME_EXCHANGE")

    def _invert(self) -> None:
        """Make a directory the parent of its former parent."""
        child = PurePosixPath(self._directory())
        if len(child.parts) > 2:
            self.call("rename", str(child), "moving")
            self.call("rename", str(child.parent), f"moving/{self._rng.getrandbits(32):x}")
            self.call("rename", "moving", str(child.parent))

    def _link(self) -> None:
        self._attempt("link", self._pick(self._entries()), self._path())

    def _overwrite(self) -> None:
        if files := [path for path in self.call("file_times") if path.startswith("./tree/")]:
            self.write(self._pick(files), self._pick(SIZES), self._pick(SIZES), self._pick(["0", "O_TRUNC"]))

    def _set_attribute(self) -> None:
        path = self._pick([".", *self._entries()])
        acl = f"u::7,u:{self._pick([ALICE, BOB])}:{self._rng.randrange(8)},g::5,m::7,o::0"
        calls = [
            ("chmod", path, self._pick(MODES)),
            ("lchown", path, self._pick([0, ALICE, BOB]), self._pick([0, STAFF])),
            ("utimens", path, self._rng.randrange(10**18)),
            ("set_acl", path, "access", acl),
            ("set_acl", self._directory(), "default", acl),
            ("setxattr", path, self._pick(XATTRS), self._pick([0, 20, 300]), "0"),
        ]
        if isinstance(names := self._worker.call("listxattr", path), list):
            calls += [("removexattr", path, name) for name in names]
        for call in self._rng.sample(calls, 2):
            self._attempt(*call)

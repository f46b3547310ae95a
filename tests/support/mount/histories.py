"""Generates histories of one small file on two mounts in process, and compares their results with a local file.

The histories have no locks and no concurrent calls.
"""

import os
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from random import Random
from typing import NamedTuple

from dfs import errors
from dfs.mount.fuse import protocol as k
from dfs.net import messages as m
from tests.support.mount.daemon import Server
from tests.support.mount.requests import setattr_

OLD_CONTENTS = (b"", b"o" * 7, b"o" * 20)
OFFSETS = (2, 5, 9, 14, 30)  # none is the end of an old content, where a write would count as an append
OWN_CALLS = (*["write"] * 3, *["empty", "ftruncate", "fsync"] * 2, "append", "truncate", "close", "chmod")
OTHER_CALLS = ("write", "append", "empty", "ftruncate")
FAULTS = ("quota", "lost requests", "lost replies", "restart")
MUTATIONS = m.CommitFile | m.WriteRange | m.Truncate | m.AppendExtents | m.SetAttributes
FAILURES = (errors.DfsError, OSError)


class Call(NamedTuple):
    """A system call. `number` is an offset or a size. The call "empty" is an `open` with `O_TRUNC`."""

    kind: str
    number: int = 0
    data: bytes = b""

    def applied_to(self, content: bytes) -> bytes:
        """Return what the call makes of a local file."""
        if self.kind == "append":
            return content + self.data
        head = content[: self.number].ljust(self.number, b"\0")
        if self.kind == "write":
            return head + self.data + content[self.number + len(self.data) :]
        return head if self.kind in ("ftruncate", "truncate", "empty") else content


class Program:
    """A process with its own mount, which keeps its descriptors of the file `f` open until the call "close"."""

    def __init__(self, cluster, directory):
        self.server = Server(cluster)
        self._node = k.node_of(self.server.ask(k.Lookup("f"), self.server.node(directory)))
        self._writers, self._appenders = [], []

    def run(self, call: Call) -> None:
        kind, number, data = call
        match kind:
            case "open":
                self._writers.append(self._open(os.O_RDWR))
            case "empty":
                self._writers.append(self._open(os.O_WRONLY | os.O_TRUNC))
            case "write":
                self.server.write(self._writer(), data, number)
            case "append":
                self._appenders = self._appenders or [self._open(os.O_WRONLY | os.O_APPEND)]
                self.server.write(self._appenders[0], data)
            case "ftruncate":
                self.server.ask(setattr_(k.SET_SIZE | k.SET_HANDLE, handle=self._writer(), size=number), self._node)
            case "truncate":
                self.server.ask(setattr_(k.SET_SIZE, size=number), self._node)
            case "chmod":
                self.server.ask(setattr_(k.SET_MODE, mode=0o600 + number), self._node)
            case "fsync":
                self.server.ask(k.Fsync(self._writer()))
            case "close":
                self._close()
            case _:
                raise ValueError(kind)

    @property
    def is_cancelled(self) -> bool:
        """Whether a quota has cancelled a rewrite, after which the program must open the file again."""
        return any(self.server.filesystem._files.find(handle).refusal for handle in self._writers)

    def _open(self, flags):
        self.server.filesystem._opening._require_size = lambda *_: None  # there is no kernel to retry the open
        return int.from_bytes(self.server.ask(k.Open(flags), self._node)[:8], "little")

    def _writer(self):
        if not self._writers:
            self.run(Call("open"))
        return self._writers[0]

    def _close(self):
        handles, self._writers, self._appenders = self._writers + self._appenders, [], []
        with ExitStack() as stack:  # a failed flush does not stop the other requests
            for handle in handles:
                stack.callback(self.server.ask, k.Release(handle))
                stack.callback(self.server.ask, k.Flush(handle))


class History:
    """One file and two programs. Faults affect the first program. The calls are printed for a failure report."""

    def __init__(self, cluster, client, seed):
        self.rng, self._letters = Random(seed), count(ord("A"))
        self._cluster, self._client = cluster, client
        old = self.rng.choice(OLD_CONTENTS)
        print(f"SEED={seed}, old content: {old}")
        client.make_directory("/history")
        client.put(old, "/history/f")
        self._first, self._second = Program(cluster, "history"), Program(cluster, "history")
        self._allowed = {old}  # several, because a failed call may have taken effect
        self._synced = {old}  # all that were allowed since the last successful fsync
        self._fault = ""

    def close(self) -> None:
        self._first.server.end()
        self._second.server.end()
        self._client.delete("/history", recursive=True, skip_trash=True)
        for server in self._cluster.chunk_servers:  # each replica holds a descriptor
            for handle in server.store.handles():
                server.store.delete(handle)

    def random_call(self, kinds, numbers=(0, 0, *OFFSETS)) -> Call:
        kind, data = self.rng.choice(kinds), bytes([next(self._letters)]) * self.rng.choice([1, 4, 12])
        return Call(kind, 0 if kind == "empty" else self.rng.choice(numbers), data)

    def run(self, call: Call) -> bool:
        """Make a call in the first program, and return whether it succeeded. It may fail only during a fault."""
        print("first:", call)
        after = set(map(call.applied_to, self._allowed))
        self._synced |= self._allowed
        try:
            self._first.run(call)
        except FAILURES as error:
            if not self._fault:
                raise
            print("  failed:", error)
            self._allowed |= after
            if self._first.is_cancelled:
                self._check_cancellation()
            return False
        self._allowed = after
        if call.kind == "fsync":
            self._synced = set()
        return True

    def _check_cancellation(self) -> None:
        """The file must have old content, and nothing that was synced may be lost."""
        assert self._fault == "quota"
        assert b"" in self._synced, "no program has emptied the file"
        with suppress(*FAILURES):
            self._first.run(Call("close"))
        self._allowed = self._synced - {b""}
        self.check()

    def run_elsewhere(self, call: Call) -> None:
        """Let the second program open the file, make a call and close the file."""
        print("second:", call)
        self._second.run(call)
        self._second.run(Call("close"))
        self._allowed = set(map(call.applied_to, self._allowed))

    def own_step(self) -> None:
        self.run(self.random_call(OWN_CALLS))

    def other_turn(self) -> None:
        """Let the second program change the file between a successful `fsync` and an `open` by the first."""
        call = self.random_call(OTHER_CALLS)
        if self._fault != "quota" and self.run(Call("fsync")):
            self.run_elsewhere(call)
            self._first.run(Call("open"))

    def run_with_fault(self, steps) -> None:
        """Take the steps in random order, with one fault during some of them, and then sync the file."""
        steps, start = self.rng.sample(steps, len(steps)), self.rng.randrange(len(steps))
        stop = self.rng.randint(start + 1, len(steps))
        with ExitStack() as fault:
            for index, step in enumerate(steps):
                if index == start:
                    fault.enter_context(self.fault(self.rng.choice(FAULTS)))
                elif index == stop:
                    fault.close()
                step()
        self.run(Call("fsync"))

    @contextmanager
    def fault(self, kind):
        print("fault:", kind)
        with ExitStack() as undo:
            if kind == "restart":
                self._first.server = self._first.server.successor()
            elif kind == "quota":
                status = self._client.stat("/history/f")
                self._client.quotas.set("/history", stored_size=status.replication * max(10, status.size))
                undo.callback(self._client.quotas.clear, "/history")
            else:
                tap = self._first.server.client.tap
                undo.callback(setattr, tap, "send", tap.send)
                tap.send = _timing_out(tap.send, is_applied=kind == "lost replies")
            self._fault = "" if kind == "restart" else kind  # a restart excuses no error
            yield
        self._fault = ""
        print("end of the fault")

    def check(self) -> None:
        """Assert that the cluster has a content that a local file could have."""
        found = bytes(self._client.read_file("/history/f")[1])
        assert found in self._allowed, f"the file has {found}, expected one of {sorted(self._allowed)}"
        self._allowed = {found}


def _timing_out(send, *, is_applied):
    def timed_out(message, deadline):
        if not isinstance(message, MUTATIONS):
            return send(message, deadline)
        if is_applied:
            send(message, deadline)
        raise errors.DeadlineExceeded("no reply", may_have_happened="yes")

    return timed_out

"""Measure the CPU time of commands and lookups on one fragmented file, in a state machine without a cluster.

Run `python -m bench scale extents [EXTENTS...]`. Each extent is 4 KiB in a chunk of its own, as after random
overwrites.

Results:

    Extents     Write 4 KiB   Find 32 extents   Copy     Concatenate   Set replication   Truncate
    1,000       0.15 ms       0.05 ms           0.2 ms   0.3 ms        1 ms              3 ms
    100,000     0.12 ms       0.05 ms           0.2 ms   0.3 ms        3 ms              5 ms
    1,000,000   0.13 ms       0.05 ms           0.2 ms   0.3 ms        4 ms              5 ms
"""

import itertools
import random
import sys
import time
from collections.abc import Callable
from typing import Any

from bench.harness.machine import noise_checked
from dfs.master.files.retained_extents import RetainedExtents
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import PutServer, RaiseLevel
from dfs.net import messages as m
from dfs.net.parts import CallId, NewChunk, NewExtent
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ServerId, SessionId, new_chunk_handle
from dfs.runtime.clock import SYSTEM_CLOCK

BLOCK = 4096
BATCH = 1000  # extents per append, and samples per figure
NOW_MS = 1_700_000_000_000
SERVER = ServerId(b"c" * 16)


def content(count: int) -> tuple[tuple[NewChunk, ...], tuple[NewExtent, ...]]:
    chunks = tuple(NewChunk(new_chunk_handle(NOW_MS), BLOCK, 0, (SERVER,)) for _ in range(count))
    return chunks, tuple(NewExtent(number, 0, BLOCK) for number in range(count))


def cpu_ms(work: Callable[[], object], count: int = 1) -> float:
    """Return the mean CPU time of `count` calls."""
    start = time.process_time()
    for _ in range(count):
        work()
    return (time.process_time() - start) * 1000 / count


def measure(count: int) -> dict[str, float]:
    state, sequence, rng = MasterState(replication=1), itertools.count(1), random.Random(1)
    state.apply(NOW_MS, PutServer(SERVER, "c", "h:1", ""))
    state.apply(NOW_MS, RaiseLevel(LEVEL))

    def do(kind: Callable[..., m.Message], *arguments: Any) -> None:
        number = next(sequence)
        reply = state.apply(NOW_MS, kind(CallId(SessionId(b"s" * 16), number, number), *arguments))
        assert not isinstance(reply, m.ErrorReply), reply

    for start in range(0, count, BATCH):
        do(m.AppendExtents, "/f", *content(min(BATCH, count - start)), True)
    retained = RetainedExtents(state, SYSTEM_CLOCK)
    return {
        "write": cpu_ms(lambda: do(m.WriteRange, "/f", rng.randrange(count) * BLOCK, *content(1)), BATCH),
        "locate": cpu_ms(lambda: retained.find(m.Locate("/f", offset=rng.randrange(count) * BLOCK, count=32)), BATCH),
        "copy": cpu_ms(lambda: do(m.Copy, "/f", "/copy")),
        "concat": cpu_ms(lambda: do(m.Concat, "/f", ("/copy",))),
        "setrep": cpu_ms(lambda: do(m.SetReplication, "/f", 2)),
        "truncate": cpu_ms(lambda: do(m.Truncate, "/f", BLOCK)),
    }


if __name__ == "__main__":
    with noise_checked("extents"):
        for extent_count in map(int, sys.argv[1:] or ("1000", "100000", "1000000")):
            figures = ", ".join(f"{name} {ms:.2f} ms" for name, ms in measure(extent_count).items())
            print(f"{extent_count:,} extents: {figures}")

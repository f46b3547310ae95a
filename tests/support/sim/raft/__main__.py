"""Run the Raft simulation: `python -m tests.support.sim.raft --seed 17` or `--count 2000 [--first 0]`.

`--members` selects the seeds with membership changes.
`--mutation NAME` (or `all`) disables a safety mechanism and runs seeds until one detects it.
"""

import argparse
import contextlib
import functools
import os
import sys
import time
from concurrent.futures import ProcessPoolExecutor

from tests.support.sim.raft.mutations import MUTATIONS, run_mutated
from tests.support.sim.raft.plan import MEMBERS_FIRST
from tests.support.sim.raft.simulation import Outcome, run

SEEDS_PER_TASK = 8  # seeds passed to a worker process at a time


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="tests.support.sim.raft", description="simulate masters under faults")
    parser.add_argument("--seed", type=int, help="trace one seed, and run it again to check that it is reproducible")
    parser.add_argument("--count", type=int, default=100, help="number of seeds to run")
    parser.add_argument("--first", type=int, default=0, help="first seed")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="number of worker processes")
    parser.add_argument("--mutation", choices=[*MUTATIONS, "all"], help="safety mechanism to disable (or each in turn)")
    parser.add_argument("--members", action="store_true", help=f"add {MEMBERS_FIRST} to --first: change the membership")
    options = parser.parse_args(arguments)
    if options.seed is not None:
        return replay(options.seed, options.mutation)
    first = options.first + (MEMBERS_FIRST if options.members else 0)
    seeds, jobs = range(first, first + options.count), max(1, options.jobs)
    if options.mutation is None:
        return run_many(seeds, jobs)
    names = list(MUTATIONS) if options.mutation == "all" else [options.mutation]
    return max([detect(name, seeds, jobs) for name in names])


def replay(seed: int, mutation: str | None) -> int:
    with MUTATIONS[mutation].installed() if mutation is not None else contextlib.nullcontext():
        return _replay(seed)


def _replay(seed: int) -> int:
    outcome = run(seed, trace_line=_print)
    _print(_summary(outcome))
    again = run(seed)
    if again.digest != outcome.digest:
        _print(f"NOT REPRODUCIBLE: the second run of the seed has the digest {again.digest}")
        return 2
    return 0 if outcome.failure is None else 1


def run_many(seeds: range, jobs: int) -> int:
    begun_s = time.monotonic()
    failed: list[int] = []
    calls = 0
    with ProcessPoolExecutor(jobs) as pool:
        for outcome in pool.map(run, seeds, chunksize=SEEDS_PER_TASK) if jobs > 1 else map(run, seeds):
            calls += outcome.done
            if outcome.failure is not None:
                failed.append(outcome.seed)
                _print(_summary(outcome))
    seconds = time.monotonic() - begun_s
    _print(f"{len(seeds)} seeds, {calls} calls, {seconds:.1f} s ({seconds / max(1, len(seeds)):.3f} s each)")
    if failed:
        _print(f"{len(failed)} failed; replay one with: make sim-raft SEED={failed[0]}")
    return 1 if failed else 0


def detect(mutation: str, seeds: range, jobs: int) -> int:
    """Search for the first seed that detects a mutation; return 0 if there is one."""
    _print(f"{mutation}: without {MUTATIONS[mutation].disables}")
    begun_s = time.monotonic()
    attempt = functools.partial(run_mutated, mutation)
    with ProcessPoolExecutor(jobs) as pool:
        for first in range(seeds.start, seeds.stop, jobs * SEEDS_PER_TASK):  # small batches, to stop early
            some = range(first, min(seeds.stop, first + jobs * SEEDS_PER_TASK))
            for outcome in pool.map(attempt, some, chunksize=max(1, SEEDS_PER_TASK // 2)):
                if outcome.failure is not None:
                    _print(f"  detected after {outcome.seed - seeds.start + 1} seeds, {_summary(outcome)}")
                    return 0
    _print(f"  NOT DETECTED by {len(seeds)} seeds in {time.monotonic() - begun_s:.0f} s")
    return 1


def _summary(outcome: Outcome) -> str:
    return (
        f"seed {outcome.seed}: {outcome.failure or 'all invariants held'}\n  {outcome.done} calls, "
        f"{outcome.unknown} with unknown outcome, {outcome.steps} steps in {outcome.virtual_s:.1f} virtual s, "
        f"digest {outcome.digest}, faults {outcome.faults}"
    )


def _print(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())

"""Run generated histories of the cluster: `--seed 17` traces one, and `--first 0 --count 1000` runs many."""

import argparse
import logging
import multiprocessing
import os
import sys
import time
import traceback
from collections import Counter
from functools import partial
from typing import NamedTuple

from tests.support.sim.cluster.history import VERSIONED_FIRST, History
from tests.support.sim.cluster.regressions import REGRESSIONS, VERSION_FAULTS

COMMANDS = {  # the actions of the leader that the summary counts besides the events
    "FormGroups": "groups formed or dropped",
    "RelocateExtents": "compaction",
    "TrimReplicas": "replicas trimmed",
    "CommitTail": "tail sealed",
    "ReopenTail": "lost tail saved",
    "FinishBackup": "backup finished",
    "RecordRollback": "rollback detected",
    "ForgetServer": "server removed",
}


class Outcome(NamedTuple):
    seed: int
    failure: str
    events: Counter[str]
    cpu_s: float
    digest: str


def run_seed(seed: int, *, is_traced: bool = False) -> Outcome:
    history, began_s, failure = History(seed), time.process_time(), ""
    history.cluster.is_traced = is_traced
    try:
        history.run()
    except Exception as error:  # noqa: BLE001 - reported with the seed
        failure = str(error) if isinstance(error, AssertionError) and str(error) else traceback.format_exc(limit=-4)
    events = history.cluster.events + Counter({text: history.cluster.commands[name] for name, text in COMMANDS.items()})
    return Outcome(seed, failure, events, time.process_time() - began_s, history.cluster.digest())


def find(name: str, seeds: range) -> str:
    """Put a fault back, and describe the first history that detects it."""
    if name in VERSION_FAULTS and seeds.start < VERSIONED_FIRST:
        seeds = range(VERSIONED_FIRST + seeds.start, VERSIONED_FIRST + seeds.stop)
    for seed in seeds:
        with REGRESSIONS[name].installed():
            failure = run_seed(seed).failure
        if failure and not run_seed(seed).failure:
            return f"{name}: seed {seed}, {failure[:200]}"
    return f"{name}: NOT FOUND"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.sim.cluster", description=__doc__)
    parser.add_argument("--seed", type=int, help="replay this history, and print its events")
    parser.add_argument(
        "--first", type=int, default=0, help=f"the first seed; from {VERSIONED_FIRST} on, with file versions"
    )
    parser.add_argument("--count", type=int, default=200, help="the number of histories")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="the number of processes")
    parser.add_argument(
        "--regressions",
        nargs="?",
        const="",
        metavar="TEXT",
        help="install each known fault, or those with TEXT",
    )
    given = parser.parse_args()
    logging.disable(logging.CRITICAL)
    if given.seed is not None:
        outcome = run_seed(given.seed, is_traced=True)
        print(f"seed {given.seed}: {outcome.failure or 'passed'} (digest {outcome.digest[:16]})")
        return bool(outcome.failure)
    seeds, processes = range(given.first, given.first + given.count), multiprocessing.get_context("fork")
    if given.regressions is not None:
        with processes.Pool(given.jobs) as pool:
            results = []
            for result in pool.imap_unordered(
                partial(find, seeds=seeds), [it for it in REGRESSIONS if given.regressions in it]
            ):
                print(result, flush=True)
                results.append(result)
        return any(result.endswith("NOT FOUND") for result in results)
    totals, histories, failed, cpu_s = Counter[str](), Counter[str](), 0, 0.0
    with processes.Pool(given.jobs, maxtasksperchild=200) as pool:
        for outcome in pool.imap_unordered(run_seed, seeds):
            totals, cpu_s, failed = totals + outcome.events, cpu_s + outcome.cpu_s, failed + bool(outcome.failure)
            histories.update(outcome.events.keys())
            if outcome.failure:
                print(f"seed {outcome.seed}: {outcome.failure}", flush=True)
    print("| Event | Occurrences | Histories |\n| --- | ---: | ---: |")
    for event, count in sorted(totals.items()):
        print(f"| {event} | {count:,} | {histories[event]:,} |")
    extent, rate = f"seeds {seeds[0]} to {seeds[-1]}", 60 * given.count / cpu_s
    print(f"\n{failed} of {given.count:,} histories failed ({extent}; {rate:.0f} histories per CPU-minute).")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())

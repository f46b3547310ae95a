"""Run the swarm test: `python -m tests.support.swarm [--seed N] [--minutes M] [--jobs J] [--feature NAME]`."""

import argparse
import itertools
import secrets
import signal
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.chaos import mounts
from tests.support.swarm import seeds
from tests.support.swarm.configuration import FEATURES, S3_FEATURES, VERSIONING, draw
from tests.support.swarm.report import Result

KEPT = Path("build")  # receives the operations and logs of failed runs
SEED_MAX = 1_000_000_000


def main() -> int:
    """Run consecutive seeds until the time is up. Return 1 if any of them has a failure that is not known."""
    parser = argparse.ArgumentParser(prog="python -m tests.support.swarm", description=__doc__)
    parser.add_argument(
        "--seed", type=int, default=secrets.randbelow(SEED_MAX), help="the first seed (default: random)"
    )
    parser.add_argument("--minutes", type=float, default=0.0, help="keep starting further seeds for this long")
    parser.add_argument("--jobs", type=int, default=1, help="how many seeds run at the same time")
    parser.add_argument(
        "--feature", choices=(*FEATURES, *S3_FEATURES, VERSIONING), help="skip the seeds without this feature"
    )
    parser.add_argument("--versioning", action="store_true", help="add this feature to every seed")
    given = parser.parse_args()
    if not (can_mount := mounts.is_permitted()):
        print(f"skipping the mounts, which require {mounts.REQUIREMENTS}")
    numbers, end_s, stop = itertools.count(given.seed), time.monotonic() + 60 * given.minutes, threading.Event()
    results: dict[int, Result] = {}

    def work() -> None:
        while not stop.is_set():
            seed, begun_s = next(numbers), time.monotonic()
            configuration = draw(seed, can_mount=can_mount, forces_versioning=given.versioning)
            keep = KEPT / f"swarm-{seed}"
            if given.feature and given.feature not in configuration.features:
                continue
            result = results[seed] = seeds.run(configuration, keep)
            totals = {"operations": sum(result.done.values()), "faults": result.faults, **result.write_back}
            totals["pulls"] = result.done.get("mirror pull", 0)
            totals["versions read"] = sum(count for kind, count in result.done.items() if "read version" in kind)
            totals["trimmed groups"] = result.trimmed_groups
            totals["s"] = round(time.monotonic() - begun_s)
            counts = ", ".join(f"{count} {name}" for name, count in totals.items())
            text = seeds.describe_failure(configuration, result, keep) if result.failures else f"seed {seed} passed"
            print(f"{text} ({counts})\n", *(f"  known: {name}\n" for name in result.known), sep="", end="", flush=True)
            if time.monotonic() >= end_s:
                return

    for number in (signal.SIGINT, signal.SIGTERM):  # the current seeds still clean up after themselves
        signal.signal(number, lambda *_: stop.set())
    with ThreadPoolExecutor(given.jobs) as pool:
        for job in [pool.submit(work) for _ in range(given.jobs)]:
            job.result()
    for name, count in Counter(name for result in results.values() for name in result.known).most_common():
        print(f"known failure in {count} of the seeds: {name}")
    failed = sorted(seed for seed, result in results.items() if result.failures)
    print(f"{len(results) - len(failed)} of {len(results)} seeds passed" + (f"; failed: {failed}" if failed else ""))
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())

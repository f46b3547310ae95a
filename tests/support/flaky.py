"""`make flaky`: repeats test modules while it pauses their daemons at random, as a busy machine does.

Run it for a new test that starts daemons. By default, it repeats the changed modules three times, without the tests
that CI leaves out. The seed determines the sequence of pauses, but not what a test is doing at that moment.

Fix a failure in the test or in the product. If a test cannot pass with pauses, for example because it measures a delay,
mark it with `@pytest.mark.no_pauses(reason="...")`.
"""

import argparse
import json
import os
import random
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Final

from dfs.runtime.clock import Deadline
from tests.support.pauses import adopt_orphans, own_daemons, start_pause

ROOT: Final = Path(__file__).parents[2]
PAUSE_S: Final = (0.8, 1.2)  # less than the timeouts in tests/support/timeouts.py
GAP_S: Final = (0.5, 1.5)  # between two pauses
REAP_S: Final = 0.02  # tests wait for the PID of a stopped daemon to disappear


def changed_modules(base: str) -> list[str]:
    """Return the test modules that are new or changed since this branch left `base`, committed or not."""
    commands = (
        ["diff", "--name-only", "--diff-filter=d", "--merge-base", base],
        ["ls-files", "-o", "--exclude-standard"],
    )
    listed = (subprocess.check_output(["git", *words], cwd=ROOT, text=True).splitlines() for words in commands)
    return sorted(path for paths in listed for path in paths if Path(path).match("test_*.py"))


def reap(pytest_pid: int, wait_s: float) -> int | None:
    """Reap all children that exit within `wait_s`. If pytest is one of them, return its exit code."""
    deadline = Deadline.after(wait_s)
    while not deadline.has_passed:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == pytest_pid:
            return os.waitstatus_to_exitcode(status)
        if not pid:
            time.sleep(REAP_S)
    return None


def run_once(arguments: list[str], jobs: int, rng: random.Random, paused: Counter[str]) -> list[str]:
    """Run pytest with one daemon paused at a time, count the pauses in `paused`, and return the failed tests."""
    with tempfile.TemporaryDirectory(prefix="dfs-flaky-") as cache:
        command = [
            sys.executable,
            "-m",
            "pytest",
            "-q",
            "-n",
            str(jobs),
            "--dist",
            "loadscope",
            "--no-loadscope-reorder",
        ]
        has_tier = any(argument.startswith("--tier") for argument in arguments)
        command += [
            "-o",
            f"cache_dir={cache}",
            "-m",
            "not no_pauses" + ("" if has_tier else " and not full"),
            *arguments,
        ]
        pid, pause_s = os.posix_spawn(command[0], command, os.environ), 0.0
        while (code := reap(pid, pause_s + rng.uniform(*GAP_S))) is None:
            pause_s = 0.0
            if daemons := own_daemons():
                chosen, pause_s = rng.choice(list(daemons)), rng.uniform(*PAUSE_S)
                start_pause(chosen, pause_s)
                paused[daemons[chosen]] += 1
        listed = Path(cache, "v", "cache", "lastfailed")
        failed = list(json.loads(listed.read_text())) if listed.exists() else []
    return failed or ([f"pytest exited with {code}"] if code else [])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--base", default="main", help="without arguments, run the modules changed since this commit")
    parser.add_argument("--count", type=int, default=3, help="how often to run the tests")
    parser.add_argument("--jobs", type=int, default=4, help="pytest workers")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**6), help="of the times and targets of pauses")
    parser.add_argument("arguments", nargs="*", help="for pytest")
    options = parser.parse_args()
    arguments = options.arguments or changed_modules(options.base)
    if not arguments:
        parser.error(f"no test module has changed since {options.base}; pass another BASE, or the tests as ARGS")
    adopt_orphans()
    rng, paused, failed = random.Random(options.seed), Counter[str](), Counter[str]()
    for number in range(1, options.count + 1):
        print(f"seed {options.seed}, run {number} of {options.count}", flush=True)
        try:
            failed.update(run_once(arguments, options.jobs, rng, paused))
        finally:
            for daemon in own_daemons():  # those of an interrupted test
                daemon.send(signal.SIGTERM)
    lines = [f"failed in {count} of {options.count} runs: {test}" for test, count in sorted(failed.items())]
    lines += [f"paused {count} times: {name}" for name, count in sorted(paused.items())]
    print(*lines, f"seed {options.seed}: {'FAILED' if failed else 'clean'}", sep="\n")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())

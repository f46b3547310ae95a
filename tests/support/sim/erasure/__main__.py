"""`python -m tests.support.sim.erasure SEED` traces one history; with `FIRST END`, it runs a range of seeds."""

from __future__ import annotations

import logging
import sys

from tests.support.sim.erasure.history import History

COUNTED = ("FormGroups", "TrimReplicas", "MoveHomes", "ExpandMembers", "RelocateExtents")


def main(first: int, end: int | None = None) -> int:
    logging.disable(logging.ERROR)
    failed, seeds = 0, range(first, end or first + 1)
    for seed in seeds:
        history = History(seed)
        history.cluster.is_traced = end is None
        try:
            commands = history.run().commands
            print(f"seed {seed} passed:", *(f"{name}={commands[name]}" for name in COUNTED), flush=True)
        except AssertionError as error:
            failed += 1
            print(f"seed {seed}: {error}", flush=True)
    print(f"{failed} of {len(seeds)} seeds failed")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))

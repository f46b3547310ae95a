"""Check that the master's cost per item is independent of the number of files, at 10,000 and 1,000,000 files.

Run `python -m bench scale linear [FILES ...]`. The target is a ratio of at most 2.

A real master service runs in this process on an in-memory log. Each file has one chunk, on 3 of 12 fake chunk servers.
Costs are CPU time of the whole process, including the fake servers. `put -r` adds 10,000 packed files, 1,000 per call.
`repair` runs from the loss of one server until every chunk is fully replicated again.
"""

import asyncio
import gc
import sys
import time

from rich.console import Console
from rich.table import Table

from bench.harness.machine import noise_checked
from dfs.runtime.log import configure
from tests.support.in_process.master_workloads import WORKS, Filled

COUNTS = (10_000, 1_000_000)
RATIO_MAX = 2.0


async def measure(count: int) -> dict[str, float]:
    """Return each workload's cost in microseconds per item, with `count` files."""
    filled = await Filled.fill(count)
    for name, work in WORKS.items():
        gc.collect()
        began_s = time.process_time()
        items = await work(filled)
        filled.spent[name] = 1e6 * (time.process_time() - began_s) / items
        print(f"{count:10,} files  {name:32} {items:10,} items {filled.spent[name]:10.2f} us each", file=sys.stderr)
    return filled.spent


def main() -> None:
    counts = sorted({int(argument.replace(",", "")) for argument in sys.argv[1:]}) or list(COUNTS)
    configure("bench", "linear", "error", None)
    found = {count: asyncio.run(measure(count)) for count in counts}
    table = Table("microseconds per item", *[f"{count:,} files" for count in counts], "ratio", "aim")
    for name in WORKS:
        costs = [found[count][name] for count in counts]
        ratio = costs[-1] / costs[0]
        verdict = "met" if ratio <= RATIO_MAX else "MISSED"
        table.add_row(name, *[f"{cost:.2f}" for cost in costs], f"{ratio:.2f}x", f"<= {RATIO_MAX:g}x {verdict}")
    Console(width=120).print(table)


if __name__ == "__main__":
    with noise_checked("linear"):
        main()

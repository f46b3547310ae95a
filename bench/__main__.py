"""`python -m bench`: benchmark dfs against local baselines, another file system or another checkout.

Benchmark machines are shared and noisy, so each workload runs next to its baseline, and the results are ratios.
`make bench PAIR=../other` shows what a change gains. A page says so if its run has failed the noise check.
`make performance`, `python -m bench mounts --page` and `python -m bench s3 --page` each generate a part of
docs/reference/performance.md; the part below the last marker is written by hand.

A new benchmark is a `Measure` in a group, and bench/tests/test_benchmarks.py runs each at a tiny size. The cost per
item must not grow with the number of items: tests/unit/master/test_linear_cost.py counts calls, and `python -m bench
scale linear` times a million files.
"""

import argparse
import sys
from dataclasses import replace
from pathlib import Path
from typing import Final

import msgspec
from rich.console import Console

from bench import mounts, pair, s3, scale
from bench.demo import Failure
from bench.groups import GROUPS, Plan, measure
from bench.harness.network import Network, network_namespaces
from bench.harness.rounds import FULL, PAGE, QUICK, TINY
from bench.harness.signals import exit_on_signals
from bench.report import page, table
from bench.scale.state_scale import memory_per_file
from dfs.errors import DfsError

PRESETS: Final = {"full": FULL, "page": PAGE, "quick": QUICK, "tiny": TINY}
PAIR_ROUNDS_MIN: Final = 3  # for a meaningful median
PLAIN_WIDTH: Final = 190  # table width when stdout is not a terminal


def chosen_groups(text: str) -> list[str]:
    """Parse a comma-separated list of groups and return them in the order in which they run."""
    names = [name.strip() for name in text.split(",") if name.strip()]
    if unknown := sorted(set(names) - set(GROUPS)):
        raise argparse.ArgumentTypeError(f"unknown group: {', '.join(unknown)}; choose from {', '.join(GROUPS)}")
    return [name for name in GROUPS if name in names]


def parsed() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench",
        description="Benchmark dfs against local baselines such as cp and a raw socket. When run as root, it measures "
        "remote clients (in a separate network namespace) as well as clients on the servers' host.",
        epilog="`python -m bench scale --help` lists the benchmarks of single components at scale, "
        "`python -m bench mounts --help` describes the comparison with other file systems, and "
        "`python -m bench s3 --help` the S3 benchmark.",
    )
    parser.add_argument("--preset", choices=PRESETS, help="workload sizes (default: full, or page with --page)")
    parser.add_argument("--rounds", type=int, help="number of measured rounds, excluding the warm-up")
    parser.add_argument("--only", type=chosen_groups, metavar="GROUPS", help=f"any of: {', '.join(GROUPS)}")
    parser.add_argument(
        "--json", type=Path, metavar="FILE", default=Path("build/bench.json"), help="where to save the results"
    )
    parser.add_argument(
        "--against",
        type=Path,
        metavar="DIR",
        help="run the same workloads in DIR, a mount of another file system (the peer). Its idle servers use CPU time "
        "during the whole run",
    )
    parser.add_argument(
        "--page", type=Path, metavar="FILE", help="run only the workloads of the performance page and write it to FILE"
    )
    parser.add_argument("--pair", type=Path, metavar="CHECKOUT", help="alternate with another checkout of dfs")
    given = parser.parse_args()
    if given.pair is not None and (given.against is not None or given.page is not None):
        parser.error("--pair cannot be combined with --against or --page")
    if given.page is not None and (given.only is not None or given.against is not None):
        parser.error("--page cannot be combined with --only or --against")
    if given.pair is not None and not (given.pair / "dfs" / "__init__.py").is_file():
        parser.error(f"{given.pair} is not a checkout of dfs")
    if given.rounds is not None and given.rounds < 1:
        parser.error("--rounds must be at least 1")
    if given.against is not None and not given.against.is_dir():
        parser.error(f"{given.against} is not a directory")
    return given


def planned(given: argparse.Namespace, network: Network) -> Plan:
    preset = given.preset or ("full" if given.page is None else "page")
    sizes = PRESETS[preset]
    if given.pair is not None:
        sizes = replace(sizes, rounds=max(PAIR_ROUNDS_MIN, sizes.rounds))
    if given.rounds is not None:
        sizes = replace(sizes, rounds=given.rounds)
    against = "" if given.against is None else str(given.against.resolve())
    if given.page is not None:
        return Plan(preset, sizes, page.GROUPS, network, against, page.required_keys(sizes, network))
    return Plan(preset, sizes, tuple(GROUPS if given.only is None else given.only), network, against)


def run(given: argparse.Namespace, console: Console) -> None:
    with network_namespaces() as network:
        plan = planned(given, network)
        if given.pair is not None:
            this, other = pair.measure_pair(plan, given.pair)
            this.save(given.json)
            other.save(given.json.with_stem(f"{given.json.stem}-other"))
            pair.show(this, other, console)
            return
        report = measure(plan)
        report.save(given.json)
    if given.page is not None:
        report = msgspec.structs.replace(report, memory_per_file=memory_per_file(plan.sizes.master_files))
        report.save(given.json)
    table.show(report, console)
    if given.page is not None:
        page.write(report, given.page)


def main() -> None:
    if sys.argv[1:2] == ["scale"]:
        scale.run(sys.argv[2:])
    if sys.argv[1:2] == ["s3"]:
        s3.main(sys.argv[2:])
        return
    if sys.argv[1:2] == ["mounts"]:
        mounts.main(sys.argv[2:])
        return
    given = parsed()
    exit_on_signals()
    console = Console()
    try:
        run(given, console if console.is_terminal else Console(width=PLAIN_WIDTH))
    except (Failure, DfsError, OSError, ValueError) as error:
        sys.exit(f"FAILED: {error}")
    print(f"results saved to {given.json}")


if __name__ == "__main__":
    main()

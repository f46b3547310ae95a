"""Benchmarks of how one component scales. Each is a program with its own arguments: `python -m bench scale NAME`.

The docstrings hold the figures that only developers need. Unless one names another machine, they were measured on
2 CPUs (AMD EPYC), 24 GiB, Linux 7.3, ext4 and Python 3.11.2: a virtual machine on a shared host, whose CPU speed varies
by a factor of two. Many runs on it fail the noise check of bench.harness.machine.
"""

import argparse
import os
import sys
from collections.abc import Sequence
from typing import Final, NoReturn

BENCHMARKS: Final = {
    "aging": "space and speed of a cluster after a long mixed workload",
    "checkpoint_load": "the CPU time to load a checkpoint, against another checkout",
    "chunk_server_scale": "a chunk server's start-up time and memory with many replicas",
    "commands": "the time of short commands, beside mc and rclone",
    "erasure": "space, master memory and read speed with erasure coding",
    "extents": "CPU time of commands on a file with many extents",
    "full_quota": "the speed of one user of a mount while another copies into a full quota",
    "grants": "the speed of a key with 100 grants, and of `dfs du --by-owner`",
    "resume": "the speed of resumable uploads, through the library and in a browser",
    "growth": "the CPU time of every command and interface with N and 10 N files",
    "hard_disks": "a chunk server's cold start and large puts on emulated hard disks",
    "home_link": "`dfs sync` over slow links, directly and through `ssh -D`",
    "idle_mounts": "the speed of one writer with and without many idle mounts",
    "linear": "a master's CPU time per item with few and with many files",
    "many_files": "storing millions of small files in a real cluster, and restarting it",
    "many_servers": "the leader's CPU time with many chunk servers",
    "mirror": "`dfs snapshot pull` and rsync between two clusters",
    "network": "reads, writes, record appends and repair on links of limited speed, as in the GFS paper",
    "raft": "throughput, latency and failover of the Raft log",
    "serve": "the start-up time and idle memory of `dfs serve`",
    "slow_downloads": "the latency and memory of a gateway with a thousand slow downloads",
    "state_scale": "a master's memory, checkpoints and restart with a million files",
    "versions": "the speed and master memory of a versioned bucket",
    "watch": "the memory, CPU time and event delay of `dfs watch` on a large tree",
    "worst_requests": "the leader's longest pause and elections under the most expensive requests",
}


def run(arguments: Sequence[str]) -> NoReturn:
    """Replace this process by a benchmark, so that the modules loaded so far do not count in its memory use."""
    parser = argparse.ArgumentParser(
        prog="python -m bench scale",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog="benchmarks:\n" + "\n".join(f"  {name:20}{summary}" for name, summary in BENCHMARKS.items()),
    )
    parser.add_argument("name", choices=BENCHMARKS, metavar="NAME", help="the benchmark to run")
    parser.add_argument("arguments", nargs=argparse.REMAINDER, help="its own arguments")
    given = parser.parse_args(arguments)
    os.execv(sys.executable, [sys.executable, "-m", f"{__name__}.{given.name}", *given.arguments])  # noqa: S606

"""Benchmark the Raft log with three processes on loopback and an fdatasync before every acknowledgement.

The report shows command throughput and latency by concurrency, linearizable reads per second, the disk's fdatasync
rate, the same load on stock pysyncobj (which never fsyncs), the ratios to both, and the failover time from a SIGKILL of
the leader to the next acknowledged command.

    python -m bench scale raft [--parts load,reads,idle,stock,kills] [--seconds 3] [--kills 20] [--directory /tmp]
"""

import argparse
import json
import os
import queue
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

from bench.harness.machine import noise_checked

HARDENED = Path(__file__).with_name("raft_process.py")
STOCK = Path(__file__).with_name("raft_stock_process.py")
ROOT = HARDENED.resolve().parents[2]  # the checkout, whose `dfs` package the nodes import
PARTS = ("load", "reads", "idle", "stock", "kills")
OUTSTANDING = (1, 16, 128, 1000)
COMMAND_SIZE = 200  # bytes


class Master:
    """A Raft node in a child process, and the queue of its replies."""

    def __init__(self, name: str, peers: str, directory: Path, timeouts: str, program: Path = HARDENED) -> None:
        self.name = name
        self.answers: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        self.child = subprocess.Popen(
            [sys.executable, str(program), name, peers, str(directory / name), timeouts],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
        )
        threading.Thread(target=self._read, daemon=True).start()
        self.ask("", "started")

    def _read(self) -> None:
        assert self.child.stdout is not None
        for line in self.child.stdout:
            self.answers.put(json.loads(line))

    def ask(self, line: str, key: str) -> dict[str, Any]:
        """Send a line and return the next reply that contains `key`."""
        assert self.child.stdin is not None
        if line:
            self.child.stdin.write(line + "\n")
            self.child.stdin.flush()
        while key not in (answer := self.answers.get(timeout=60)):
            pass
        return answer

    def end(self) -> None:
        self.child.kill()
        self.child.wait()

    def cpu_s(self) -> float:
        fields = Path(f"/proc/{self.child.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def leader_of(masters: dict[str, Master]) -> Master:
    while True:
        for master in masters.values():
            if master.ask("status", "role")["leader"]:
                return master
        time.sleep(0.002)


def measure_disk(directory: Path, seconds: float) -> float:
    """Return the number of fdatasync calls per second for 4 KiB overwrites."""
    with (directory / "probe").open("wb") as file:
        file.write(bytes(1 << 20))
        file.flush()
        os.fsync(file.fileno())
        count, end = 0, time.monotonic() + seconds
        while time.monotonic() < end:
            os.pwrite(file.fileno(), os.urandom(4096), count % 256 * 4096)
            os.fdatasync(file.fileno())
            count += 1
    return count / seconds


def measure_load(leader: Master, seconds: float) -> dict[int, float]:
    rates: dict[int, float] = {}
    for outstanding in OUTSTANDING:
        found = leader.ask(f"load {outstanding} {seconds} {COMMAND_SIZE}", "rate")
        rates[outstanding] = found["rate"]
        print(f"  {outstanding:4} outstanding: {describe(found)}", flush=True)
    return rates


def describe(found: dict[str, Any]) -> str:
    errors = f", errors: {found['errors']}" if found["errors"] else ""
    return f"{found['rate']:7,}/s, p50 {found['p50_ms']} ms, p99 {found['p99_ms']} ms{errors}"


def measure_idle(masters: dict[str, Master]) -> None:
    before = {master.name: master.cpu_s() for master in masters.values()}
    time.sleep(3)
    shares = [f"{master.name} {(master.cpu_s() - before[master.name]) / 3:.1%}" for master in masters.values()]
    print(f"CPU use of idle masters: {', '.join(shares)}")


def measure_failover(masters: dict[str, Master], peers: str, directory: Path, arguments: argparse.Namespace) -> None:
    times: list[float] = []
    for turn in range(arguments.kills):
        leader = leader_of(masters)
        leader.ask(f"append before{turn}", "text")
        time.sleep(0.3)
        leader.child.send_signal(signal.SIGKILL)
        begun = time.monotonic()
        del masters[leader.name]
        while "done" not in leader_of(masters).ask(f"append after{turn}", "text"):
            pass
        times.append(time.monotonic() - begun)
        leader.child.wait()
        masters[leader.name] = Master(leader.name, peers, directory, arguments.timeouts)
    if times:
        times.sort()
        print(
            f"failover after kill -9, {len(times)} kills: median {statistics.median(times):.2f} s, max {times[-1]:.2f}"
        )
        print("  all, in s: " + " ".join(f"{one:.2f}" for one in times))


def free_peers() -> str:
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
    peers = ",".join(f"m{number}=127.0.0.1:{sock.getsockname()[1]}" for number, sock in enumerate(sockets, 1))
    for sock in sockets:
        sock.close()
    return peers


def start(directory: Path, peers: str, timeouts: str, program: Path) -> dict[str, Master]:
    directory.mkdir()
    return {name: Master(name, peers, directory, timeouts, program) for name in ("m1", "m2", "m3")}


def measure_hardened(directory: Path, parts: set[str], arguments: argparse.Namespace) -> dict[int, float]:
    peers = free_peers()
    masters = start(directory, peers, arguments.timeouts, HARDENED)
    rates: dict[int, float] = {}
    try:
        leader = leader_of(masters)
        if "load" in parts:
            print(f"dfs, with fdatasync, commands of {COMMAND_SIZE} bytes:")
            rates = measure_load(leader, arguments.seconds)
        for outstanding in OUTSTANDING if "reads" in parts else ():
            found = leader.ask(f"reads {outstanding} {arguments.seconds}", "rate")
            print(f"linearizable reads, {outstanding:4} outstanding: {describe(found)}", flush=True)
        if "idle" in parts:
            measure_idle(masters)
        if "kills" in parts:
            measure_failover(masters, peers, directory, arguments)
    finally:
        for master in masters.values():
            master.end()
    return rates


def measure_stock(directory: Path, arguments: argparse.Namespace) -> dict[int, float]:
    masters = start(directory, free_peers(), arguments.timeouts, STOCK)
    try:
        print("stock pysyncobj, without fsync:")
        return measure_load(leader_of(masters), arguments.seconds)
    finally:
        for master in masters.values():
            master.end()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench scale raft", description=__doc__)
    parser.add_argument("--parts", default=",".join(PARTS), help="what to measure")
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--timeouts", default="0.5,1.0", help="minimum and maximum election timeout in seconds")
    parser.add_argument("--directory", default=None, help="directory for the journals, on the disk to measure")
    arguments = parser.parse_args()
    parts = set(arguments.parts.split(","))
    if unknown := parts - set(PARTS):
        parser.error(f"unknown part {', '.join(sorted(unknown))}; choose from {', '.join(PARTS)}")
    with tempfile.TemporaryDirectory(dir=arguments.directory) as name:
        directory = Path(name)
        syncs = measure_disk(directory, 1.0)
        print(f"fdatasync of 4 KiB: {syncs:.0f}/s")
        rates = measure_hardened(directory / "hardened", parts, arguments)
        stock = measure_stock(directory / "stock", arguments) if "stock" in parts else {}
        for outstanding, rate in rates.items():
            against = f", {rate / stock[outstanding]:.2f} x stock pysyncobj" if stock else ""
            print(f"{outstanding:4} outstanding: {rate / syncs:6.2f} x the disk's fdatasync rate{against}")


if __name__ == "__main__":
    with noise_checked("raft"):
        main()

"""Measure the cost of TLS: `python -m bench.workloads.tls [--base CHECKOUT] [--rounds N]`.

Each side is a process with its own cluster on loopback. The sides take many short turns, which cancels out drift in the
machine's speed. Small calls with TLS are compared with plaintext. Large transfers are compared with `ssl.SSLSocket`
moving the same bytes over the same hops. Like dfs here, the side "bare" writes a file at each hop without fsync, and
serves reads from a file in the page cache. The side "memory" uses no files. With `--base`, plaintext is also compared
with another checkout. Each figure is the median over the turns of a speed ratio, by wall time and by the CPU time of
all processes.

Results of 25 rounds on 2 CPUs (AMD EPYC, OpenSSL 3.0), by wall time and (in parentheses) CPU time:

    Operation     To plaintext   To "bare"     To "memory"
    stat          0.81 (0.79)
    Read 4 KiB    0.72 (0.71)
    touch         0.90 (0.88)
    Put 32 KiB    0.86 (0.86)
    Get 64 MiB    0.32 (0.28)    0.82 (0.80)   0.81 (0.82)
    Put 64 MiB    0.44 (0.43)    0.99 (0.96)   0.86 (0.83)
"""

import argparse
import contextlib
import json
import multiprocessing
import os
import random
import socket
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO, Final

from bench.harness.checkouts import ROOT, python_path
from bench.harness.machine import noise_checked
from dfs.client.rpc.connections import ReadRules
from dfs.config import MIB
from dfs.net.sockets import tune
from dfs.testing.cluster import ClusterUnderTest
lazy from dfs.net.security.tls import server_identity

LARGE_SIZE: Final = 64 * MIB  # one chunk
REPLICAS: Final = 3
CALLS: Final = {"stat": 40, "read 4 KiB": 20, "touch": 15, "put 32 KiB": 5}  # per turn
CALL_TURNS: Final = 8  # per round; a transfer has one
TRANSFERS: Final = ("get 64 MiB", "put 64 MiB")  # put is last, because deleting its old chunks disturbs other work
SETTINGS: Final = {"fsync": "no", "heartbeat_interval": "1 s", "dead_after": "30 s", "repair_after": "1 h"}

Workloads = tuple[dict[str, Callable[[], object]], Sequence[int]]  # by name, and the IDs of the server processes
Measure = Callable[[str], list[float]]  # runs one turn of a workload; returns its wall time and CPU time


@contextlib.contextmanager
def dfs_workloads(*, encrypt: bool) -> Iterator[Workloads]:
    settings = SETTINGS | {"garbage_grace": "1 s"} | ({"encrypt": "yes"} if encrypt else {})
    with (
        ClusterUnderTest(chunk_servers=REPLICAS, chunk_size=LARGE_SIZE, settings=settings) as cluster,
        cluster.client(reads=ReadRules(local=False, hedged=False)) as client,
    ):
        data = os.urandom(LARGE_SIZE)
        client.put(data, "/large")
        workloads: dict[str, Callable[[], object]] = {
            "stat": lambda: client.stat("/large"),
            "read 4 KiB": lambda: list(client.read("/large", offset=MIB, length=4096)),
            "touch": lambda: client.touch("/touched"),
            "put 32 KiB": lambda: client.put(data[: 32 * 1024], "/small", overwrite=True),
            "put 64 MiB": lambda: client.put(data, "/written", overwrite=True),
            "get 64 MiB": lambda: sum(map(len, client.read("/large"))),
        }
        yield workloads, list(cluster.local.pids().values())


def _connect(port: int) -> ssl.SSLSocket:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    sock = socket.create_connection(("127.0.0.1", port))
    tune(sock, is_bulk=True)
    return context.wrap_socket(sock)


def _receive(sock: ssl.SSLSocket, forward: ssl.SSLSocket | None = None, file: IO[bytes] | None = None) -> None:
    buffer = memoryview(bytearray(MIB))
    for _ in range(LARGE_SIZE // MIB):
        filled = 0
        while filled < MIB:
            if not (count := sock.recv_into(buffer[filled:])):
                raise ConnectionError("the peer closed the connection")
            filled += count
        if forward is not None:
            forward.sendall(buffer)
        if file is not None:
            file.write(buffer)


def _send_file(sock: ssl.SSLSocket, file: IO[bytes]) -> None:
    for offset in range(0, LARGE_SIZE, MIB):
        sock.sendall(os.pread(file.fileno(), MIB, offset))


def _serve_bare(listener: socket.socket, next_port: int, stores: bool) -> None:
    """Serve one connection. "w" is followed by data for the chain and is acknowledged; "r" asks for data."""
    data = os.urandom(LARGE_SIZE)
    with (
        server_identity().context.wrap_socket(listener.accept()[0], server_side=True) as sock,
        tempfile.TemporaryFile() as stored,
    ):
        stored.write(data)
        stored.flush()
        forward = _connect(next_port) if next_port else None
        while request := sock.recv(1):
            if request == b"r" and stores:
                _send_file(sock, stored)
            elif request == b"r":
                sock.sendall(data)
            else:
                if forward is not None:
                    forward.sendall(request)
                with tempfile.TemporaryFile(buffering=0) as file:
                    _receive(sock, forward, file if stores else None)
                sock.sendall(request if forward is None else forward.recv(1))


@contextlib.contextmanager
def bare_workloads(*, stores: bool) -> Iterator[Workloads]:
    with contextlib.ExitStack() as stack:
        port, pids = 0, []
        for _ in range(REPLICAS):
            with socket.create_server(("127.0.0.1", 0)) as listener:
                tune(listener, is_bulk=True)
                process = multiprocessing.get_context("fork").Process(target=_serve_bare, args=(listener, port, stores))
                process.start()
                stack.callback(process.kill)
                port = listener.getsockname()[1]
                pids.append(process.pid or 0)
        sock, data = stack.enter_context(_connect(port)), os.urandom(LARGE_SIZE)

        def put() -> None:
            sock.sendall(b"w")
            sock.sendall(data)
            sock.recv(1)

        def get() -> None:
            sock.sendall(b"r")
            _receive(sock)

        yield {"put 64 MiB": put, "get 64 MiB": get}, pids


def cpu_s(pids: Sequence[int]) -> float:
    """Return the CPU time of this process and the others. The clock ID is that of clock_getcpuclockid(3)."""
    return time.process_time() + sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def serve_side(side: str) -> None:
    """Run each workload named on stdin, and print its wall time and CPU time per operation."""
    is_bare = side in ("bare", "memory")
    made = bare_workloads(stores=side == "bare") if is_bare else dfs_workloads(encrypt=side == "tls")
    with made as (workloads, pids):
        print("ready", flush=True)
        for line in sys.stdin:
            work, count = workloads[line.strip()], CALLS.get(line.strip(), 1)
            started_s, used_s = time.perf_counter(), cpu_s(pids)
            for _ in range(count):
                work()
            print(json.dumps([(time.perf_counter() - started_s) / count, (cpu_s(pids) - used_s) / count]), flush=True)


@contextlib.contextmanager
def started_side(side: str, checkout: Path) -> Iterator[Measure]:
    """Start a side with the `dfs` package of `checkout`, and yield a function that measures one workload."""
    with tempfile.TemporaryDirectory() as code:
        environ = {**os.environ, "PYTHONPATH": python_path(checkout, Path(code))}
        command = [sys.executable, "-P", "-m", "bench.workloads.tls", "--side", side]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environ, text=True
        ) as process:
            requests, replies = process.stdin, process.stdout
            if requests is None or replies is None or not replies.readline():
                raise SystemExit(f"the side {side!r} did not start")

            def measure(workload: str) -> list[float]:
                print(workload, file=requests, flush=True)
                return list(json.loads(replies.readline()))

            yield measure


def comparisons(workload: str) -> list[tuple[str, str, float]]:
    """Return the (side, reference side, target ratio) rows of a workload. A target of 0 means that there is none."""
    if workload in CALLS:
        return [("plaintext", "base", 0.95), ("tls", "plaintext", 0.65)]
    return [("plaintext", "base", 0.95), ("tls", "bare", 0.7), ("tls", "memory", 0.0), ("tls", "plaintext", 0.0)]


def report(workload: str, sides: dict[str, Measure], rounds: int) -> None:
    """Measure a workload on the sides that it compares, and print its rows."""
    rows = [row for row in comparisons(workload) if row[1] in sides]
    results: dict[str, list[list[float]]] = {side: [] for row in rows for side in row[:2]}
    order = list(results)
    for side in order:  # warm-up
        sides[side](workload)
    for _ in range(rounds * (CALL_TURNS if workload in CALLS else 1)):
        random.shuffle(order)
        for side in order:
            results[side].append(sides[side](workload))
    for subject, other, target in rows:
        pairs = list(zip(results[subject], results[other], strict=True))
        wall, cpu = (statistics.median(theirs[at] / ours[at] for ours, theirs in pairs) for at in (0, 1))
        times = "; ".join(
            " / ".join(f"{statistics.median(pair[side][at] for pair in pairs) * 1000:.4g}" for side in (0, 1))
            for at in (0, 1)
        )
        print(f"{workload:12} {f'{subject} / {other}':20} {wall:5.2f} {cpu:5.2f} {target or '-':>6}   {times}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.workloads.tls", description=__doc__)
    parser.add_argument("--base", type=Path, help="another checkout to compare plaintext with")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--side", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.side:
        serve_side(given.side)
        return
    checkouts = dict.fromkeys(("plaintext", "tls", "bare", "memory"), ROOT) | (
        {"base": given.base} if given.base else {}
    )
    with noise_checked("tls"), contextlib.ExitStack() as stack:
        sides = {side: stack.enter_context(started_side(side, checkout)) for side, checkout in checkouts.items()}
        print(f"{'workload':12} {'comparison':20} {'wall':>5} {'CPU':>5} {'target':>6}   ms per operation: wall; CPU")
        for workload in (*CALLS, *TRANSFERS):
            report(workload, sides, given.rounds)


if __name__ == "__main__":
    main()

"""Runs a workload in several client processes that start simultaneously."""

import multiprocessing
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from multiprocessing.synchronize import Barrier
from threading import BrokenBarrierError

from bench.harness.network import enter
from bench.harness.signals import signals_blocked, unblock_signals
from dfs.errors import DfsError

START_WAIT_S = 120.0
END_WAIT_S = 600.0
WARM_UPS = 5  # iterations before the clock starts

Step = Callable[[int], object]  # runs iteration n; warm-up iterations have negative numbers
Job = Callable[[int], AbstractContextManager[Step]]  # sets up and tears down the client with the given number


@dataclass(frozen=True, slots=True)
class Limit:
    """The limit of each client: `seconds` or `count` iterations, whichever comes first."""

    seconds: float = 1.0
    count: int = 1 << 62
    warm_ups: int = WARM_UPS


ONCE = Limit(seconds=float("inf"), count=1, warm_ups=0)


@dataclass(frozen=True, slots=True)
class Done:
    """One client's iteration count, and its start and end on the system-wide monotonic clock."""

    began_s: float
    ended_s: float
    count: int


def run_clients(clients: int, job: Job, limit: Limit, namespace: str = "") -> list[Done]:
    """Run `job` in `clients` processes in one network namespace and return their results.

    Raise `DfsError` if a client fails, dies or times out. No process is left running.
    """
    context = multiprocessing.get_context("fork")
    begin = context.Barrier(clients)
    running: list[tuple[BaseProcess, Connection]] = []
    reported: list[Done | str] = []
    try:
        for number in range(clients):
            own, theirs = context.Pipe(duplex=False)
            process = context.Process(target=_client, args=(number, job, limit, begin, theirs, namespace), daemon=True)
            with signals_blocked():
                process.start()
                running.append((process, own))
            theirs.close()  # so that the pipe reports EOF if the child dies
        for outcome in _outcomes([own for _, own in running]):
            reported.append(outcome)
            if isinstance(outcome, str):
                begin.abort()  # release the clients that wait for the failed one
    finally:
        for client, pipe in running:
            client.join(10 if len(reported) == clients else 0)
            if client.is_alive():
                client.kill()
                client.join()
            pipe.close()
    failures = [outcome for outcome in reported if isinstance(outcome, str)]
    if failures:  # report the root cause rather than a broken barrier
        raise DfsError(min(failures, key=lambda text: BrokenBarrierError.__name__ in text))
    return [outcome for outcome in reported if isinstance(outcome, Done)]


def rate(done: list[Done]) -> float:
    """Return iterations per second of all clients together, from the first start to the last end."""
    elapsed_s = max(each.ended_s for each in done) - min(each.began_s for each in done)
    return sum(each.count for each in done) / elapsed_s


def _outcomes(pipes: list[Connection]) -> Iterator[Done | str]:
    """Yield each client's result or error message as it arrives."""
    until_s = time.monotonic() + END_WAIT_S
    waiting = list(pipes)
    while waiting:
        ready = wait(waiting, max(0.0, until_s - time.monotonic()))
        if not ready:
            yield f"{len(waiting)} clients did not finish within {END_WAIT_S:.0f} s"
            return
        for pipe in ready:
            assert isinstance(pipe, Connection), "only pipes are waited for"
            waiting.remove(pipe)
            try:
                yield pipe.recv()
            except EOFError:
                yield "a client process died without a result"


def _client(number: int, job: Job, limit: Limit, begin: Barrier, theirs: Connection, namespace: str) -> None:
    """Entry point of a client process."""
    unblock_signals()
    try:
        enter(namespace)
        with job(number) as step:
            for n in range(-limit.warm_ups, 0):
                step(n)
            begin.wait(START_WAIT_S)
            done = _work(step, limit)
        theirs.send(done)  # after teardown, so that a teardown failure is reported too
    except Exception as error:  # noqa: BLE001 - any error is passed to the parent
        begin.abort()
        theirs.send(f"client {number}: {type(error).__name__}: {error}")
    finally:
        theirs.close()


def _work(step: Step, limit: Limit) -> Done:
    began_s = now_s = time.perf_counter()
    until_s, count = began_s + limit.seconds, 0
    while count < limit.count and now_s < until_s:
        step(count)
        count += 1
        now_s = time.perf_counter()
    return Done(began_s, now_s, count)

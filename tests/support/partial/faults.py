"""The table of partial failures, and that of conditions that must not be taken for one.

Each entry takes the site and a machine, and returns a context manager during which the condition lasts. It may yield
a second machine that can be blamed instead.
"""

import os
import shutil
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

from dfs.admin.chaos.journal import run_subprocess
from dfs.config import MIB
from tests.support.chaos.clocks import DAY_S
from tests.support.partial.site import CLIENT, CLIENT_MBIT, LINK_MBIT, MACHINES, RAFT_PORT, SYNC_S, Site, nodes_of

BULK_FILES, BULK_SIZE = 32, 8 * MIB  # half a minute on a link
CPU_PERIOD_S = 0.1  # that of a cgroup's CPU limit


@contextmanager
def repeated(*actions: Callable[[Callable[[float], bool]], object]) -> Iterator[None]:
    """Repeat each action in a thread. Its argument is a `sleep` that returns early at the end of the block."""
    ended = threading.Event()

    def repeat(action) -> None:
        while not ended.is_set():
            action(ended.wait)

    with ThreadPoolExecutor(len(actions)) as pool:
        futures = [pool.submit(repeat, action) for action in actions]
        try:
            yield
        finally:
            ended.set()
    for future in futures:
        future.result()


def others(machine: str) -> list[str]:
    return [it for it in MACHINES if it != machine]


@contextmanager
def hanging_disk(site: Site, machine: str):
    try:
        run_subprocess(("fsfreeze", "--freeze", str(site.disk(machine))))
        yield
    finally:
        run_subprocess(("fsfreeze", "--unfreeze", str(site.disk(machine))))


@contextmanager
def slow_syncs(site: Site, *machines: str):
    for machine in machines:
        site.delay_syncs(machine, 0.5)
    yield
    for machine in machines:
        site.delay_syncs(machine, SYNC_S)


def remount(site: Site, machine: str) -> None:
    site.kill(machine)
    site.disks.restore_power(site.disk(machine))
    site.start(machine)


@contextmanager
def read_only_disk(site: Site, machine: str):
    run_subprocess(("mount", "-o", "remount,abort", str(site.disk(machine))))  # as ext4 does after an error
    yield
    remount(site, machine)


@contextmanager
def io_errors(site: Site, machine: str):
    site.disks.cut_power(site.disk(machine))
    yield
    remount(site, machine)


@contextmanager
def full_disk(site: Site, machine: str):
    path = site.disk(machine) / "filler"

    def fill(sleep) -> None:
        with path.open("ab") as file, suppress(OSError):  # a failed call keeps what it has allocated
            os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(path).total)
        sleep(1)

    with repeated(fill):
        yield
    path.unlink()
    site.start(machine)  # a master exits when its disk is full, and systemd would restart it


@contextmanager
def slow_link(site: Site, machine: str, *, mbit: int):
    site.network.limit(machine, mbit)
    yield
    site.network.limit(machine, CLIENT_MBIT if machine == CLIENT else LINK_MBIT)


@contextmanager
def dropping(site: Site, machine: str, packets: str):
    """Drop the incoming packets that match an nftables expression."""
    chain = "add table ip fault; add chain ip fault input { type filter hook input priority 0; }"
    site.nft(machine, f"{chain}; add rule ip fault input iifname eth0 {packets} drop")
    yield
    site.nft(machine, "delete table ip fault")


@contextmanager
def packet_loss(site: Site, machine: str, *, percent: int):
    """Lose packets in both directions. The receiver drops them, because a sender would notice it."""
    share = f"numgen random mod 100 < {percent}"
    with ExitStack() as stack:
        stack.enter_context(dropping(site, machine, share))
        for peer in (*others(machine), CLIENT):
            stack.enter_context(dropping(site, peer, f"ip saddr {site.network.address(machine)} {share}"))
        yield


def deaf_to(site: Site, machine: str, *addresses: str):
    return dropping(site, machine, f"ip saddr {{ {', '.join(addresses)} }}")


def deaf_to_client(site: Site, machine: str):
    return deaf_to(site, machine, site.network.address(CLIENT))


def only_raft_port(site: Site, machine: str):
    """Drop the packets to the machine's other listening ports. Its own connections still work."""
    return dropping(site, machine, f"tcp dport 7400-7499 tcp dport != {RAFT_PORT}")


@contextmanager
def deaf_to_one(site: Site, machine: str):
    """Cut the link to a follower's machine."""
    peer = next(it for it in others(machine) if it != site.leader()[0])
    with deaf_to(site, machine, site.network.address(peer)):
        yield peer


def deaf_to_both(site: Site, machine: str):
    return deaf_to(site, machine, *map(site.network.address, others(machine)))


def flapping_link(site: Site, machine: str):
    def flap(sleep) -> None:
        with site.network.unplugged(machine):
            sleep(2)
        sleep(3)

    return repeated(flap)


def pausing(site: Site, *machines: str, pause_s: float, run_s: float):
    """Pause and resume the daemons in turn. Unlike a cgroup, this needs nothing outside the site."""
    pids = [pid for name, pid in site.local.pids().items() if any(name in nodes_of(it) for it in machines)]

    def cycle(sleep) -> None:
        for number, seconds in (signal.SIGSTOP, pause_s), (signal.SIGCONT, run_s):
            for pid in pids:
                os.kill(pid, number)
            sleep(seconds)

    return repeated(cycle)


def cpu_limit(site: Site, *machines: str, share: float):
    return pausing(site, *machines, pause_s=(1 - share) * CPU_PERIOD_S, run_s=share * CPU_PERIOD_S)


@contextmanager
def killed(site: Site, machine: str):
    site.kill(machine)
    yield
    site.start(machine)


def crash_loop(site: Site, machine: str):
    def crash(sleep) -> None:
        site.kill(machine)
        site.start(machine)
        sleep(7)

    return repeated(crash)


@contextmanager
def clock_ahead(site: Site, machine: str):
    site.clocks.set(machine, DAY_S)
    yield
    site.clocks.set(machine, 0)


def put_bulk(site: Site, number: int) -> None:
    site.client.put(os.urandom(BULK_SIZE), f"/bulk/{number}", parents=True, overwrite=True)


@contextmanager
def bulk_data(site: Site, count: int = BULK_FILES):
    for number in range(count):
        put_bulk(site, number)
    yield
    site.client.delete("/bulk", recursive=True)


@contextmanager
def overload(site: Site, _machine: str):
    """Saturate all links with eight writers, and take most of the CPU from all daemons."""
    writers = [lambda _, number=number: put_bulk(site, number) for number in range(8)]
    with bulk_data(site, 1), repeated(*writers), cpu_limit(site, *MACHINES, share=0.3):
        yield


@contextmanager
def large_repair(site: Site, machine: str):
    _, server = nodes_of(machine)
    with bulk_data(site):
        site.local.stop(server)
        (directory,) = site.config.chunk_server(server).data_dirs
        shutil.rmtree(directory)
        directory.mkdir(mode=0o700)
        (directory / "new-disk").touch()
        site.start(machine)
        yield


@contextmanager
def backup_job(site: Site, _machine: str):
    def back_up(_) -> None:
        site.client.admin.take_backup()
        for number in range(BULK_FILES):
            site.client.read_file(f"/bulk/{number}")

    with bulk_data(site), repeated(back_up):
        yield


BASELINE = "killed"
FAULTS = {
    BASELINE: killed,
    "disk-hangs": hanging_disk,
    "slow-syncs": slow_syncs,
    "read-only-disk": read_only_disk,
    "io-errors": io_errors,
    "full-disk": full_disk,
    "link-at-a-tenth": partial(slow_link, mbit=LINK_MBIT // 10),
    "link-at-a-hundredth": partial(slow_link, mbit=LINK_MBIT // 100),
    "loss-of-5-percent": partial(packet_loss, percent=5),
    "loss-of-30-percent": partial(packet_loss, percent=30),
    "deaf-to-client": deaf_to_client,
    "only-raft-port": only_raft_port,
    "deaf-to-one": deaf_to_one,
    "deaf-to-both": deaf_to_both,
    "flapping-link": flapping_link,
    "cpu-of-3-percent": partial(cpu_limit, share=0.03),
    "paused-for-30-s": partial(pausing, pause_s=30, run_s=DAY_S),
    "crash-loop": crash_loop,
    "clock-ahead": clock_ahead,
}
NON_FAULTS = {
    "overload": overload,
    "slow-client": lambda site, _: slow_link(site, CLIENT, mbit=1),
    "large-repair": large_repair,
    "backup-job": backup_job,
    "link-at-half": partial(slow_link, mbit=LINK_MBIT // 2),
    "all-disks-slow": lambda site, _: slow_syncs(site, *MACHINES),
}

"""The master process: open its Raft log and its ports, serve until signalled, and shut down cleanly."""

import asyncio
import contextlib
import gc
import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

lazy import uvloop

from dfs.config import ClusterConfig, MasterConfig, directory_reason
from dfs.errors import ConfigError, DfsError
from dfs.master.access.audit import AuditFile
from dfs.master.admin.data_directory import RAFT_DIRECTORY, foreign_names
from dfs.master.assembly import Master, build_master
from dfs.master.raft_state import MasterState
from dfs.master.readiness import readiness_check
from dfs.net.aio.server import CONNECTIONS_MAX, AioServer
from dfs.net.members import differences
from dfs.net.security.auth import ClusterKey
from dfs.net.sockets import BIND_RETRY_S, MOVED_EVERY_S, LateAddresses
from dfs.raft.log import RaftLog
from dfs.raft.replicated_log import ReplicatedLog
from dfs.runtime.clock import Deadline
from dfs.runtime.data_mounts import find_unmounted, refuse_unmounted, remember_mounts
from dfs.runtime.descriptor_limit import raise_descriptor_limit
from dfs.runtime.log import configure, get_logger
from dfs.system.restart import restart_in_place
lazy from dfs.master.metrics import MasterMetrics
lazy from dfs.net.metrics_port import MetricsPort, metrics_renderer, open_metrics_port

DESCRIPTORS_WANTED = 2 * CONNECTIONS_MAX + 256  # two per relayed connection; 256 for the journal, Raft and logs
STEP_DOWN_TIMEOUT_S = (
    2.0  # timeout for the leadership transfer at shutdown; if it fails, the other masters hold an election
)
# The state has no reference cycles, so collect rarely. The first threshold counts allocations; each may be a block of
# 64 files, which makes a collection take 15 ms. The other two count collections.
GC_THRESHOLDS = (5_000, 50, 100)

log = get_logger(__name__)


def run(config: ClusterConfig, name: str) -> None:
    """Serve as master `name` until SIGTERM or SIGINT.

    Log and raise `ConfigError` or `StorageCorrupt` if the master cannot start.
    """
    configure("master", name, "info", None)
    try:
        master = config.master(name)
        refuse_unmounted(find_unmounted([master.data_dir]))
        config.check_folders(master.data_dir)
        key = ClusterKey.load(config.secret_file, config.name, encrypt=config.encrypt)
        raise_descriptor_limit(DESCRIPTORS_WANTED)
        with asyncio.Runner(loop_factory=_loop_factory()) as runner:
            must_restart = runner.run(_serve(config, master, key))
        if must_restart:
            restart_in_place()
    except DfsError as error:
        log.error("master_failed", code=error.code, reason=error.message)
        raise


async def _serve(config: ClusterConfig, own: MasterConfig, key: ClusterKey) -> bool:
    """Serve until stopped; return whether to restart because the host name now resolves to a better address."""
    stop = _stop_on_signals()
    for warning in config.warnings:
        log.warning("config_warning", text=warning)
    late = LateAddresses([own.bind_address, own.raft_bind_address])
    if not await _addresses_ready(late, stop):
        return False
    audit = AuditFile(own.data_dir)
    master = build_master(config, own.name, key, partial(_open_log, config, own, key), audit_file=audit)
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(audit.close)
        port = _open_metrics_port(stack, own.metrics_address)
        stack.push_async_callback(master.log.close)
        settle_memory()  # otherwise collections take a tenth of the time of the load
        if not await _start_log_unless_stopped(master.log, own, stop):
            log.info("master_stopped")
            return False
        # Earlier versions restore only into a data directory that has nothing beside the Raft directory.
        await asyncio.to_thread(remember_mounts, own.data_dir, stamp_directory=own.data_dir / RAFT_DIRECTORY)
        if found := differences(config, master.leadership.member_list()):
            log.warning("cluster_ini_differs", text="; ".join(found), why="see `dfs admin masters --ini`")
        server = await master.service.listen(own.bind_address, advertised=own.address)
        stack.push_async_callback(server.close)
        if port is not None:
            _serve_metrics(stack, port, master, server)
        master.runner.start()
        stack.push_async_callback(master.runner.close)
        settle_memory()
        log.info("master_started", address=own.address, raft_address=own.raft_address, data_dir=own.data_dir)
        await _wait_for_stop_or_address_change(stop, late)
        log.info("master_stopping")
        await master.leadership.step_down(Deadline.after(STEP_DOWN_TIMEOUT_S))
    log.info("master_stopped")
    return not stop.is_set()


def _open_log(
    config: ClusterConfig, own: MasterConfig, key: ClusterKey, state: MasterState, on_leadership: Callable[[bool], None]
) -> RaftLog:
    """Return the unstarted Raft log."""
    return RaftLog(
        name=own.name,
        peers={other.name: other.raft_address for other in config.masters},
        data_dir=own.data_dir,
        key=key,
        machine=state,
        election_timeout_s=(config.election_timeout_min_s, config.election_timeout_max_s),
        fsync=config.fsync,
        on_leadership=on_leadership,
        addresses={other.name: other.address for other in config.masters},
        listen_address=own.raft_bind_address,
    )


async def _wait_for_stop_or_address_change(stop: asyncio.Event, late: LateAddresses) -> None:
    """Wait until the master must stop or must listen on a different address."""
    while not stop.is_set():
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(MOVED_EVERY_S):
                await stop.wait()
        if not stop.is_set() and await asyncio.to_thread(late.have_moved):
            return


async def _addresses_ready(late: LateAddresses, stop: asyncio.Event) -> bool:
    """Wait until the master's addresses exist on this machine; return False if it is stopped first."""
    while not stop.is_set():
        if late.are_ready():  # blocking is harmless: nothing else runs on the event loop yet
            return True
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(BIND_RETRY_S):
                await stop.wait()
    return False


def _open_metrics_port(stack: contextlib.AsyncExitStack, address: str) -> MetricsPort | None:
    """Answer health checks until `stack` is closed, if a metrics address is configured."""
    if not address:
        return None
    port = open_metrics_port(address)
    if port is not None:
        stack.push_async_callback(asyncio.to_thread, port.close)
    return port


def _serve_metrics(stack: contextlib.AsyncExitStack, port: MetricsPort, master: Master, server: AioServer) -> None:
    """Serve the metrics and the readiness of a running master until `stack` is closed."""
    metrics = MasterMetrics(master, lambda: server.connection_count)
    loop = asyncio.get_running_loop()
    port.attach(metrics_renderer(metrics.collect_from(loop)), readiness_check(master.log, loop))
    stack.callback(port.detach)
    stack.push_async_callback(_cancel, loop.create_task(master.meter.watch_loop(), name="loop-lag"))


async def _start_log_unless_stopped(raft: ReplicatedLog, master: MasterConfig, stop: asyncio.Event) -> bool:
    """Start the log, which may wait for the lock of its directory; return False if the master is stopped first."""
    starting, stopping = asyncio.create_task(_start_log(raft, master)), asyncio.create_task(stop.wait())
    try:
        await asyncio.wait((starting, stopping), return_when=asyncio.FIRST_COMPLETED)
    finally:
        await _cancel(starting)
        await _cancel(stopping)
    if starting.cancelled():
        return False
    starting.result()
    return True


async def _start_log(raft: ReplicatedLog, master: MasterConfig) -> None:
    try:
        _check_directory(master)
        await raft.start()
    except OSError as error:
        if isinstance(error, DfsError):
            raise
        raise ConfigError(
            f"master {master.name} cannot use its data directory {master.data_dir} or bind {master.raft_bind_address}: "
            f"{directory_reason(error)}; check [master:{master.name}]"
        ) from error


def _names_in(directory: Path) -> set[str]:
    """Return the names in a directory. An absent one has none, and an unreadable one raises `OSError`."""
    try:
        return {entry.name for entry in directory.iterdir()}
    except FileNotFoundError:
        return set()


def _check_directory(master: MasterConfig) -> None:
    """Raise `ConfigError` if the data directory holds unrelated data, or `OSError` if it is unreadable.

    In either case the master would otherwise start with an empty namespace.
    """
    names = foreign_names(_names_in(master.data_dir))
    for part in ("log", "checkpoints"):
        _names_in(master.data_dir / RAFT_DIRECTORY / part)
    if names and RAFT_DIRECTORY not in names:
        raise ConfigError(
            f"data directory {master.data_dir} of master {master.name} contains {min(names)!r} but no state of this "
            "version of dfs; correct data_dir, or move the contents elsewhere (they may be the state of another "
            "version)"
        )


async def _cancel(task: asyncio.Task[object]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def _stop_on_signals() -> asyncio.Event:
    """Return an event that is set by SIGTERM and SIGINT, and start logging unhandled event loop errors."""
    loop, stop = asyncio.get_running_loop(), asyncio.Event()

    def report(_loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        log.error("loop_error", text=context.get("message", ""), error=repr(error) if error else "")

    loop.set_exception_handler(report)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    return stop


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """Return uvloop's loop factory if it is installed (the `fast` extra), or None for the standard loop."""
    try:
        factory: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop
    except ImportError:
        return None
    return factory


def settle_memory() -> None:
    """Exclude the loaded state from garbage collection, because a full collection would stall the event loop."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)

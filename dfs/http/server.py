"""The listening socket, and the worker processes that serve it."""

import gc
import ipaddress
import logging
import multiprocessing
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, Final, NoReturn

import uvicorn

from dfs.errors import ConfigError, DfsError, InternalError
from dfs.http.bridge import Bridge
from dfs.http.certificate import Certificate, CertificateFiles, RenewableContext
from dfs.http.limits import LimitedProtocol, Limits
from dfs.http.messages import ApplicationFactory
from dfs.http.proxies import Network
from dfs.http.shared_buffer import BUFFER_SIZE, SharedBufferProtocol
from dfs.net.sockets import MOVED_EVERY_S, ListenAddress, address_text, listening_socket, resolve_listen_address
from dfs.runtime import log as logs
from dfs.runtime.clock import Deadline
from dfs.runtime.descriptor_limit import raise_descriptor_limit
from dfs.system import allocator, signals

SHUTDOWN_S: Final = 20  # for requests in progress to finish after SIGTERM
RESTART_PAUSE_S: Final = 1.0  # before a worker that died is replaced
DESCRIPTORS_PER_REQUEST: Final = 16  # for connections to the cluster, and local replicas
_PROCESSES: Final = multiprocessing.get_context("spawn")  # the supervisor has threads, so it cannot fork

log = logs.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerOptions:
    """`role` names the server in its log. `allows_plaintext` permits HTTP without TLS on a non-loopback address."""

    role: str
    address: str
    workers: int = 1
    certificate: Path | None = None
    private_key: Path | None = None
    allows_plaintext: bool = False
    proxies: tuple[Network, ...] = ()  # whose X-Forwarded-For header is believed
    drain_s: int = 0  # after SIGTERM, requests are still accepted for this long, and end their connections
    is_supervised: bool = False  # another program restarts this process, so a single worker needs no process of its own
    limits: Limits = field(default_factory=Limits)


def serve(factory: ApplicationFactory, options: ServerOptions, on_ready: Callable[[str], None]) -> None:
    """Serve until SIGTERM or SIGINT. Call `on_ready` with the URL once all workers have started.

    If the host name moves to another address of this machine, the workers are restarted on that address. A
    renewed certificate is loaded within `MOVED_EVERY_S`.
    """
    if options.private_key and not options.certificate:
        raise ConfigError("--private-key requires --certificate")
    files = CertificateFiles(options.certificate, options.private_key) if options.certificate else None
    first = _listen(options)
    port = first.getsockname()[1]  # differs from the configured one if that is 0
    options = replace(options, address=f"{options.address.rpartition(':')[0]}:{port}")
    if options.is_supervised and options.workers == 1:
        _serve_in_this_process(factory, options, first, files, on_ready)
    listener: socket.socket | None = first
    with signals.handled(signal.default_int_handler):
        while listener is not None:
            with closing(listener):
                listener = _supervise(factory, options, listener, files, on_ready)
            on_ready = _log_ready


def _log_ready(url: str) -> None:
    log.info("serving", url=url)


def _url(options: ServerOptions, listener: socket.socket) -> str:
    return f"{'https' if options.certificate else 'http'}://{address_text(listener.getsockname())}"


def _serve_in_this_process(
    factory: ApplicationFactory,
    options: ServerOptions,
    listener: socket.socket,
    files: CertificateFiles | None,
    on_ready: Callable[[str], None],
) -> NoReturn:
    """Be the only worker. Exit on a signal, and also if the address has moved, to be restarted on the new one."""
    bound, tls = ListenAddress(options.address), None if files is None else RenewableContext(files.current)
    with _worker_server(factory, options, 0, tls) as server:

        def stop(*_: object) -> None:
            server.should_exit = True

        def watch() -> None:
            try:
                while not bound.has_moved():
                    if files is not None and tls is not None and files.reload():
                        tls.renew(files.current)
                    time.sleep(MOVED_EVERY_S)
            finally:
                stop()

        with signals.handled(stop):  # uvicorn has its own handlers while it runs, and then calls these
            threading.Thread(target=watch, daemon=True).start()
            on_ready(_url(options, listener))
            server.run([listener])
    log.info("stopped")
    logs.flush()
    os._exit(0)  # as a worker does


def _supervise(
    factory: ApplicationFactory,
    options: ServerOptions,
    listener: socket.socket,
    files: CertificateFiles | None,
    on_ready: Callable[[str], None],
) -> socket.socket | None:
    """Run workers, replacing those that die. Return a new listener if the address has moved, or None to stop."""
    bound, workers = ListenAddress(options.address), list[_Worker]()

    def start(number: int) -> _Worker:
        worker = _Worker(factory, options, listener, number)
        if files is not None:
            worker.send(files.current)
        return worker

    try:
        workers.extend(map(start, range(options.workers)))
        for worker in workers:
            worker.wait_until_ready()
        on_ready(_url(options, listener))
        while True:
            if wait([worker.process.sentinel for worker in workers], MOVED_EVERY_S):
                time.sleep(RESTART_PAUSE_S)
            elif bound.has_moved():
                try:
                    return _listen(options)
                except ConfigError as error:
                    log.error("address_refused", reason=error.message, action="staying on the old address")
            if files is not None and files.reload():
                for worker in workers:
                    worker.send(files.current)
            for number, worker in enumerate(workers):
                if not worker.process.is_alive():
                    log.error("worker_died", worker=number, exit_code=worker.process.exitcode, action="restarting")
                    worker.pipe.close()
                    workers[number] = start(number)
    except KeyboardInterrupt:
        log.info("stopping")
        return None
    finally:
        for worker in workers:
            worker.pipe.close()
        deadline = Deadline.after(options.drain_s + SHUTDOWN_S + 5)
        for worker in workers:
            worker.process.join(deadline.remaining_s())
            worker.process.kill()


def _listen(options: ServerOptions) -> socket.socket:
    is_loopback = ipaddress.ip_address(resolve_listen_address(options.address).host).is_loopback
    if not (is_loopback or options.certificate or options.allows_plaintext):
        raise ConfigError(
            f"{options.address} is reachable from other machines, and requests would be unencrypted; "
            "give --certificate and --private-key, or --plain if the network is trusted or a proxy adds TLS"
        )
    return listening_socket(options.address, is_bulk=False)


class _Worker:
    """A worker process. It receives certificates and reports its start on `pipe`, and stops when that is closed."""

    def __init__(
        self, factory: ApplicationFactory, options: ServerOptions, listener: socket.socket, number: int
    ) -> None:
        self.pipe, theirs = _PROCESSES.Pipe()
        arguments = factory, options, listener, number, theirs
        self.process: BaseProcess = _PROCESSES.Process(target=_work, args=arguments, daemon=True)
        self.process.start()
        theirs.close()

    def send(self, certificate: Certificate) -> None:
        with suppress(OSError):  # the worker has died, and its replacement gets the certificate
            self.pipe.send(certificate)

    def wait_until_ready(self) -> None:
        try:
            error = self.pipe.recv()
        except EOFError, ConnectionError:
            error = InternalError("a worker process died while starting; see the log above")
        if error is not None:
            raise error


def _work(
    factory: ApplicationFactory, options: ServerOptions, listener: socket.socket, number: int, pipe: Connection
) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # a terminal signals all processes; the supervisor decides
    tls = RenewableContext(pipe.recv()) if options.certificate else None
    with ExitStack() as stack:
        try:
            server = stack.enter_context(_worker_server(factory, options, number, tls))
        except DfsError as error:
            pipe.send(error)
            return
        threading.Thread(target=_follow_supervisor, args=(pipe, tls, server), daemon=True).start()
        pipe.send(None)
        server.run([listener])
    logs.flush()
    os._exit(0)  # do not wait for handlers that outlasted the shutdown; they have committed nothing


@contextmanager
def _worker_server(
    factory: ApplicationFactory, options: ServerOptions, number: int, tls: RenewableContext | None
) -> Iterator[uvicorn.Server]:
    """Set this process up as a worker, and yield its server, which is not running yet."""
    logs.configure(options.role, f"worker{number}", "info", None)
    logging.getLogger("uvicorn").setLevel(logging.ERROR)  # any peer could flood the log with its warnings
    allocator.limit_arenas()
    allocator.retain_buffers()  # for the pieces of uploads and downloads
    raise_descriptor_limit(options.limits.connections + DESCRIPTORS_PER_REQUEST * options.limits.requests)
    with (
        closing(factory(number)) as application,
        closing(Bridge(application, options.limits, options.proxies)) as bridge,
    ):
        server = uvicorn.Server(uvicorn_config(bridge, options, tls))
        gc.freeze()  # the garbage collector need not scan the loaded modules again
        yield server


def _follow_supervisor(pipe: Connection, tls: RenewableContext | None, server: uvicorn.Server) -> None:
    """Use each certificate that the supervisor sends, and stop the server when it closes the pipe."""
    try:
        with suppress(EOFError, ConnectionError):
            while tls is not None:
                tls.renew(pipe.recv())
        wait([pipe])
    finally:  # after a failure, the supervisor replaces the worker
        server.should_exit = True


def uvicorn_config(bridge: Bridge, options: ServerOptions, tls: RenewableContext | None = None) -> uvicorn.Config:
    """Without `tls`, the server loads the certificate of `options` once."""
    buffer = memoryview(bytearray(BUFFER_SIZE))

    def connect(**arguments: Any) -> SharedBufferProtocol:
        return SharedBufferProtocol(LimitedProtocol(**arguments, limits=options.limits), buffer)

    protocol: Any = connect
    return uvicorn.Config(
        bridge,
        interface="asgi3",
        http=protocol,
        ws="none",
        lifespan="off",
        log_config=None,
        access_log=False,
        proxy_headers=False,
        server_header=False,
        timeout_keep_alive=int(options.limits.head_s) + 1,  # the limit on the next request head applies first
        timeout_lame_duck=options.drain_s,
        timeout_graceful_shutdown=SHUTDOWN_S,
        ssl_certfile=options.certificate,
        ssl_keyfile=options.private_key,
        ssl_context_factory=None if tls is None else lambda *_: tls.listening,
    )

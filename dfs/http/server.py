"""The listening socket, and the worker processes that serve it."""

from __future__ import annotations

import gc
import ipaddress
import logging
import multiprocessing
import os
import signal
import socket
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, Final

import uvicorn

from dfs import log as logs
from dfs.errors import ConfigError, DfsError, InternalError
from dfs.http.bridge import Bridge
from dfs.http.limits import LimitedProtocol, Limits
from dfs.http.messages import ApplicationFactory
from dfs.http.proxies import Network
from dfs.net.sockets import MOVED_EVERY_S, ListenAddress, address_text, listening_socket, resolve_listen_address
from dfs.system import signals
from dfs.system.descriptor_limit import raise_descriptor_limit

SHUTDOWN_S: Final = 20  # for requests in progress to finish after SIGTERM
RESTART_PAUSE_S: Final = 1.0  # before a worker that died is replaced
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
    limits: Limits = field(default_factory=Limits)


def serve(factory: ApplicationFactory, options: ServerOptions, on_ready: Callable[[str], None]) -> None:
    """Serve until SIGTERM or SIGINT. Call `on_ready` with the URL once all workers have started.

    If the host name moves to another address of this machine, the workers are restarted on that address.
    """
    _check_certificate(options)
    first = _listen(options)
    port = first.getsockname()[1]  # differs from the configured one if that is 0
    options = replace(options, address=f"{options.address.rpartition(':')[0]}:{port}")
    listener: socket.socket | None = first
    with signals.handled(signal.default_int_handler):
        while listener is not None:
            with closing(listener):
                listener = _supervise(factory, options, listener, on_ready)
            on_ready = _log_ready


def _log_ready(url: str) -> None:
    log.info("serving", url=url)


def _supervise(
    factory: ApplicationFactory, options: ServerOptions, listener: socket.socket, on_ready: Callable[[str], None]
) -> socket.socket | None:
    """Run workers, replacing those that die. Return a new listener if the address has moved, or None to stop."""
    bound, workers = ListenAddress(options.address), list[_Worker]()
    try:
        workers.extend(_Worker(factory, options, listener, number) for number in range(options.workers))
        for worker in workers:
            worker.wait_until_ready()
        on_ready(f"{'https' if options.certificate else 'http'}://{address_text(listener.getsockname())}")
        while True:
            if wait([worker.process.sentinel for worker in workers], MOVED_EVERY_S):
                time.sleep(RESTART_PAUSE_S)
            elif bound.has_moved():
                try:
                    return _listen(options)
                except ConfigError as error:
                    log.error("address_refused", reason=error.message, action="staying on the old address")
            for number, worker in enumerate(workers):
                if not worker.process.is_alive():
                    log.error("worker_died", worker=number, exit_code=worker.process.exitcode, action="restarting")
                    worker.pipe.close()
                    workers[number] = _Worker(factory, options, listener, number)
    except KeyboardInterrupt:
        log.info("stopping")
        return None
    finally:
        for worker in workers:
            worker.pipe.close()
        for worker in workers:
            worker.process.join(SHUTDOWN_S + 5)
            worker.process.kill()


def _listen(options: ServerOptions) -> socket.socket:
    is_loopback = ipaddress.ip_address(resolve_listen_address(options.address).host).is_loopback
    if not (is_loopback or options.certificate or options.allows_plaintext):
        raise ConfigError(
            f"{options.address} is reachable from other machines, and requests would be unencrypted; "
            "give --certificate and --private-key, or --plain if the network is trusted or a proxy adds TLS"
        )
    return listening_socket(options.address, is_bulk=False)


def _check_certificate(options: ServerOptions) -> None:
    def refuse_password() -> str:
        raise ConfigError("the private key is protected by a password; remove it with `openssl pkey`")

    if options.certificate is None:
        if options.private_key is not None:
            raise ConfigError("--private-key requires --certificate")
        return
    try:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(options.certificate, options.private_key, refuse_password)
    except OSError as error:
        reason = "they must be in PEM format and match" if isinstance(error, ssl.SSLError) else error.strerror
        raise ConfigError(f"cannot load the certificate {options.certificate} and its private key: {reason}") from None


class _Worker:
    """A worker process. It reports its start on `pipe`, and stops when the supervisor's end of the pipe closes."""

    def __init__(
        self, factory: ApplicationFactory, options: ServerOptions, listener: socket.socket, number: int
    ) -> None:
        self.pipe, theirs = _PROCESSES.Pipe()
        arguments = factory, options, listener, number, theirs
        self.process: BaseProcess = _PROCESSES.Process(target=_work, args=arguments, daemon=True)
        self.process.start()
        theirs.close()

    def wait_until_ready(self) -> None:
        try:
            error = self.pipe.recv()
        except EOFError:
            error = InternalError("a worker process died while starting; see the log above")
        if error is not None:
            raise error


def _work(
    factory: ApplicationFactory, options: ServerOptions, listener: socket.socket, number: int, pipe: Connection
) -> None:
    logs.configure(options.role, f"worker{number}", "info", None)
    logging.getLogger("uvicorn").setLevel(logging.ERROR)  # any peer could flood the log with its warnings
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # a terminal signals all processes; the supervisor decides
    raise_descriptor_limit(8 * options.limits.connections)
    try:
        application = factory(number)
    except DfsError as error:
        pipe.send(error)
        return
    with closing(application), closing(Bridge(application, options.limits, options.proxies)) as bridge:
        server = uvicorn.Server(uvicorn_config(bridge, options))

        def stop_with_supervisor() -> None:
            wait([pipe])
            server.should_exit = True

        threading.Thread(target=stop_with_supervisor, daemon=True).start()
        gc.freeze()  # the garbage collector need not scan the loaded modules again
        pipe.send(None)
        server.run([listener])
    os._exit(0)  # do not wait for handlers that outlasted the shutdown; they have committed nothing


def uvicorn_config(bridge: Bridge, options: ServerOptions) -> uvicorn.Config:
    protocol: Any = partial(LimitedProtocol, limits=options.limits)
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
        timeout_graceful_shutdown=SHUTDOWN_S,
        ssl_certfile=options.certificate,
        ssl_keyfile=options.private_key,
    )

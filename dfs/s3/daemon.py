"""The supervisor process of the gateway, which starts the workers, publishes metrics and expires uploads."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from typing import Final

from dfs.client import DfsClient
from dfs.errors import DfsError
from dfs.http.server import ServerOptions, serve
from dfs.log import get_logger
from dfs.net.metrics_port import MetricsPort, metrics_renderer
from dfs.s3.context import Settings
from dfs.s3.gateway import Gateway
from dfs.s3.metrics import Counters
from dfs.s3.uploads import expire_uploads

EXPIRY_INTERVAL_S: Final = 3600.0

log = get_logger(__name__)


def run(
    node: DfsClient,
    settings: Settings,
    options: ServerOptions,
    *,
    metrics_address: str | None,
    upload_expiry_s: float,
    on_ready: Callable[[str], None],
) -> None:
    """Serve until SIGTERM or SIGINT. Each worker gets a copy of `node`, a client that holds the cluster secret."""
    counters, stopped = Counters.allocate(options.workers), threading.Event()
    with ExitStack() as stack:
        if metrics_address is not None:
            stack.enter_context(closing(MetricsPort(metrics_address, metrics_renderer(counters.families))))
        arguments = node, settings.root, upload_expiry_s, stopped
        threading.Thread(target=_keep_expiring, args=arguments, name="dfs upload expiry", daemon=True).start()
        stack.callback(stopped.set)
        serve(partial(Gateway, node, settings, counters), options, on_ready)


def _keep_expiring(node: DfsClient, root: str, expiry_s: float, stopped: threading.Event) -> None:
    while not stopped.is_set():
        try:
            expire_uploads(node, root, int((time.time() - expiry_s) * 1000))
        except DfsError as error:
            log.warning("upload_expiry_failed", directory=root, reason=error.message)
        stopped.wait(min(EXPIRY_INTERVAL_S, expiry_s))

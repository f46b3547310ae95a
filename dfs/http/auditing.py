"""What a gateway tells the masters' audit log: the HTTP client behind each change, and the requests that it denies."""

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from msgspec.structs import replace

from dfs.client import DfsClient
from dfs.client.core import Core
from dfs.client.rpc.interceptors import Interceptor, Send
from dfs.errors import DfsError
from dfs.http.messages import Request
from dfs.net import messages as m
from dfs.net.attributes import UMASK
from dfs.net.security.auth import ClusterKey
from dfs.net.security.forwarding import HttpOrigin, forwarded
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger
from dfs.system.waits import Event

REPORT_EVERY_S: Final = 0.2
REPORT_TIMEOUT_S: Final = 2.0
QUEUED_MAX: Final = 100  # denials of one key, or of all unauthenticated clients, that wait; further ones are counted
TEXT_MAX: Final = 1024  # characters of a reported path or reason

_origin: ContextVar[HttpOrigin | None] = ContextVar("origin", default=None)

log = get_logger(__name__)


@contextmanager
def on_behalf_of(request: Request) -> Iterator[None]:
    """Attribute the changes that this thread makes through a `ForwardingClient` to the client of a request."""
    token = _origin.set(HttpOrigin(request.peer, request.id))
    try:
        yield
    finally:
        _origin.reset(token)


class ForwardHttpOrigin(Interceptor):
    """Sends each mutation with its HTTP client's address."""

    def __init__(self, secret: ClusterKey, key_id: bytes) -> None:
        self._secret, self._key_id = secret, key_id

    def wrap_send(self, send: Send) -> Send:
        def send_forwarded(message: m.Message, deadline: Deadline) -> tuple[m.Message, bool]:
            origin = _origin.get()
            if origin is None or not isinstance(message, m.Mutation):
                return send(message, deadline)
            return send(forwarded(self._secret, self._key_id, message, origin), deadline)

        return send_forwarded


class UsualUmask(Interceptor):
    """Creates entries with the umask 022. A gateway's own umask protects its local files, and is not its clients'."""

    def wrap_send(self, send: Send) -> Send:
        def send_with_umask(message: m.Message, deadline: Deadline) -> tuple[m.Message, bool]:
            new = getattr(message, "attributes", None)
            if new is not None and new.umask is not None:
                message = replace(message, attributes=replace(new, umask=UMASK))
            return send(message, deadline)

        return send_with_umask


class ForwardingClient(DfsClient):
    """A client with the settings of `node`, which holds the cluster secret. It acts as `key`, or else as `node`."""

    def __init__(self, node: DfsClient, key: m.KeyRecord | None) -> None:
        access = node.access
        if key is not None:
            with node.as_key(key) as plain:
                access = plain.access
        forward = ForwardHttpOrigin(node._core.key, b"" if key is None else key.key_id)
        self._attach(Core(access, interceptors=[UsualUmask(), forward], **node._core.options))


class DenialReporter:
    """Sends denials to the leader from a thread that starts with the first, so that no response waits. Thread-safe."""

    def __init__(self, node: DfsClient) -> None:
        self._node = node
        self._lock, self._closed = threading.Lock(), Event()
        self._queued: list[m.DeniedRequest] = []
        self._counts: Counter[tuple[bytes, bool]] = Counter()  # of the queued and the omitted denials
        self._unsent: list[m.DeniedRequest] = []  # taken from the queue; they stay while no leader answers
        self._thread: threading.Thread | None = None

    def add(self, request: Request, denial: m.DeniedRequest) -> None:
        group = denial.key_id if denial.is_authenticated else b"", denial.is_authenticated
        texts = {name: getattr(denial, name)[:TEXT_MAX] for name in ("operation", "path", "reason")}
        with self._lock:
            self._counts[group] += 1
            if self._counts[group] <= QUEUED_MAX:
                self._queued.append(replace(denial, client=request.peer, request_id=request.id, **texts))
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="dfs-denials", daemon=True)
                self._thread.start()

    def close(self) -> None:
        """Try once more to send the queued denials."""
        self._closed.set()
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        is_last = False
        while not is_last:
            is_last = self._closed.wait(REPORT_EVERY_S)
            try:
                self.flush()
            except Exception:  # a bug, which must not end the reports
                log.exception("denials_not_reported")
                self._unsent.clear()

    def flush(self) -> None:
        """Send what was left over, and then the queue. Only one thread may call this."""
        if not self._send():
            return
        with self._lock:
            self._unsent, counts, self._queued, self._counts = self._queued, self._counts, [], Counter()
        self._unsent += [
            m.DeniedRequest(*group, omitted=count - QUEUED_MAX) for group, count in counts.items() if count > QUEUED_MAX
        ]
        self._send()

    def _send(self) -> bool:
        while self._unsent:
            report = m.ReportDenials(tuple(self._unsent[: m.REPORTED_DENIALS_MAX]))
            try:
                self._node._core.masters.call(report, m.Done, Deadline.after(REPORT_TIMEOUT_S))
            except DfsError:
                return False
            del self._unsent[: m.REPORTED_DENIALS_MAX]
        return True

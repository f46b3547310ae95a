"""Fail chosen requests of every client in this process, at once, as if their retries had used up the timeout."""

import enum
import threading
from contextlib import contextmanager
from typing import NamedTuple

from msgspec.structs import force_setattr

from dfs import errors
from dfs.client.read.chunks import ReplicaReader
from dfs.client.rpc.masters import Masters
from dfs.net import messages as m

OS_ERRORS = (errors.ConnectionFailed, errors.DeadlineExceeded)
ERRORS = (*OS_ERRORS, errors.NoQuorum, errors.Overloaded)
CHUNK_READ = "a chunk read"
BACKGROUND = (m.KeepWrites, m.AbandonWrites)  # other threads send these at any time


class Span(enum.Enum):
    """Which requests fail after the first."""

    ONE = "no other request"
    REST = "all later requests"
    CHUNK_READS = "all later chunk reads"


class Fault(NamedTuple):
    index: int  # of the first request that fails
    span: Span
    error: type[errors.DfsError]


def all_faults(requests):
    """Return each error with each span, at each of a call's requests."""
    return [
        Fault(index, span, error)
        for index, request in enumerate(requests)
        for span in Span
        if span is not Span.CHUNK_READS or request == CHUNK_READ
        for error in ERRORS
    ]


def sampled_faults(requests):
    """Return the fault at each request that is the most likely to be hidden, and a few that last.

    That is a single error, because no later request reports it, and an `OSError`, because most handlers catch it. A
    failed chunk read is repeated, so all later ones fail too.
    """
    single = [
        Fault(index, Span.CHUNK_READS if request == CHUNK_READ else Span.ONE, OS_ERRORS[index % len(OS_ERRORS)])
        for index, request in enumerate(requests)
    ]
    return [*single, Fault(0, Span.REST, errors.NoQuorum), Fault(len(requests) // 2, Span.REST, errors.Overloaded)]


class Injector:
    """Sees the requests to the masters and the chunk reads of the clients that are created after it."""

    def __init__(self, patch):
        self._lock = threading.Lock()
        self._requests = self._fault = None
        call, ask, read = Masters.call_reporting_resends, Masters.ask, ReplicaReader.read

        def call_leader(masters, message, deadline, **options):
            self._before_message(message, deadline)
            return call(masters, message, deadline, **options)

        def ask_master(masters, address, message, reply, deadline):
            self._before_message(message, deadline)
            return ask(masters, address, message, reply, deadline)

        def read_chunk(reader, reading, **options):
            if not reading.extent.content and (error := self._error_for(CHUNK_READ)):
                raise error("injected outage", handle=reading.extent.handle.hex())
            return read(reader, reading, **options)

        patch.setattr(Masters, "call_reporting_resends", call_leader)
        patch.setattr(Masters, "ask", ask_master)
        patch.setattr(ReplicaReader, "read", read_chunk)
        patch.setattr(ReplicaReader, "_preferred", lambda *_: None)  # disables the fast paths around `read`

    @contextmanager
    def injecting(self, fault=None):
        """Yield the list to which the name of each request in the block is added."""
        self._fault, self._requests = fault, []
        try:
            yield self._requests
        finally:
            with self._lock:
                self._requests = None

    def _before_message(self, message, deadline):
        if not isinstance(message, BACKGROUND) and (error := self._error_for(type(message).__name__)):
            force_setattr(deadline, "at_s", 0.0)  # ends the caller's own retry loop
            raise error("injected outage")

    def _error_for(self, request):
        with self._lock:
            if self._requests is None:
                return None
            index, fault = len(self._requests), self._fault
            self._requests.append(request)
        if fault is None or index < fault.index:
            return None
        is_lasting = fault.span is Span.REST or (fault.span is Span.CHUNK_READS and request == CHUNK_READ)
        return fault.error if index == fault.index or is_lasting else None

"""An in-process chunk server for tests, with a real store and a loopback port but no heartbeats."""

import contextlib
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from dfs.admin.local.ports import free_ports
from dfs.chunk.erasure.layouts import Lookup
from dfs.chunk.serving.service import ChunkService
from dfs.chunk.storage.disk import measure_space
from dfs.chunk.storage.replicas import Space
from dfs.chunk.storage.store import FileStore
from dfs.client.write.chunks import WriteTarget
from dfs.errors import DfsError
from dfs.net.blocking.channel import Channel, expect
from dfs.net.blocking.listener import Listener, ServeLimits, serve_forever
from dfs.net.blocking.local import LocalListener
from dfs.net.messages import ErrorReply, LocateGroup, LocateGroupReply, ReadChunk, ReadChunkReply
from dfs.net.parts import ServerInfo
from dfs.net.security.auth import ClusterKey, Rights, sign_token
from dfs.rules.ids import ChunkHandle, new_chunk_handle
from dfs.runtime.clock import Deadline

KEY = ClusterKey.from_secret(b"0" * 64, "test")
LIMITS = ServeLimits(drain_s=0.0)


class LoopbackChunkServer:
    """A chunk server on one or more temporary directories."""

    def __init__(self, path: Path, *others: Path, fsync: bool = False) -> None:
        self.path = path
        self.free: int | None = None
        self.store = FileStore([path, *others], "test", disk_reserve=0, fsync=fsync, probe=self._probe)
        self.listener = Listener.bind(f"127.0.0.1:{free_ports(1)[0]}")  # the port is not reused after close
        self.address = self.listener.address
        self.locate_group: Lookup = lambda _: LocateGroupReply(None)  # stands in for the masters
        self.service = ChunkService(
            store=self.store, key=KEY, name=path.name, address=self.address, locate_group=self._locate
        )
        self.connections = 0
        self.talking: set[Channel] = set()  # connections whose threads are still running
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()
        self._door: threading.Thread | None = None
        self._listeners = [self.listener]

    def open_local_socket(self) -> None:
        """Start accepting local clients on the Unix socket."""
        self._listeners.append(LocalListener.open(self.store.server_id))
        arguments = (self._listeners[-1], KEY, self.service.local.handle, LIMITS, self._stop)
        self._door = threading.Thread(target=serve_forever, args=arguments, daemon=True)
        self._door.start()

    def _locate(self, request: LocateGroup) -> LocateGroupReply:
        return self.locate_group(request)

    def _probe(self, path: Path) -> Space:
        return measure_space(path) if self.free is None else Space(10**9, self.free)

    def _serve(self) -> None:
        serve_forever(self.listener, KEY, self._handle, LIMITS, self._stop, gate=self.service.gate)

    def _handle(self, channel: Channel) -> None:
        self.connections += 1
        self.talking.add(channel)
        try:
            self.service.handle(channel)
        finally:
            self.talking.discard(channel)

    def close(self) -> None:
        self._stop.set()
        for listener in self._listeners:
            listener.close()
        self._thread.join(20)
        if self._door is not None:
            self._door.join(20)
        self.service.close()
        self.store.close()

    def temporaries(self) -> list[str]:
        return [path.name for path in (self.path / "tmp").iterdir()]


@contextlib.contextmanager
def loopback_servers(directory: Path, *names: str) -> Iterator[list[LoopbackChunkServer]]:
    """Run one server per name, each in its own subdirectory of `directory`."""
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(contextlib.closing(LoopbackChunkServer(directory / name))) for name in names]


def soon(seconds: float = 20.0) -> Deadline:
    return Deadline.after(seconds)


def token(handle: ChunkHandle, rights: Rights, lifetime_s: float = 60.0) -> bytes:
    return sign_token(KEY, handle, rights, int((time.time() + lifetime_s) * 1000))


def info(server: LoopbackChunkServer) -> ServerInfo:
    """Return the `ServerInfo` that a client would receive for the server."""
    return ServerInfo(server.store.server_id, server.path.name, server.address, "", is_alive=True)


def target_on(servers: list[LoopbackChunkServer], lifetime_s: float = 60.0) -> WriteTarget:
    """Return a write target for a new chunk on these servers, in chain order."""
    handle = new_chunk_handle()
    return WriteTarget(handle, token(handle, Rights.WRITE, lifetime_s), tuple(map(info, servers)))


def read(
    channel: Channel, handle: ChunkHandle, offset: int, length: int, rights: bytes | None = None
) -> tuple[ReadChunkReply, bytes]:
    request = ReadChunk(handle, rights or token(handle, Rights.READ), offset, length)
    channel.send(request, soon(), request_id=3)
    received = channel.receive(soon())
    reply = expect(received.message, ReadChunkReply)
    data = bytearray(received.payload_size)
    channel.receive_into(memoryview(data), soon())
    return reply, bytes(data)


def refusal(channel: Channel) -> DfsError:
    received = channel.receive(soon())
    assert isinstance(received.message, ErrorReply), received
    return received.message.error()

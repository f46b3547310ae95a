"""A SOCKS5 proxy for a test's own nodes on loopback, which can stand for a slow link.

Like `ssh -D`, it accepts bytes at once and delivers them later, so a sender cannot see their progress.
"""

import contextlib
import queue
import socket
import struct
import threading
import time
from collections import Counter

PACKET_SIZE = 4096
JOIN_S = 60.0


class SlowProxy:
    """All connections share `rate` bytes per second in each direction. `slow_ports` limits the rate to those ports."""

    def __init__(self, rate=None, slow_ports=None, port=0):
        self.rate, self.slow_ports = rate, slow_ports
        self.flowing = threading.Event()
        self.flowing.set()
        self.accepted = Counter()  # bytes by direction: "up" or "down"
        self.delivered = Counter()
        self.targets = []
        self._listening = socket.create_server(("127.0.0.1", port))
        self.url = f"socks5://127.0.0.1:{self._listening.getsockname()[1]}"
        self._free_at_s = {"up": 0.0, "down": 0.0}
        self._lock, self._sockets, self._threads = threading.Lock(), [], []
        self._start(self._accept)

    def _start(self, work, *arguments):
        def run():
            with contextlib.suppress(OSError, struct.error):
                work(*arguments)

        thread = threading.Thread(target=run)
        thread.start()
        self._threads.append(thread)

    def _accept(self):
        while True:
            self._sockets.append(near := self._listening.accept()[0])
            self._start(self._connect, near)

    def _connect(self, near):
        def take(size):
            return near.recv(size, socket.MSG_WAITALL)

        take(struct.unpack("xB", take(2))[0])
        near.sendall(b"\5\0")
        (kind,) = struct.unpack("xxxB", take(4))
        host = socket.inet_ntoa(take(4)) if kind == 1 else take(take(1)[0]).decode()
        (port,) = struct.unpack(">H", take(2))
        self.targets.append(f"{host}:{port}")
        near.sendall(b"\5\0\0\1" + bytes(6))  # before it connects, as OpenSSH does
        try:
            self._sockets.append(far := socket.create_connection(("127.0.0.1", port)))
        except OSError:
            near.shutdown(socket.SHUT_RDWR)
            return
        for source, sink, direction in ((near, far, "up"), (far, near, "down")):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            buffered = queue.SimpleQueue()
            self._start(self._read, source, buffered, direction)
            self._start(self._deliver, sink, buffered, direction, self.slow_ports is None or port in self.slow_ports)

    def _read(self, source, buffered, direction):
        try:
            while data := source.recv(PACKET_SIZE):
                with self._lock:
                    self.accepted[direction] += len(data)
                buffered.put(data)
        finally:
            buffered.put(b"")

    def _deliver(self, sink, buffered, direction, is_slow):
        while data := buffered.get():
            if is_slow and (rate := self.rate):
                with self._lock:
                    due_s = max(time.monotonic(), self._free_at_s[direction]) + len(data) / rate
                    self._free_at_s[direction] = due_s
                time.sleep(max(0.0, due_s - time.monotonic()))
            if is_slow:
                self.flowing.wait()
            sink.sendall(data)
            with self._lock:
                self.delivered[direction] += len(data)
        sink.shutdown(socket.SHUT_RDWR)

    def drop_connections(self):
        """End all connections, and lose what they have buffered."""
        for sock in list(self._sockets):
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def __enter__(self):
        return self

    def __exit__(self, *_error):
        self.rate = None
        self.flowing.set()
        with contextlib.suppress(OSError):
            self._listening.shutdown(socket.SHUT_RDWR)
        self.drop_connections()
        for thread in self._threads:
            thread.join(JOIN_S)
        for sock in (self._listening, *self._sockets):
            sock.close()

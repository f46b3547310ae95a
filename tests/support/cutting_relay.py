"""A TCP relay to a test's own server on loopback, which counts what clients send and cuts their connections."""

import contextlib
import socket
import threading

PIECE_SIZE = 64 * 1024
JOIN_S = 60.0


class CuttingRelay:
    """When `sent` reaches the first of `cuts`, all connections end, and new ones are refused until `restore`."""

    def __init__(self, target_port):
        self.target_port = target_port
        self.sent = 0
        self.cuts = []
        self.is_cut = False
        self.stays_cut = True  # otherwise, new connections are accepted at once
        self.cut_reply = None  # the first reply that contains these bytes also causes a cut, and is lost
        self.before_cut = lambda: None
        self._listening = socket.create_server(("127.0.0.1", 0))
        self.port = self._listening.getsockname()[1]
        self._lock = threading.Lock()
        self._sockets = []
        self._threads = []
        self._start(self._accept)

    def restore(self):
        self.is_cut = False

    def _start(self, work, *arguments):
        def run():
            with contextlib.suppress(OSError):
                work(*arguments)

        thread = threading.Thread(target=run)
        thread.start()
        self._threads.append(thread)

    def _accept(self):
        while True:
            near, _ = self._listening.accept()
            far = socket.socket()
            with self._lock:
                self._sockets += [near, far]
                if self.is_cut or far.connect_ex(("127.0.0.1", self.target_port)):
                    near.close()
                    continue
            self._start(self._forward, near, far, self._send_request)
            self._start(self._forward, far, near, self._send_reply)

    def _forward(self, source, sink, send):
        try:
            while data := source.recv(PIECE_SIZE):
                send(sink, data)
        finally:
            sink.shutdown(socket.SHUT_WR)

    def _send_request(self, sink, data):
        sink.sendall(data)
        with self._lock:
            self.sent += len(data)
            if self.cuts and self.sent >= self.cuts[0]:
                del self.cuts[0]
                self._cut()

    def _send_reply(self, sink, data):
        with self._lock:
            if self.cut_reply and self.cut_reply in data:
                self.cut_reply = None
                self._cut()
        sink.sendall(data)

    def _cut(self):
        self.before_cut()
        self._end_connections()
        self.is_cut = self.stays_cut

    def _end_connections(self):
        while self._sockets:
            with self._sockets.pop() as sock, contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def __enter__(self):
        return self

    def __exit__(self, *_error):
        with self._listening:
            self._listening.shutdown(socket.SHUT_RDWR)
        self._threads[0].join(JOIN_S)
        with self._lock:
            self._end_connections()
        for thread in self._threads:
            thread.join(JOIN_S)

"""Sends one response, and frees the slots and the memory of its request while it waits for a slow client."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from functools import partial
from typing import Any, Final

from dfs.http.capacity import Holding
from dfs.http.messages import Request, Response
from dfs.http.pieces import PIECE_S, PIECE_SIZE, PIECE_SIZE_MIN, Pace, Pieces
from dfs.http.protocol import Reception
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

type Send = Callable[[dict[str, Any]], Awaitable[None]]
type Stream = Pieces | Generator[bytes]
type Piece = bytes | memoryview

SEND_SIZE: Final = 256 * 1024  # bytes per write
SLOW_SEND_SIZE: Final = 64 * 1024  # the same until the client keeps up; each buffer of TLS grows to a multiple of it
SLOW_PATIENCE_S: Final = 2 * PIECE_S  # for a slow client to accept a piece, before the rest of it is freed

log = get_logger(__name__)


class Sender:
    def __init__(self, send: Send, reception: Reception, holding: Holding) -> None:
        self._send, self._reception, self._flow, self._holding = send, reception, reception.flow, holding
        self._sent_size, self._is_sent = 0, False
        self._is_buffer_small, self._is_tls = True, False
        self._pace: Pace | None = None  # once the client has been late
        self._ahead: asyncio.Future[Piece | None] | None = None

    async def respond(self, request: Request, response: Response) -> None:
        body, headers, self._is_tls = response.body, response.headers, request.is_tls
        if not isinstance(body, bytes):
            self._is_buffer_small = isinstance(body, Pieces)
        elif response.status not in (204, 304):
            self._is_buffer_small = (size := len(body)) <= PIECE_SIZE_MIN
            headers.setdefault("Content-Length", str(size))
        try:
            if self._flow.write_paused and not await self._has_room() and isinstance(body, Pieces):
                body.go_back(0)  # the request was pipelined behind a response that the client has not read
            encoded = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers.items()]
            await self._send({"type": "http.response.start", "status": response.status, "headers": encoded})
            if isinstance(body, bytes):
                await self._write(b"" if request.method == "HEAD" else body, is_last=True)
                if self._flow.write_paused and not await self._has_room():
                    await self._flow.drain()
            else:
                await self._stream(body)
        finally:
            if response.on_sent is not None:  # after this iteration, in which the transport may still have to send
                asyncio.get_running_loop().call_soon(response.on_sent, self._sent_size, self._is_sent)

    async def _write(self, data: Piece, *, is_last: bool) -> None:
        await self._send({"type": "http.response.body", "body": data, "more_body": not is_last})
        if not self._reception.peer.is_lost:
            self._sent_size, self._is_sent = self._sent_size + len(data), is_last

    def _patience(self) -> Deadline:
        return Deadline.after(self._holding.patience_s() if self._pace is None else SLOW_PATIENCE_S)

    async def _has_room(self, deadline: Deadline | None = None) -> bool:
        """Wait for room in the connection's write buffer. If the client is late, give way and return False."""
        with suppress(TimeoutError):
            async with asyncio.timeout((deadline or self._patience()).remaining_s()):
                await self._flow.drain()
                return True
        self._holding.give_way(is_buffer_small=self._is_buffer_small)
        self._reception.queue.shorten()
        self._pace = Pace()
        return False

    async def _stream(self, pieces: Stream) -> None:
        """Send what a `DirectSender` leaves. After an error, the server closes the connection."""
        direct = self._reception.lend_socket() if self._pace is None and _blocks(pieces) else None
        try:
            if direct is not None:
                self._ahead = self._holding.start(partial(direct.send, pieces, self._holding.patience_s))
                await self._ahead
            deadline = None if direct is None else direct.deadline
            while not self._reception.peer.is_lost and await self._send_piece(pieces, deadline):
                deadline = None
            await self._write(b"", is_last=True)
        except Exception as error:  # noqa: BLE001 - the status has been sent, so only a short body can report it
            log.warning("response_incomplete", reason=str(error))
        finally:
            if self._ahead is not None:
                await asyncio.gather(self._ahead, return_exceptions=True)
            self._sent_size += 0 if direct is None else direct.sent_size
            if isinstance(pieces, Pieces):
                pieces.close()
            else:
                await self._holding.start(pieces.close)

    async def _send_piece(self, pieces: Stream, deadline: Deadline | None) -> bool:
        """Send the next piece, or what a late client has accepted of it. Return False if there is none."""
        if (piece := await self._next(pieces)) is None:
            return False
        queue, began_s, sent_before = self._reception.queue, time.monotonic(), self._sent_size
        if self._pace is None and queue.is_long and _blocks(pieces):
            self._ahead = self._holding.start(partial(next, pieces, None))
        may_stop = isinstance(pieces, Pieces) and pieces.piece_size > PIECE_SIZE_MIN
        unsent_size = await self._offer(piece, deadline or self._patience(), may_stop=may_stop)
        del piece
        if unsent_size is not None and isinstance(pieces, Pieces):
            pieces.go_back(unsent_size + (0 if self._ahead is None else len(await self._next(pieces) or b"")))
            await self._flow.drain()
        if self._pace is not None:
            self._pace.record(self._sent_size - sent_before, time.monotonic() - began_s)
        if self._pace is None or self._pace.piece_size == PIECE_SIZE:
            queue.lengthen()
        return True

    async def _next(self, pieces: Stream) -> Piece | None:
        if self._ahead is None:
            if not _blocks(pieces):
                return next(pieces, None)
            if self._pace is not None and isinstance(pieces, Pieces):
                pieces.piece_size = self._pace.piece_size
            self._ahead = self._holding.start(partial(next, pieces, None))
        piece = await self._ahead
        self._ahead = None
        return piece

    async def _offer(self, piece: Piece, deadline: Deadline, *, may_stop: bool) -> int | None:
        """Write a piece. If the client is late and `may_stop`, return the number of bytes that are left."""
        rest = memoryview(piece)
        size = self._reception.send_now(rest)
        self._sent_size, rest = self._sent_size + size, rest[size:]
        while rest:
            size = SEND_SIZE if self._reception.queue.is_long else SLOW_SEND_SIZE
            # A view in the transport's buffer would keep the whole piece. TLS encrypts it at once.
            await self._write(rest[:size] if self._is_tls else bytes(rest[:size]), is_last=False)
            rest = rest[size:]
            if self._flow.write_paused and not await self._has_room(deadline):
                if may_stop:
                    return len(rest)
                await self._flow.drain()
        return None


def _blocks(pieces: Stream) -> bool:
    return not isinstance(pieces, Pieces) or pieces.needs_read

"""The connections among the masters: which one is reached by which link, dialling, accepting, and silent links.

Of two masters the one with the greater name dials. Nothing leaves before the journal records that it depends on are
durable. Only the configured address is bound.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from dfs.clock import draw
from dfs.errors import AuthenticationFailed, ProtocolError
from dfs.feature_level import LEVEL
from dfs.log import get_logger
from dfs.net.resolver import NAMES
from dfs.net.sockets import NAME_WAIT_S, bind_error, listening_place, name_error, split_bind_address
from dfs.raft.journal import Journal
from dfs.raft.link import Link, LinkSession, pack_name
from dfs.raft.wire import ABOUT_LEADERSHIP, Life, Ping, RaftMessage, Refused, encode_raft

if TYPE_CHECKING:
    from dfs.raft.message_filter import MessageFilter

CONNECT_TIMEOUT_S = 0.5  # a lost SYN is sent again sooner than the kernel would
RETRY_MIN_S, RETRY_MAX_S = 0.05, 0.15  # between two attempts to reach a master
REFUSED_RETRY_S = 2.0  # after a refusal by either side, or a bug: a person must act first
HUNG_UP_MAX = 3  # times in a row that a master closes a connection without a word: then that is a refusal, too
SAY_AGAIN_S = 60.0  # between two lines in the log about the same refusal
PING_AFTER_S = 0.25  # of silence
UNPROVED_LINKS_MAX = 64  # accepted connections that have not authenticated
CLOSING_TURNS = 8  # of the loop: accepted, made, aborted, lost, with some to spare

_log = get_logger(__name__)


class RaftTransport:
    """Links by the name of the other master."""

    def __init__(self, *, name: str, peers: Mapping[str, str], key: bytes, dead_after_s: float) -> None:
        self._name, self._address, self._key = name, peers[name], key
        self._addresses = {peer: address for peer, address in peers.items() if peer != name}
        self._members = frozenset(peers)
        for member in peers:
            pack_name(member)
        self._dead_after_s = dead_after_s
        self._links: dict[str, Link] = {}
        self._unproved: set[Link] = set()  # or not welcome
        self._dial_after_s: dict[str, float] = {}  # by peer: a person must act first
        self._hung_up: dict[str, int] = {}  # how often in a row a master closed a connection without a word
        self._said: dict[tuple[str, str], float] = {}  # refusals in the log: by peer and reason, when
        self._server: asyncio.Server | None = None
        self._dialers: list[asyncio.Task[None]] = []
        self._missing: dict[str, asyncio.Event] = {}  # set while a master that this one dials has no link
        self.filter: MessageFilter
        self._journal: Journal
        self._on_messages: Callable[[], None] = lambda: None
        self._is_closed = False

    @property
    def peers(self) -> tuple[str, ...]:
        return tuple(self._addresses)

    @property
    def connected(self) -> tuple[str, ...]:
        return tuple(self._links)

    @property
    def durable(self) -> int:
        """The last journal record on disk: what waits for it may leave."""
        return self._journal.durable

    async def start(self, judge: MessageFilter, journal: Journal, on_messages: Callable[[], None]) -> None:
        """Listen and dial; raise `ConfigError` when the address cannot be bound."""
        self.filter, self._journal, self._on_messages = judge, journal, on_messages
        loop = asyncio.get_running_loop()
        place, port = listening_place(self._address), split_bind_address(self._address)[1]
        try:
            self._server = await loop.create_server(self._accept, place.host, port)
        except OSError as error:
            raise bind_error(self._address, error) from None
        for peer in self._addresses:
            if self._name > peer:
                self._missing[peer] = asyncio.Event()
                self._missing[peer].set()
                self._dialers.append(loop.create_task(self._dial_forever(peer), name=f"raft-dial-{peer}"))

    def close(self) -> None:
        self._is_closed = True
        for dialer in self._dialers:
            dialer.cancel()
        if self._server is not None:
            self._server.close()
        for link in [*self._links.values(), *self._unproved]:
            link.abort()

    async def drain(self) -> None:
        """Let connections that were just being made when `close` was called be made and dropped, not leaked."""
        for _ in range(CLOSING_TURNS):
            await asyncio.sleep(0)

    def _accept(self) -> Link:
        link = Link(self, LinkSession(self._key, self._name, self._members, None))
        if len(self._unproved) >= UNPROVED_LINKS_MAX:
            oldest = min(self._unproved, key=lambda other: other.received_at_s)
            oldest.abort()
            self._unproved.discard(oldest)
        self._unproved.add(link)
        if self._is_closed:
            link.abort()
        return link

    async def _dial_forever(self, peer: str) -> None:
        while not self._is_closed:
            await self._missing[peer].wait()
            try:
                if time.monotonic() >= self._dial_after_s.get(peer, 0.0):
                    await self._dial(peer)
            except Exception:  # noqa: BLE001 - the root of a task: without it these two masters never meet again
                _log.exception("raft_dial_failed", peer=peer)
                self._wait_with(peer)
            await asyncio.sleep(RETRY_MIN_S + draw() * (RETRY_MAX_S - RETRY_MIN_S))

    def _wait_with(self, peer: str) -> None:
        self._dial_after_s[peer] = time.monotonic() + REFUSED_RETRY_S

    async def _dial(self, peer: str) -> None:
        """Connect and wait until the link is welcome or has failed. Of a name's addresses each gets its turn."""
        host, port = split_bind_address(self._addresses[peer])
        loop = asyncio.get_running_loop()
        try:
            place = (await NAMES.places_soon(host, NAME_WAIT_S))[0]
        except (OSError, UnicodeError) as error:
            if self._is_news(peer, "name"):
                _log.warning("raft_name_failed", peer=peer, reason=name_error(self._addresses[peer], error).message)
            return
        link = Link(self, LinkSession(self._key, self._name, self._members, peer))
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await loop.create_connection(lambda: link, place.host, port)
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await link.settled.wait()
        except OSError:
            NAMES.failed(host, place)
            return
        finally:
            if not link.is_welcome:
                link.abort()
        self._hung_up[peer] = 0 if link.is_welcome else self._hung_up.get(peer, 0) + 1
        if self._hung_up[peer] >= HUNG_UP_MAX:
            self._wait_with(peer)

    def link_up(self, link: Link) -> None:
        """Introduce this master; the link counts once the other one has done so, too."""
        if self._is_closed:
            link.abort()
        elif link.introduces_itself:
            self._unproved.add(link)
            link.queue(0, encode_raft(self.filter.introduction()))
            link.flush(self.durable)
        else:
            self._meet(link, None)

    def _meet(self, link: Link, life: Life | None) -> None:
        refusal = self.filter.refusal(link.peer, life)
        if refusal is None:
            self._welcome(link, life)
            return
        reason, why = refusal
        self._unproved.add(link)
        link.failure = AuthenticationFailed(why)
        self.link_refused(link, why)
        if life is not None:
            link.queue(0, encode_raft(Refused(self._journal.term, reason, why)))
            link.flush(self.durable)
        asyncio.get_running_loop().call_later(REFUSED_RETRY_S, link.abort)  # while it is open the other does not dial

    def link_refused(self, link: Link, why: str) -> None:
        """Hear that this master does not listen to another one."""
        self._wait_with(link.peer)
        if self._is_news(link.peer, why):
            _log.warning("raft_link_refused", peer=link.peer, address=link.address, why=why)

    def refused_by(self, peer: str, why: str) -> None:
        """Hear that a master does not listen to this one."""
        self._wait_with(peer)
        if self._is_news(peer, why):
            _log.error("raft_refused", peer=peer, why=why)
        self.drop(peer)

    def drop(self, peer: str) -> None:
        if peer in self._links:
            self._links[peer].abort()

    def _is_news(self, peer: str, why: str) -> bool:
        now = time.monotonic()
        self._said = {key: at_s for key, at_s in self._said.items() if now - at_s < SAY_AGAIN_S}
        return self._said.setdefault((peer, why), now) == now

    def _welcome(self, link: Link, life: Life | None) -> None:
        peer = link.peer
        self._unproved.discard(link)
        link.welcome()
        old = self._links.pop(peer, None)
        if old is not None:
            old.abort()
            self._forget(peer)
        self._links[peer] = link
        if peer in self._missing:
            self._missing[peer].clear()
        _log.info("raft_link_up", peer=peer, address=link.address)
        self.filter.link_made(peer, life)
        self._on_messages()

    def link_down(self, link: Link) -> None:
        self._unproved.discard(link)
        if self._links.get(link.peer) is link:
            del self._links[link.peer]
            if link.peer in self._missing:
                self._missing[link.peer].set()
            _log.info("raft_link_down", peer=link.peer, address=link.address)
            self._forget(link.peer)

    def _forget(self, peer: str) -> None:
        if not self._is_closed:
            self.filter.link_lost(peer)

    def link_messages(self, link: Link, messages: list[RaftMessage]) -> None:
        if not messages or self._is_closed:
            return
        if not link.is_welcome and link.failure is None:
            first = messages.pop(0)
            if not isinstance(first, Life):
                raise ProtocolError(
                    f"master {link.peer} did not introduce itself; do all masters run the same version?"
                )
            self._meet(link, first)
        peer = link.peer
        if self._links.get(peer) is not link:
            return  # refused, or an old link of a master that has connected anew
        if len(messages) == 1 and type(messages[0]) in ABOUT_LEADERSHIP:
            self.filter.received(peer, messages[0])
            return  # it is answered, and nothing follows from it for journal and engine
        for message in messages:
            self.filter.received(peer, message)
        self._on_messages()

    def put(self, peer: str, message: RaftMessage, needed: int) -> bool:
        """Queue a message that may leave when journal record `needed` is durable."""
        link = self._links.get(peer)
        if link is None:
            return False
        link.queue(needed, encode_raft(message))
        return True

    def say(self, peer: str, message: RaftMessage) -> bool:
        """Send a message that speaks of the term alone, without waiting for a `flush`; return False without a link."""
        link = self._links.get(peer)
        if link is None:
            return False
        link.say(self._journal.vote_sequence, self._journal.durable, encode_raft(message))
        return True

    def broadcast(self, message: RaftMessage) -> None:
        encoded, needed = encode_raft(message), self._journal.vote_sequence
        for link in self._links.values():
            link.queue(needed, encoded)

    def flush(self) -> None:
        for link in tuple(self._links.values()):
            if link.has_waiting:
                link.flush(self.durable)

    def backlog(self, peer: str) -> int:
        """Return how many bytes wait for a master."""
        link = self._links.get(peer)
        return 0 if link is None else link.backlog

    def check_links(self) -> None:
        """Drop silent links, say something on idle ones."""
        now = time.monotonic()
        for peer, link in list(self._links.items()):
            if now - link.received_at_s > self._dead_after_s:
                _log.warning("raft_link_silent", peer=peer, address=link.address, silent_s=now - link.received_at_s)
                link.abort()
            elif now - link.sent_at_s > PING_AFTER_S:
                link.queue(0, encode_raft(Ping(self._journal.term, LEVEL)))

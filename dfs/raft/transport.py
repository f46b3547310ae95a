"""The connections between masters: dialing, accepting, keepalives and routing of messages by master name.

Of any two masters, the one with the greater name dials. Once the membership has changed, the other one dials too after
a delay, because it may be the only one that knows the address. A message is sent only after the journal records it
depends on are durable. The listener binds only the configured address.
"""

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import Protocol

from dfs.errors import AuthenticationFailed, ProtocolError
from dfs.net.aio.listening import stop_listening
from dfs.net.resolver import NAMES
from dfs.net.security.auth import ClusterKey
from dfs.net.security.port import REVIEW_S
from dfs.net.sockets import NAME_WAIT_S, bind_error, name_error, resolve_listen_address, split_bind_address
from dfs.raft.link import Link, LinkSession, TlsRequired, pack_name
from dfs.raft.storage.journal import Journal
from dfs.raft.wire import (
    READ_INDEX_MESSAGES,
    Introduction,
    Ping,
    RaftMessage,
    Refusal,
    Refused,
    encode_raft,
)
from dfs.rules.feature_level import STOP_AND_UPGRADE
from dfs.runtime.clock import random_fraction
from dfs.runtime.log import get_logger

CONNECT_TIMEOUT_S = 0.5  # retries a lost SYN sooner than the kernel would
TLS_HANDSHAKE_TIMEOUT_S = 1.5  # one more round trip, and the peer may have to create its certificate
RETRY_MIN_S, RETRY_MAX_S = 0.05, 0.15  # between connection attempts
SECOND_DIALER_DELAY_S = 0.2  # how long the master with the lesser name waits for the other one to dial
REFUSED_RETRY_S = 2.0  # backoff after a rejection by either side or a bug, which need operator action
HUNG_UP_MAX = 3  # this many consecutive connections closed without a message count as a rejection
LOG_REPEAT_S = 60.0  # minimum interval between log lines about the same rejection
PING_AFTER_S = 0.25  # idle time before a keepalive
PENDING_LINKS_MAX = 64  # accepted connections that have not authenticated
CLOSING_TURNS = 8  # event loop iterations for a connection to be accepted, established, aborted and lost, plus margin

_log = get_logger(__name__)


class PeerHandler(Protocol):
    """The message filter, which admits peers and receives their messages."""

    def introduction(self) -> Introduction: ...
    def refusal(self, peer: str, introduction: Introduction) -> tuple[Refusal, str] | None: ...
    def refused(self, reason: Refusal, why: str) -> Refused: ...
    def link_made(self, peer: str, introduction: Introduction) -> None: ...
    def link_lost(self, peer: str) -> None: ...
    def received(self, peer: str, message: RaftMessage) -> None: ...


class RaftTransport:
    """The connections to the other masters, by name."""

    def __init__(
        self, *, name: str, peers: Mapping[str, str], key: ClusterKey, dead_after_s: float, listen_address: str = ""
    ) -> None:
        self._name, self._address, self._key = name, listen_address or peers[name], key
        self.listed = {peer: address for peer, address in peers.items() if peer != name}  # from cluster.ini
        self._addresses = dict(self.listed)
        self._dials_all = False
        self._tries_listed: set[str] = set()  # peers whose next attempt goes to the address in cluster.ini
        for member in peers:
            pack_name(member)
        self._dead_after_s = dead_after_s
        self._links: dict[str, Link] = {}
        self._pending_links: set[Link] = set()  # unauthenticated or not accepted
        self._dial_after_s: dict[str, float] = {}  # end of the backoff, by peer
        self._tls_peers: set[str] = set()  # those that refused plaintext at the latest attempt
        self._review_at_s = 0.0
        self._lost_heard_at_s: dict[str, float] = {}  # by peer: when its last closed connection delivered data
        self._hung_up: dict[str, int] = {}  # consecutive connections that a peer closed without a message
        self._logged_at_s: dict[tuple[str, str], float] = {}  # when each (peer, rejection) was last logged
        self._server: asyncio.Server | None = None
        self._dialers: dict[str, asyncio.Task[None]] = {}
        self._missing: dict[str, asyncio.Event] = {}  # set while a peer that this master dials is disconnected
        self.filter: PeerHandler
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
        """The sequence number of the last journal record on disk. Messages that depend on it may be sent."""
        return self._journal.durable

    async def start(self, message_filter: PeerHandler, journal: Journal, on_messages: Callable[[], None]) -> None:
        """Start listening and dialing; raise `ConfigError` if the address cannot be bound."""
        self.filter, self._journal, self._on_messages = message_filter, journal, on_messages
        loop = asyncio.get_running_loop()
        place, port = resolve_listen_address(self._address), split_bind_address(self._address)[1]
        try:
            self._server = await loop.create_server(self._accept, place.host, port)
        except OSError as error:
            raise bind_error(self._address, error) from None
        self._update_dialers()

    def set_peers(self, addresses: Mapping[str, str], *, dials_all: bool) -> None:
        """Replace the masters to connect to. Established connections are kept."""
        wanted = {peer: address for peer, address in addresses.items() if peer != self._name}
        for peer, _ in self._addresses.items() - wanted.items():
            self._dial_after_s.pop(peer, None)
            self._hung_up.pop(peer, None)
            self._tries_listed.discard(peer)
        self._addresses, self._dials_all = wanted, dials_all
        if self._server is not None and not self._is_closed:
            self._update_dialers()

    def _update_dialers(self) -> None:
        wanted = [peer for peer in self._addresses if self._dials_all or self._name > peer]
        for peer in [peer for peer in self._dialers if peer not in wanted]:
            self._dialers.pop(peer).cancel()
            del self._missing[peer]
        for peer in wanted:
            if peer not in self._dialers:
                self._missing[peer] = asyncio.Event()
                if peer not in self._links:
                    self._missing[peer].set()
                dialer = self._dial_forever(peer, self._missing[peer])
                self._dialers[peer] = asyncio.get_running_loop().create_task(dialer, name=f"raft-dial-{peer}")

    def close(self) -> None:
        self._is_closed = True
        for dialer in self._dialers.values():
            dialer.cancel()
        if self._server is not None:
            stop_listening(self._server)
        self.drop_all()

    def drop_all(self) -> None:
        for link in [*self._links.values(), *self._pending_links]:
            link.abort()

    async def drain(self) -> None:
        """Let connections that were being established during `close` finish and be dropped, so that none leaks."""
        for _ in range(CLOSING_TURNS):
            await asyncio.sleep(0)

    def new_session(self, wanted: str | None, binding: str) -> LinkSession:
        keys = {number: keys.raft for number, keys in self._key.ring.refresh().for_nodes.items()}
        accepts_plaintext = not self._key.encryption.is_required
        return LinkSession(keys, self._name, None, wanted, binding=binding, accepts_plaintext=accepts_plaintext)

    def _accept(self) -> Link:
        link = Link(self, None)
        if len(self._pending_links) >= PENDING_LINKS_MAX:
            oldest = min(self._pending_links, key=lambda other: other.received_at_s)
            oldest.abort()
            self._pending_links.discard(oldest)
        self._pending_links.add(link)
        if self._is_closed:
            link.abort()
        return link

    async def _dial_forever(self, peer: str, missing: asyncio.Event) -> None:
        while not self._is_closed:
            await missing.wait()
            if self._name < peer:
                await asyncio.sleep(SECOND_DIALER_DELAY_S)
            try:
                if missing.is_set() and time.monotonic() >= self._dial_after_s.get(peer, 0.0):
                    await self._dial(peer)
            except Exception:  # noqa: BLE001 - task entry point: if it ended, these two masters would never reconnect
                _log.exception("raft_dial_failed", peer=peer)
                self._back_off(peer)
            await asyncio.sleep(RETRY_MIN_S + random_fraction() * (RETRY_MAX_S - RETRY_MIN_S))

    def _back_off(self, peer: str) -> None:
        if peer in self._addresses:
            self._dial_after_s[peer] = time.monotonic() + REFUSED_RETRY_S

    def _next_address(self, peer: str) -> str:
        """Alternate between the configuration's address and that in cluster.ini: either may be the outdated one."""
        self._tries_listed ^= {peer}
        address = self._addresses[peer]
        return address if peer in self._tries_listed else self.listed.get(peer, address)

    async def _dial(self, peer: str) -> None:
        """Connect to a master and wait until the connection is accepted or fails. Retries rotate through its IPs."""
        address = self._next_address(peer)
        host, port = split_bind_address(address)
        loop = asyncio.get_running_loop()
        try:
            place = (await NAMES.resolve_async(host, NAME_WAIT_S))[0]
        except (OSError, UnicodeError) as error:
            if self._is_new(peer, "name"):
                _log.warning("raft_name_failed", peer=peer, reason=name_error(address, error).message)
            return
        is_tls = self._key.encryption.is_required or peer in self._tls_peers
        link = Link(self, peer, dials_tls=is_tls)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await loop.create_connection(lambda: link, place.host, port)
            async with asyncio.timeout(TLS_HANDSHAKE_TIMEOUT_S if is_tls else CONNECT_TIMEOUT_S):
                await link.settled.wait()
        except OSError:
            NAMES.failed(host, place)
            return
        finally:
            if not link.is_accepted:
                link.abort()
        self._tls_peers.discard(peer)
        if isinstance(link.failure, TlsRequired):
            self._tls_peers.add(peer)
        self._hung_up[peer] = 0 if link.is_accepted else self._hung_up.get(peer, 0) + 1
        if self._hung_up[peer] >= HUNG_UP_MAX:
            self._back_off(peer)

    def link_up(self, link: Link) -> None:
        """After the handshake, send the message that identifies this master's process and disk.

        The connection carries Raft messages once the peer's corresponding message has been accepted.
        """
        if self._is_closed:
            link.abort()
        elif link.sends_introduction:
            self._pending_links.add(link)
            link.queue(0, encode_raft(self.filter.introduction()))
            link.flush(self.durable)
        else:
            self._refuse(link, f"master {link.peer} supports only feature level 1: {STOP_AND_UPGRADE}")

    def _check_introduction(self, link: Link, introduction: Introduction) -> None:
        refusal = self.filter.refusal(link.peer, introduction)
        if refusal is None:
            self._establish(link, introduction)
            return
        reason, why = refusal
        if reason == Refusal.SET_BACK and self._heard_at_s(link.peer) > link.created_at_s:
            link.abort()  # both masters dialed, and the other connection has overtaken this introduction
            return
        self._refuse(link, why)
        link.queue(0, encode_raft(self.filter.refused(reason, why)))
        link.flush(self.durable)

    def _refuse(self, link: Link, why: str) -> None:
        self._pending_links.add(link)
        link.failure = AuthenticationFailed(why)
        self.link_refused(link, why)
        asyncio.get_running_loop().call_later(REFUSED_RETRY_S, link.abort)  # keeps the peer from redialing until then

    def _heard_at_s(self, peer: str) -> float:
        """Return when an accepted connection last delivered data from a peer."""
        link = self._links.get(peer)
        return self._lost_heard_at_s.get(peer, float("-inf")) if link is None else link.received_at_s

    def link_refused(self, link: Link, why: str) -> None:
        """Back off and log a warning after this master has rejected a peer."""
        if link.is_dialed:  # a replaced machine that keeps calling must not stop this master from dialing its successor
            self._back_off(link.peer)
        if self._is_new(link.peer, why):
            _log.warning("raft_link_refused", peer=link.peer, address=link.address, why=why)

    def refused_by(self, peer: str, why: str) -> None:
        """Back off, log an error and disconnect after a peer has rejected this master."""
        self._back_off(peer)
        if self._is_new(peer, why):
            _log.error("raft_refused", peer=peer, why=why)
        self.drop(peer)

    def drop(self, peer: str, *, is_graceful: bool = False) -> None:
        link = self._links.get(peer)
        if link is not None:
            (link.close if is_graceful else link.abort)()

    def _is_new(self, peer: str, why: str) -> bool:
        now = time.monotonic()
        self._logged_at_s = {key: at_s for key, at_s in self._logged_at_s.items() if now - at_s < LOG_REPEAT_S}
        return self._logged_at_s.setdefault((peer, why), now) == now

    def _establish(self, link: Link, introduction: Introduction) -> None:
        peer = link.peer
        self._pending_links.discard(link)
        link.welcome()
        old = self._links.pop(peer, None)
        if old is not None:
            old.abort()
            self._forget(peer)
        self._links[peer] = link
        if peer in self._missing:
            self._missing[peer].clear()
        _log.info("raft_link_up", peer=peer, address=link.address)
        self.filter.link_made(peer, introduction)
        self._on_messages()

    def link_down(self, link: Link) -> None:
        self._pending_links.discard(link)
        if self._links.get(link.peer) is link:
            del self._links[link.peer]
            self._lost_heard_at_s[link.peer] = link.received_at_s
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
        if not link.is_accepted and link.failure is None:
            first = messages.pop(0)
            if not isinstance(first, Introduction):
                raise ProtocolError(f"master {link.peer} did not identify itself; do all masters run the same version?")
            self._check_introduction(link, first)
        peer = link.peer
        if self._links.get(peer) is not link:
            return  # rejected, or superseded by a newer link to the same master
        if len(messages) == 1 and type(messages[0]) in READ_INDEX_MESSAGES:
            self.filter.received(peer, messages[0])
            return  # ReadIndex messages are answered directly and give the journal and the engine no work
        for message in messages:
            self.filter.received(peer, message)
        self._on_messages()

    def put(self, peer: str, message: RaftMessage, needed: int) -> bool:
        """Queue a message, to be sent once the local journal is fsynced up to record number `needed`.

        Return False if the peer is disconnected.
        """
        link = self._links.get(peer)
        if link is None:
            return False
        link.queue(needed, encode_raft(message))
        return True

    def send_now(self, peer: str, message: RaftMessage) -> bool:
        """Send a message as soon as the term and vote are on disk, without waiting for log entries or `flush`.

        Return False if the peer is disconnected.
        """
        link = self._links.get(peer)
        if link is None:
            return False
        link.send_now(self._journal.vote_sequence, self._journal.durable, encode_raft(message))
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
        """Return the number of bytes queued for a peer."""
        link = self._links.get(peer)
        return 0 if link is None else link.backlog

    def _close_invalid(self) -> None:
        """Close connections whose secret was dropped. The dialer reconnects."""
        accepted = self._key.ring.refresh().for_nodes
        for peer, link in list(self._links.items()):
            if link.secret_number not in accepted:
                _log.info("raft_link_renewed", peer=peer, secret_number=link.secret_number)
                link.abort()

    def check_links(self) -> None:
        """Close unresponsive or invalid connections to other masters, and queue keepalives on idle ones."""
        now = time.monotonic()
        if now >= self._review_at_s:
            self._review_at_s = now + REVIEW_S
            self._close_invalid()
        for peer, link in list(self._links.items()):
            if now - link.received_at_s > self._dead_after_s:
                _log.warning("raft_link_silent", peer=peer, address=link.address, silent_s=now - link.received_at_s)
                link.abort()
            elif now - link.sent_at_s > PING_AFTER_S:
                link.queue(0, encode_raft(Ping(self._journal.term)))

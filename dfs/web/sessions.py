"""Logins and the table of sessions.

A session needs two secrets. The cookie is hidden from scripts, but browsers send it to every port of the host. The
token is stored per origin, and is useless without the cookie, so a download URL may contain it.

A user's session has a client that acts as the user's access key, so the masters enforce the key's rights.

A session ends when the cluster secret behind its login link or access key is dropped, as a connection does.
"""

import hmac
import re
import secrets
import threading
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from dfs.client import DfsClient
from dfs.errors import ConfigError, NotFound
from dfs.http.auditing import ForwardingClient
from dfs.net.key_file import KeyFile
from dfs.net.messages import KeyRecord
from dfs.net.security.keyring import DerivedKeys, KeyRing
from dfs.runtime.clock import SYSTEM_CLOCK, Clock
from dfs.s3.chosen_secrets import ChosenSecrets
from dfs.s3.credentials import Choice
from dfs.s3.key_binding import find_key
from dfs.web.errors import WebError, busy, login_required

SESSION_LIFETIME_S: Final = 12 * 3600
SESSIONS_MAX: Final = 256  # of users; each has connections to the cluster
SESSIONS_PER_KEY_MAX: Final = 16  # also the limit for the operator
REQUESTS_PER_SESSION_MAX: Final = 12  # in progress; all sessions of one key cannot use all of the server's threads
LOGINS_MAX: Final = 8  # in progress; each waits for a master before its secret can be checked
_KEY_ID: Final = re.compile(r"[0-9A-Fa-f]{32}")


@dataclass(eq=False)
class Session:
    """A logged-in browser. `key` is None for the operator. Its grants are those of the login; see `current_key`."""

    client: DfsClient
    key: KeyRecord | None
    expires_s: float
    secret: DerivedKeys  # from which the credential of the login was derived
    ring: KeyRing = field(repr=False)
    choice: Choice | None = None  # the chosen S3 credentials of the login, if it used any
    cookie: str = field(default_factory=secrets.token_urlsafe, repr=False)
    token: str = field(default_factory=secrets.token_urlsafe, repr=False)
    slots: threading.Semaphore = field(default_factory=lambda: threading.Semaphore(REQUESTS_PER_SESSION_MAX))
    selection: tuple[str, Sequence[str]] = field(default=("", ()), repr=False)  # see dfs.web.archives.select
    archive_failure: dict[str, str] | None = None  # the ID and message of the latest one, which the page polls for

    @property
    def name(self) -> str:
        return "operator" if self.key is None else self.key.name

    @property
    def key_id(self) -> bytes:
        return b"" if self.key is None else self.key.key_id

    def current_key(self) -> KeyRecord | None:
        """Ask the masters for the key, whose grants change without a new login."""
        return None if self.key is None else self.client.keys.own()

    def check_secret(self) -> None:
        """Raise `WebError` if the session's secret was dropped. Transfers call this for each piece."""
        keys, number = self.ring.refresh(), self.secret.number
        if (keys.for_nodes if self.key is None else keys.for_access_keys).get(number) != self.secret:
            message = f"the session has ended, because cluster secret {number} was dropped; log in again"
            raise login_required(message).of_key(self.key_id)


@contextmanager
def slot(slots: threading.Semaphore, what: str) -> Iterator[None]:
    if not slots.acquire(blocking=False):
        raise busy(f"too many {what} are in progress")
    try:
        yield
    finally:
        slots.release()


class Sessions:
    """The sessions of one dashboard process. `node` holds the cluster secret. Thread-safe."""

    def __init__(self, node: DfsClient, clock: Clock = SYSTEM_CLOCK, choices: Sequence[Choice] = ()) -> None:
        self._choices = {choice.access_key_id: choice for choice in choices}
        self._node, self._clock, self._ring = node, clock, node.access.load_key().ring
        self._by_cookie: dict[str, Session] = {}  # oldest first
        self._lock = threading.Lock()
        self._logins = threading.Semaphore(LOGINS_MAX)

    def close(self) -> None:
        self._by_cookie.clear()

    def find(self, cookie: str, token: str) -> Session:
        """Return the session that has both secrets; raise `WebError`."""
        session = self._by_cookie.get(cookie)
        if session is None or not _is_same(token, session.token) or session.expires_s <= self._clock.monotonic():
            raise login_required("the session has ended; log in again")
        try:
            session.check_secret()
        except WebError:
            self.end(session)
            raise
        return session

    def end(self, session: Session) -> None:
        with self._lock:
            self._by_cookie.pop(session.cookie, None)

    def begin_as_operator(self, secret: DerivedKeys) -> Session:
        return self._add(None, secret)

    def begin_with_key_file(self, text: str) -> Session:
        """Log in with the credential in a key file. The file's addresses are never contacted."""
        try:
            key = KeyFile.parse(text.encode(), "that you chose").key
        except ConfigError as error:
            raise login_required(error.message) from None
        return self.begin_with_key(key.id.hex(), key.secret.hex())

    def begin_with_key(self, key_id: str, secret: str) -> Session:
        """Log in with S3 credentials: those that the operator chose, or the generated ones of a key."""
        choice = self._choices.get(key_id)
        if choice and not _is_same(secret, choice.secret):
            choice = None
        if choice:
            try:
                with slot(self._logins, "logins"):
                    key = find_key(self._node, choice)
                    generation = ChosenSecrets(self._node).generation_of(choice.secret, key)
                if generation != key.generation:
                    message = "the access key was rotated; a new secret works once an S3 gateway has started with it"
                    raise login_required(message).of_key(key.key_id, is_authenticated=False)
                key_id, secret = key.key_id.hex(), self._node.keys.key_file(key).key.secret.hex()
            except ConfigError as error:
                raise login_required(error.message) from None
        record, named = None, bytes.fromhex(key_id) if _KEY_ID.fullmatch(key_id) else b""
        with slot(self._logins, "logins"), suppress(NotFound):
            record = self._node.keys.get(named) if named else None
        origin = self._ring.refresh().for_access_keys.get(record.secret_number) if record else None
        if not record or not origin or not _is_same(secret.lower(), self._node.keys.key_file(record).key.secret.hex()):
            message = "the key ID or the secret is wrong, or the key or the cluster secret was rotated"
            raise login_required(message).of_key(record.key_id if record else b"", is_authenticated=False)
        if (status := record.status(self._clock.wall_ms())) != "active":
            raise login_required(f"the access key is {status}; ask the administrator for a new one").of_key(named)
        return self._add(record, origin, choice)

    def _add(self, key: KeyRecord | None, secret: DerivedKeys, choice: Choice | None = None) -> Session:
        """Add a session. At a limit, end the oldest of the same key, or else of any user, but never the operator's."""
        now_s = self._clock.monotonic()
        session = Session(
            ForwardingClient(self._node, key), key, now_s + SESSION_LIFETIME_S, secret, self._ring, choice
        )
        weakref.finalize(session, session.client.close)  # not before its last download ends
        with self._lock:
            kept = [*(old for old in self._by_cookie.values() if old.expires_s > now_s), session]
            if len(same := [one for one in kept if one.key_id == session.key_id]) > SESSIONS_PER_KEY_MAX:
                kept.remove(same[0])
            if len(users := [one for one in kept if one.key is not None]) > SESSIONS_MAX:
                kept.remove(users[0])
            self._by_cookie = {one.cookie: one for one in kept}
        return session


def _is_same(given: str, secret: str) -> bool:
    return hmac.compare_digest(given.encode(), secret.encode())

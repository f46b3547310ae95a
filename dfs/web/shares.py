"""Share links: signed URLs that let anyone download one file or directory until they expire.

Like an S3 presigned URL, a link is stored nowhere and acts as the access key that created it, so the masters enforce
its current grants. Like a login link, it is signed with a key that is derived from the cluster secret, so every
dashboard can verify it. It also names the inode and the snapshot, so it never leads to another file that takes the
path. A link of a login with chosen credentials has a digest of them, and ends when the dashboard no longer has them.

The masters record only the links that were ended early, and each download asks them. Links are not presigned URLs,
because a dashboard may run without a gateway, the operator has no key, and a directory is not an object.
"""

import hashlib
import hmac
import html
import math
import secrets
import weakref
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, quote, urlencode

import msgspec

from dfs import errors, paths
from dfs.client import DfsClient
from dfs.client.ended_links import check_link, end_link
from dfs.client.status import resolved_status
from dfs.documents import Json
from dfs.http.auditing import ForwardingClient
from dfs.http.messages import Request, Response
from dfs.net.messages import KeyRecord
from dfs.net.parts import FileStatus, Kind
from dfs.net.security.access_key import derive_secret
from dfs.net.security.keyring import DerivedKeys, KeySet
from dfs.net.stamps import split_version
from dfs.rules.ids import ID_SIZE
from dfs.runtime.clock import SYSTEM_CLOCK, Clock
from dfs.runtime.log import get_logger
from dfs.s3.credentials import Choice
from dfs.web import archives
from dfs.web.calls import Call, parse_query
from dfs.web.downloads import send_file
from dfs.web.errors import WebError, bad_request
from dfs.web.sessions import Session

PATH: Final = "/share"
SHARE_LIFETIME_MAX_S: Final = 7 * 24 * 3600  # as for presigned URLs
CLIENTS_MAX: Final = 64  # cached, one for each key; each has connections to the cluster
_KEY_ID: Final = b"dashboard share."  # derives the signing key; no access key has this ID
_ALL_LINKS: Final = "share links"  # they have one share of the server's threads, and leave the rest to logins

_TITLES: Final = {
    "link_invalid": "This link is not valid",
    "link_expired": "This link has expired",
    "link_revoked": "This link has been revoked",
    "not_found": "This file is no longer available",
    "conflict": "The file has just changed",
}
_PAGE: Final = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title}</title>
<link rel="icon" href="/static/icon.svg">
<link rel="stylesheet" href="/static/style.css">
<main class="login"><section class="card view">
<h1><img src="/static/icon.svg" alt="">{title}</h1>
<p>{message}</p>
</section></main>
</html>
"""
_ASK_AGAIN: Final = "Ask the sender for a new link."

log = get_logger(__name__)


class Link(NamedTuple):
    """The signed parameters of a link. `key` is the ID of an access key in hexadecimal, or empty for the operator."""

    path: str
    inode: int
    snapshot: int  # see `archives.identity_of`
    key: str
    generation: int
    expires: int  # seconds since 1970
    login: str = ""  # see `_login_digest`
    nonce: str = ""  # random, so that no two links are the same; those of release 0.7 have none

    @property
    def key_id(self) -> bytes:
        return bytes.fromhex(self.key)

    @property
    def link_id(self) -> bytes:
        """The ID under which the masters record its end. If a release changed it, ended links would work again."""
        return hashlib.sha256(msgspec.json.encode(self)).digest()[:ID_SIZE]

    def target(self, secret: DerivedKeys) -> str:
        """Return the URL without its origin."""
        query = {name: str(value) for name, value in self._asdict().items() if value or name != "login"}
        query["signature"] = _signature([*map(str, self)], secret)
        return f"{PATH}?{urlencode(query, safe='/', quote_via=quote)}"


def verify(query: dict[str, str], keys: KeySet, now_ms: int) -> tuple[Link, DerivedKeys]:
    """Return the link in a query, and the secret that signed it; raise `WebError` if it is invalid or has expired."""
    texts = [query.get(name, "") for name in Link._fields]
    path, inode, snapshot, key, generation, expires, login, nonce = texts
    if not nonce:
        texts = texts[:-1] if login else texts[:-2]  # as release 0.7 signs them
    for secret in (keys.for_access_keys if key else keys.for_nodes).values():
        if hmac.compare_digest(query.get("signature", "").encode(), _signature(texts, secret).encode()):
            link = Link(path, int(inode), int(snapshot), key, int(generation), int(expires), login, nonce)
            if now_ms >= link.expires * 1000:
                message = f"It was valid until {datetime.fromtimestamp(link.expires, UTC):%Y-%m-%d %H:%M} UTC."
                raise WebError(403, "link_expired", f"{message} {_ASK_AGAIN}").of_key(link.key_id)
            return link, secret
    raise _invalid()


def _signature(texts: list[str], secret: DerivedKeys) -> str:
    return hmac.digest(derive_secret(secret.derivation, _KEY_ID, 0), msgspec.json.encode(texts), "sha256")[:16].hex()


def _login_digest(choice: Choice, secret: DerivedKeys) -> str:
    """Identify chosen credentials. The digest is keyed, so that a link does not help to guess their secret."""
    return _signature([choice.access_key_id, choice.secret, choice.key], secret)


class ShareLinks:
    """Creates and serves links. Thread-safe.

    `node` holds the cluster secret, `public` is the origin of `--url` or empty, and `report` audits a refusal.
    `choices` are the current chosen credentials.
    """

    def __init__(
        self,
        node: DfsClient,
        public: str,
        report: Callable[[Request, WebError], None],
        clock: Clock = SYSTEM_CLOCK,
        *,
        choices: Sequence[Choice] = (),
    ) -> None:
        self._choices = choices
        self._node, self._public, self._report, self._clock = node, public, report, clock
        self._ring = node.access.load_key().ring
        self._session = lru_cache(CLIENTS_MAX)(self._new_session)

    def close(self) -> None:
        self._session.cache_clear()

    def create(self, call: Call) -> Json:
        """Return a link to `path` for `lifetime_s` seconds, if the session can download that path."""
        lifetime_s, session, key = call.number("lifetime_s"), call.session, call.session.key
        if not 1 <= lifetime_s <= SHARE_LIFETIME_MAX_S:
            raise bad_request(f"the parameter `lifetime_s` must be 1 to {SHARE_LIFETIME_MAX_S}")
        status = resolved_status(call.client, call.path)
        if split_version(status.path):
            raise bad_request("a file version cannot be shared; restore a copy of it, and share that")
        if status.kind is Kind.DIRECTORY:
            archives.check_readable(call.client, status)
        else:
            call.client.open(status.path).close()
        expires_s = math.ceil(self._clock.wall_ms() / 1000) + lifetime_s
        if key and key.expires_ms:
            expires_s = min(expires_s, key.expires_ms // 1000)
        creator = session.key_id.hex(), key.generation if key else 0
        login = _login_digest(session.choice, session.secret) if session.choice else ""
        link = Link(*archives.identity_of(self._node, status), *creator, expires_s, login, secrets.token_hex(8))
        log.info("share_link_created", user=session.name, path=link.path, expires=expires_s, peer=call.request.peer)
        origin = self._public or call.request.headers["origin"]
        return {"url": origin + link.target(session.secret), "expires_ms": expires_s * 1000}

    def end(self, call: Call) -> Json:
        """End the link in the request's body, if the session is its creator's or the operator's. This is idempotent."""
        query = dict(parse_qsl(call.body(str).strip().partition("?")[2].partition("#")[0]))
        try:
            link, _ = verify(query, self._ring.refresh(), now_ms=0)
        except WebError:
            raise bad_request("this is not a valid share link of this cluster; paste the whole link") from None
        if call.session.key and call.session.key_id != link.key_id:
            raise WebError(403, "access_denied", "only the key that created this link, or the operator, can end it")
        end_link(call.client, link.link_id, link.expires * 1000)
        log.info("share_link_ended", user=call.session.name, path=link.path, peer=call.request.peer)
        return {"path": link.path}

    def download(self, request: Request) -> Response:
        """Answer a GET or HEAD request for a link. A refusal is a page for the recipient."""
        try:
            try:
                query = parse_query(request)
            except WebError:
                raise _invalid() from None
            link, secret = verify(query, self._ring.refresh(), self._clock.wall_ms())
            if link.login and all(link.login != _login_digest(choice, secret) for choice in self._choices):
                raise _revoked(link)
            request.claim(_ALL_LINKS)
            response = self._send(request, link, secret)
        except WebError as error:
            self._report(request, error)
            response = _page(error)
        response.headers |= {"Referrer-Policy": "no-referrer", "X-Robots-Tag": "noindex"}
        return response

    def _send(self, request: Request, link: Link, secret: DerivedKeys) -> Response:
        """Errors get fixed texts, because those of the cluster name keys and servers."""
        try:
            session = self._session(self._key(link), secret)
            check_link(session.client, link.link_id, link.expires * 1000)
            status = self._same(link, resolved_status(session.client, link.path))
            if status.kind is Kind.DIRECTORY:
                return archives.send_archive(request, session, status)
            file = session.client.open(link.path)
            try:
                self._same(link, file.status)
            except errors.DfsError:
                file.close()
                raise
            return send_file(request, session, file, paths.basename(link.path))
        except errors.AuthenticationFailed, errors.AccessDenied:
            raise _revoked(link) from None
        except errors.NotFound, errors.NotADirectory, errors.IsADirectory, errors.LinkLoop:
            raise WebError(404, "not_found", f"It was moved, deleted or replaced. {_ASK_AGAIN}") from None
        except errors.Conflict:
            raise WebError(409, "conflict", "Reload this page to download its new content.") from None
        except errors.DfsError as error:
            log.warning("share_link_failed", path=link.path, code=error.code, reason=error.message)
            raise WebError(503, "unavailable", "The storage cluster cannot read it now. Try again later.") from None

    def _same(self, link: Link, status: FileStatus) -> FileStatus:
        if archives.identity_of(self._node, status) != (link.path, link.inode, link.snapshot):
            raise errors.NotFound(f"{paths.shown(link.path)} is no longer the shared entry")
        return status

    def _key(self, link: Link) -> KeyRecord | None:
        if not link.key:
            return None
        key = self._node.keys.get(link.key_id)
        if key.generation != link.generation or key.status(self._clock.wall_ms()) != "active":
            raise _revoked(link)
        return key

    def _new_session(self, key: KeyRecord | None, secret: DerivedKeys) -> Session:
        """Return the session that the links of a key share. No cookie leads to it."""
        session = Session(ForwardingClient(self._node, key), key, math.inf, secret, self._ring)
        weakref.finalize(session, session.client.close)  # not before its last download ends
        return session


def _invalid() -> WebError:
    return WebError(403, "link_invalid", "Check that you have copied all of it, or ask the sender for a new link.")


def _revoked(link: Link) -> WebError:
    message = f"It was ended, or the access key that created it has lost its access. {_ASK_AGAIN}"
    return WebError(403, "link_revoked", message).of_key(link.key_id)


def _page(error: WebError) -> Response:
    title = _TITLES.get(error.code, "The download is unavailable")
    body = _PAGE.format(title=title, message=html.escape(error.message))
    return Response(error.status, {"Content-Type": "text/html; charset=utf-8"}, body.encode())

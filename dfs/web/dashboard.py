"""The request handler: origin checks, static files, login, routing and security headers."""

import socket
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from dfs import __version__, paths
from dfs.client import DfsClient
from dfs.documents import Json
from dfs.errors import AuthenticationFailed, DfsError
from dfs.http.auditing import DenialReporter, on_behalf_of
from dfs.http.messages import BodyIncomplete, Continuation, Request, Response, ShareFull
from dfs.net.grants import KeyGrant
from dfs.net.health_checks import LIVE_PATH
from dfs.net.messages import DeniedRequest, KeyRights
from dfs.runtime.log import get_logger
from dfs.s3.credentials import Choice
from dfs.s3.protocol.errors import S3Error
from dfs.web import administration, archives, files, history, previews, shares, static_files, versions
from dfs.web.buckets import Buckets
from dfs.web.calls import Call, Handler, PublicRoutes, Routes, for_operator, json_response, parse_query, read_json
from dfs.web.errors import WebError, bad_request, busy, from_dfs, login_required
from dfs.web.links import LoginLinks
from dfs.web.origins import Origins
from dfs.web.sampler import Sampler
from dfs.web.sessions import SESSION_LIFETIME_S, Sessions, slot

SAMPLE_TIMEOUT_S: Final = 2.0  # so that the page reports a cluster without a leader quickly

_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "media-src 'self'; frame-src blob:; connect-src 'self'; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",  # with no-referrer, browsers may send `Origin: null`
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}

log = get_logger(__name__)


class _Login(msgspec.Struct, forbid_unknown_fields=True):
    """The code of a login link, the text of a key file, or a key's ID and secret."""

    code: str = ""
    key_file: str | None = None
    key_id: str = ""
    secret: str = ""


class Dashboard:
    """A `dfs.http.messages.AsyncApplication` for a single worker.

    `node` holds the cluster secret; the dashboard closes it. `address` is the value of `--listen`, and `public` is the
    origin of `--url` or empty. `choices` are the S3 credentials that the operator chose, which also log in.
    """

    def __init__(
        self,
        node: DfsClient,
        config_path: Path | None,
        address: str,
        public: str,
        _worker: int = 0,
        *,
        choices: Sequence[Choice] = (),
    ) -> None:
        self._node, self._denials = node, DenialReporter(node)
        self._origins = Origins(address, socket.gethostname(), public)
        self._links, self._sessions = LoginLinks(node.access, address), Sessions(node, choices=choices)
        self._static = static_files.load()
        sampler = self._sampler = Sampler(DfsClient(node.access, timeout_s=SAMPLE_TIMEOUT_S), config_path)
        self._shares = shares.ShareLinks(node, public, self._report, choices=choices)
        buckets = self._buckets = Buckets(node, sampler.forget_buckets)
        self._routes: Routes = {
            ("GET", "/api/session"): self._describe_session,
            ("POST", "/api/logout"): self._log_out,
            ("GET", "/api/cluster"): for_operator(lambda _: sampler.cluster()),
            ("GET", "/api/history"): for_operator(lambda _: sampler.history()),
            ("GET", "/api/space"): for_operator(lambda _: sampler.space()),
            **administration.ROUTES,
            ("GET", "/api/archive"): archives.download,
            ("POST", "/api/selection"): archives.select,
            ("POST", "/api/share"): self._shares.create,
            ("POST", "/api/share/end"): self._shares.end,
            **buckets.routes(),
            **files.routes(node, buckets),
            **previews.ROUTES,
            **history.routes(node),
            **versions.ROUTES,
        }
        self._public_routes: PublicRoutes = {  # other sites may link to these
            ("GET", shares.PATH): self._shares.download,
            ("HEAD", shares.PATH): self._shares.download,
        }

    def close(self) -> None:
        self._denials.close()
        self._sampler.close()
        self._sessions.close()
        self._shares.close()
        self._buckets.close()
        self._node.close()

    def overloaded(self, _request: Request) -> Response:
        return _secured(_refusal(busy("the dashboard has too many requests in progress")))

    def probe(self, request: Request) -> Response | None:
        """Answer the liveness check for any Host, even if all threads are busy or the cluster is down."""
        if request.path != LIVE_PATH or request.method not in ("GET", "HEAD"):
            return None
        return _secured(Response(200, {"Content-Type": "text/plain"}, b"ok\n"))

    async def begin(self, request: Request) -> Continuation:
        return partial(self.handle, request)

    def handle(self, request: Request) -> Response:
        try:
            with on_behalf_of(request):
                response = self._route(request)
        except ShareFull:
            raise
        except WebError as error:
            self._report(request, error)
            response = _refusal(error)
        except DfsError as error:
            response = _refusal(from_dfs(error))
        except S3Error as error:  # an invalid bucket setting
            response = _refusal(bad_request(error.message))
        except BodyIncomplete as error:
            log.info("upload_incomplete", peer=request.peer, reason=str(error))
            response = _refusal(bad_request(f"nothing was stored: {error}"))
        except Exception:  # a bug, but the browser still needs a response
            log.exception("request_failed", method=request.method, path=request.path)
            response = _refusal(WebError(500, "internal", "the dashboard failed; its log has the details"))
        return _secured(response)

    def _report(self, request: Request, error: WebError) -> None:
        """Report a denial to the audit log. A page that asks whether it is logged in is not denied anything."""
        is_probe = request.path == "/api/session" and error.status == 401 and not error.is_authenticated
        if error.status not in (401, 403, 421) or is_probe:
            return
        path, operation = "", f"{request.method} {request.path}"
        with suppress(WebError):
            path = parse_query(request).get("path", "")
        denial = DeniedRequest(
            error.key_id, error.is_authenticated, operation=operation, path=path, reason=error.message
        )
        self._denials.add(request, denial)

    def _route(self, request: Request) -> Response:
        public = self._public_routes.get((request.method, request.path))
        self._origins.check(request, is_linked=public is not None or request.path == "/")  # the page contains no data
        if public is not None:
            return public(request)
        if request.method == "GET" and request.path in self._static:
            return Response(200, *self._static[request.path])
        if (request.method, request.path) == ("POST", "/api/login"):
            return self._log_in(request)
        if (handler := self._routes.get((request.method, request.path))) is None:
            raise WebError(404, "no_such_page", "there is no such page")
        query = parse_query(request)
        session = self._sessions.find(_cookie(request), request.headers.get("x-dfs-token") or query.get("token", ""))
        request.claim(session.key_id)
        try:
            result = self._call(handler, Call(request, query, session))
        except WebError as error:
            raise error.of_key(session.key_id) from None
        except DfsError as error:
            raise from_dfs(error).of_key(session.key_id) from None
        return result if isinstance(result, Response) else json_response(result, request)

    def _call(self, handler: Handler, call: Call) -> Json | Response:
        session = call.session
        try:
            with slot(session.slots, "requests of this session"):
                return handler(call)
        except AuthenticationFailed as error:
            if session.key is None:
                raise
            self._sessions.end(session)  # the masters no longer accept the key
            log.info("session_ended", user=session.name, reason=error.message)
            raise login_required(error.message) from None

    def _log_in(self, request: Request) -> Response:
        login = read_json(request, _Login)
        if login.code:
            session = self._sessions.begin_as_operator(self._links.redeem(login.code))
        elif login.key_file is not None:
            session = self._sessions.begin_with_key_file(login.key_file)
        else:
            session = self._sessions.begin_with_key(login.key_id.strip(), login.secret.strip())
        log.info("logged_in", user=session.name, peer=request.peer)
        return _with_cookie(request, {"token": session.token}, session.cookie, SESSION_LIFETIME_S)

    def _log_out(self, call: Call) -> Response:
        self._sessions.end(call.session)
        return _with_cookie(call.request, {}, "", 0)

    def _describe_session(self, call: Call) -> Json:
        """The page polls this, so that an idle session also follows changes of grants, and ends with its key."""
        key = call.session.current_key()
        grants = [KeyGrant(paths.ROOT, ~KeyRights.GOVERN)] if key is None else key.grants
        return {
            "cluster": self._node.access.cluster,
            "version": __version__,
            "name": call.session.name,
            "archive_failure": call.session.archive_failure,
            "is_operator": key is None,
            "root": paths.ROOT if key is None else key.root,
            "shows_ancestors": key is not None and bool(key.granted),
            "grants": [{"path": it.path, "rights": KeyRights(it.rights).names} for it in grants],
        }


def _cookie_name(request: Request) -> str:
    """Cookies are shared by all ports of a host, so each dashboard needs its own name."""
    port = request.headers["host"].rpartition(":")[2]
    return f"dfs_session_{port}" if port.isdigit() else "dfs_session"


def _cookie(request: Request) -> str:
    pairs = (pair.strip().partition("=") for pair in request.headers.get("cookie", "").split(";"))
    return next((value for name, _, value in pairs if name == _cookie_name(request)), "")


def _with_cookie(request: Request, value: Json, cookie: str, age_s: int) -> Response:
    response = json_response(value)
    secure = "; Secure" if request.headers["origin"].startswith("https:") else ""
    attributes = f"Max-Age={age_s}; Path=/api; HttpOnly; SameSite=Strict{secure}"
    response.headers["Set-Cookie"] = f"{_cookie_name(request)}={cookie}; {attributes}"
    return response


def _refusal(error: WebError) -> Response:
    return json_response({"code": error.code, "message": error.message}, status=error.status)


def _secured(response: Response) -> Response:
    response.headers = _HEADERS | response.headers
    return response

"""The request handler of a worker process: parse, authenticate, run the operation, and turn errors into responses."""

from __future__ import annotations

import secrets
import time

from dfs.client import DfsClient
from dfs.errors import DfsError
from dfs.http.messages import BodyIncomplete, Request, Response
from dfs.log import get_logger
from dfs.metrics import OTHER
from dfs.s3.accounts import Accounts
from dfs.s3.context import Context, Settings
from dfs.s3.documents import error_document
from dfs.s3.errors import S3Error, from_dfs
from dfs.s3.metrics import Counters
from dfs.s3.operations import select_operation
from dfs.s3.payload import Payload
from dfs.s3.request import adopt_query_headers, parse_request
from dfs.s3.signature import parse_signature

log = get_logger(__name__)


class Gateway:
    """A `dfs.http.messages.Application`. `node` is a client that holds the cluster secret; the gateway closes it."""

    def __init__(self, node: DfsClient, settings: Settings, counters: Counters, worker: int) -> None:
        self._node, self._settings, self._counters, self._worker = node, settings, counters, worker
        self._accounts = Accounts(node)

    def close(self) -> None:
        self._accounts.close()
        self._node.close()

    def overloaded(self) -> Response:
        response = error_document(S3Error("SlowDown", "The gateway has too many requests in progress."), "")
        self._counters.record(self._worker, OTHER, response.status, 0.0, 0, 0)
        return response

    def handle(self, http: Request) -> Response:
        began_s, request_id = time.monotonic(), secrets.token_hex(8)
        name, payload = OTHER, None
        try:
            request = parse_request(http)
            signature = parse_signature(request, time.time())
            account = self._accounts.authenticate(signature)
            adopt_query_headers(request)
            operation = select_operation(request)
            name = operation.name
            payload = Payload(request.headers, request.body, signature.chunk_signer(account.secret))
            with account.request_slot():
                response = operation.run(Context(request, account, payload, self._settings))
        except (S3Error, DfsError, BodyIncomplete) as error:
            response = error_document(_as_s3_error(error, name, request_id), request_id)
        except Exception:  # a bug, but the client still needs a response
            log.exception("request_failed", operation=name, request_id=request_id)
            failure = S3Error("InternalError", "The gateway failed; its log has the details under this request ID.")
            response = error_document(failure, request_id)
        response.headers["x-amz-request-id"] = request_id
        size = len(response.body) if isinstance(response.body, bytes) else int(response.headers["Content-Length"])
        seconds = time.monotonic() - began_s
        self._counters.record(self._worker, name, response.status, seconds, payload.size if payload else 0, size)
        return response


def _as_s3_error(error: S3Error | DfsError | BodyIncomplete, operation: str, request_id: str) -> S3Error:
    if isinstance(error, S3Error):
        return error
    if isinstance(error, BodyIncomplete):
        return S3Error("RequestTimeout", f"Nothing was stored: {error}.")
    translated = from_dfs(error)
    if translated.status >= 500:
        log.warning("request_unavailable", operation=operation, request_id=request_id, reason=error.message)
    return translated

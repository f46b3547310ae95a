"""What the gateway has learned about a request, as a line of its log and as a denial for the audit log.

Neither contains a header or the query, which is where signatures are.
"""

import time
from contextlib import suppress
from dataclasses import dataclass

from dfs.http.messages import Request
from dfs.net.messages import DeniedRequest, KeyRecord
from dfs.runtime.log import get_logger
from dfs.runtime.metrics import OTHER
from dfs.s3.accounts import parse_key_id
from dfs.s3.operations import select_operation
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.payload import Payload
from dfs.s3.protocol.request import S3Request

log = get_logger(__name__)


@dataclass(slots=True)
class Trace:
    """The fields are set as the request gets further."""

    http: Request
    request: S3Request | None = None
    claimed_key: str = ""  # any text; a client that has swapped its credentials sends the secret here
    key: KeyRecord | None = None
    is_authenticated: bool = False
    is_anonymous: bool = False
    operation: str = OTHER
    payload: Payload | None = None
    error: str = ""

    @property
    def received_size(self) -> int:
        return 0 if self.payload is None else self.payload.size

    def _wanted_operation(self) -> str:
        """Name the operation even if the request failed before one was selected; fall back to the HTTP method."""
        if self.operation != OTHER:
            return self.operation
        with suppress(S3Error):
            if self.request is not None:
                return select_operation(self.request).name
        return self.http.method

    def denial(self, root: str, reason: str) -> DeniedRequest:
        names = () if self.request is None else filter(None, (self.request.bucket, self.request.key))
        path = "/".join([root.rstrip("/"), *names]) or "/"
        key_id, operation = parse_key_id(self.claimed_key), self._wanted_operation()
        return DeniedRequest(key_id, self.is_authenticated, operation=operation, path=path, reason=reason)

    def write(self, status: int, sent_size: int, is_sent: bool) -> None:
        """Log the request once its response has ended."""
        fields = {
            "request_id": self.http.id,
            "client": self.http.peer,
            "key": self.key.name if self.key else "",
            "key_id": parse_key_id(self.claimed_key).hex(),
            "operation": self._wanted_operation(),
            "bucket": self.request.bucket if self.request else "",
            "object": self.request.key if self.request else "",
            "status": status,
            "error": self.error or ("" if is_sent else "ResponseIncomplete"),
            "received": self.received_size,
            "sent": sent_size,
            "duration_s": round(time.monotonic() - self.http.began_s, 4),
        }
        log.info("request", **{name: value for name, value in fields.items() if value != ""})

"""The checks that every request passes before its operation runs: who sent it, and what it may ask for.

They run in a thread or in the event loop. There, a check that must ask the cluster raises `WouldBlock`. No check has an
effect, so the caller can repeat them in a thread.
"""

import time
from dataclasses import replace
from typing import Final

from dfs import paths
from dfs.client import DfsClient
from dfs.http.messages import Request
from dfs.s3.accounts import Account, Accounts, KeyRefused
from dfs.s3.bucket_settings import BucketSettings
from dfs.s3.context import Context, Settings
from dfs.s3.denials import Denials
from dfs.s3.foreign_apis import check_is_s3
from dfs.s3.operations import Operation, check_headers, select_operation
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.form import read_form
from dfs.s3.protocol.host_names import HostNames
from dfs.s3.protocol.payload import Payload
from dfs.s3.protocol.post_object import form_request, is_form
from dfs.s3.protocol.request import S3Request, adopt_query_headers, parse_copy_source, parse_request
from dfs.s3.protocol.signature import ChunkSigner, Signature, is_signed, parse_form_signature, parse_signature
from dfs.s3.protocol.virtual_hosts import PUT_WITHOUT_KEY, VirtualHosts
from dfs.s3.public_access import PublicAccess, anonymous_denied
from dfs.s3.request_log import Trace

ANONYMOUS: Final = "anonymous"  # the share of all unsigned requests, so that they cannot crowd out signed ones
_STORING: Final = ("PutObject", "UploadPart")  # without a length, they would store an empty body


class Admission:
    """`node` is a client that holds the cluster secret. Each step records what it has learned in the trace."""

    def __init__(self, node: DfsClient, settings: Settings, buckets: BucketSettings) -> None:
        self._settings, self._buckets = settings, buckets
        self.accounts = Accounts(node, settings.credentials)
        self._public = PublicAccess(self.accounts, buckets, settings.root)
        self._hosts = HostNames(settings.domains, settings.server_names)
        self._virtual_hosts = VirtualHosts(node, settings.root, settings.domains + settings.server_names)

    def close(self) -> None:
        self.accounts.close()

    def parse(self, trace: Trace) -> S3Request:
        """Find the bucket and the key of a request. This never blocks."""
        request = trace.request = parse_request(trace.http, self._hosts)
        return request

    def route(self, trace: Trace) -> S3Request:
        """Parse a request. If it has an origin, look up the CORS rules now, so that any response can use them."""
        request = self.parse(trace)
        check_is_s3(request)
        if not (is_signed(request) or is_form(request)):  # a form has its signature in its body
            trace.http.claim(ANONYMOUS)
        if "origin" in request.headers and request.bucket:
            self._buckets.cached(request.bucket)
        return request

    def identify(self, trace: Trace, request: S3Request) -> Signature:
        """Return the signature of a request without verifying it. This never blocks."""
        signature = parse_signature(request, arrival_s(trace.http))
        trace.claimed_key = self.accounts.claimed_key(signature.key_id)
        return signature

    def admit(self, trace: Trace, request: S3Request) -> tuple[Operation, Context]:
        """Authenticate a request and select its operation; raise `S3Error`, `DfsError` or `ShareFull`."""
        if is_form(request):
            return self._admit_form(trace, request)
        if not is_signed(request):
            return self._admit_anonymous(trace, request)
        signature = self.identify(trace, request)
        account = self._authenticate(trace, signature)
        adopt_query_headers(request)
        self._virtual_hosts.check(request)
        operation = select_operation(request)
        trace.operation = operation.name
        _require_length(trace)
        return operation, self._context(trace, request, account, signature)

    def _admit_form(self, trace: Trace, request: S3Request) -> tuple[Operation, Context]:
        operation = select_operation(request)
        trace.operation = operation.name
        form = read_form(trace.http)
        trace.request = replace(request, key=form.fields.get("key", "")[: paths.PATH_SIZE_MAX])  # for the logs
        signature = parse_form_signature(form.fields)
        trace.claimed_key = self.accounts.claimed_key(signature.key_id)
        account = self._authenticate(trace, signature)
        self._virtual_hosts.check(request)
        put = form_request(request, form, "https" if trace.http.is_tls else "http", arrival_s(trace.http))
        check_headers(put, operation)
        return operation, self._context(trace, put, account, signature)

    def _authenticate(self, trace: Trace, signature: Signature) -> Account:
        try:
            account = self.accounts.authenticate(signature)
        except KeyRefused as error:
            trace.key, trace.is_authenticated = error.key, error.is_authenticated
            raise
        trace.key, trace.is_authenticated = account.record, True
        trace.http.claim(account.record.key_id)
        return account

    def _context(self, trace: Trace, request: S3Request, account: Account, signature: Signature) -> Context:
        trace.payload = Payload(request.headers, request.body, signature.chunk_signer(account.secret))
        self._require_grants(trace.operation, request, account)
        denials = self._check_denials(trace, request, account)
        return Context(request, account, trace.payload, self._settings, self._buckets, self._public, denials)

    def _require_grants(self, operation: str, request: S3Request, account: Account) -> None:
        """Refuse a request for a bucket outside the key's grants, before a Deny can reveal that it exists."""
        source = parse_copy_source(request)[0] if operation in ("CopyObject", "UploadPartCopy") else ""
        for bucket in (request.bucket, source):
            if bucket and not account.reaches(paths.join(self._settings.root, bucket)):
                hint = f" {PUT_WITHOUT_KEY}" if operation == "CreateBucket" else ""
                raise S3Error("AccessDenied", f"The access key has no rights on the bucket {bucket!r}.{hint}")

    def _check_denials(self, trace: Trace, request: S3Request, account: Account) -> Denials:
        denials = Denials(self._buckets, self._settings.root, account.record, is_tls=trace.http.is_tls)
        denials.check(request, trace.operation)
        return denials

    def _admit_anonymous(self, trace: Trace, request: S3Request) -> tuple[Operation, Context]:
        trace.is_anonymous, is_read = True, request.method in ("GET", "HEAD")
        if not is_read:
            adopt_query_headers(request)
        try:
            operation = select_operation(request)
        except S3Error:
            raise anonymous_denied() from None
        trace.operation = operation.name
        public = self._public.for_connection(is_tls=trace.http.is_tls)
        account = public.authorize(request, operation.name)
        self._virtual_hosts.check(request)
        _require_length(trace)
        trace.payload = Payload({} if is_read else request.headers, request.body, ChunkSigner(b"", "", ""))
        denials = self._check_denials(trace, request, account)
        return operation, Context(request, account, trace.payload, self._settings, self._buckets, public, denials, True)


def _require_length(trace: Trace) -> None:
    if trace.operation in _STORING and not trace.http.has_length:
        raise S3Error("MissingContentLength", "The request needs a Content-Length header.")


def arrival_s(http: Request) -> float:
    """Return the wall-clock time at which a request arrived, so that its signature cannot expire while it waits."""
    return time.time() - (time.monotonic() - http.began_s)

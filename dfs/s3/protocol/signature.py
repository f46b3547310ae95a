"""Verification of AWS request signatures: version 4 or 2, in a header, a presigned URL or a form.

`parse_signature` extracts the claim of a request. The caller looks up the secret of its access key, and then calls
`Signature.verify`.
"""

import base64
import calendar
import hashlib
import hmac
import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from itertools import product
from time import gmtime, strftime
from typing import Final
from urllib.parse import quote, unquote_to_bytes

from dfs.s3.protocol.conditions import parse_date
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.request import SUBRESOURCES, S3Request

ALGORITHM: Final = "AWS4-HMAC-SHA256"
UNSIGNED_PAYLOAD: Final = "UNSIGNED-PAYLOAD"
SKEW_MAX_S: Final = 15 * 60
EXPIRES_MAX_S: Final = 7 * 24 * 60 * 60
V2_PARAMETERS: Final = ("AWSAccessKeyId", "Expires", "Signature")
_FORM_V4_FIELDS: Final = ("x-amz-algorithm", "x-amz-credential", "x-amz-date", "x-amz-signature")
_FORM_V2_FIELDS: Final = ("awsaccesskeyid", "signature")
_V2_SUBRESOURCES: Final = frozenset(  # those that every client of version 2 signs; the others are newer than some
    {
        *("acl", "cors", "delete", "lifecycle", "location", "logging", "notification", "partNumber", "policy"),
        *("requestPayment", "tagging", "torrent", "uploadId", "uploads", "versionId", "versioning", "versions"),
        "website",
    }
)
_TIME: Final = re.compile(r"([12][0-9]{3})(0[1-9]|1[0-2])([0-3][0-9])T([0-2][0-9])([0-5][0-9])([0-6][0-9])Z")
_TIME_MAX_S: Final = 2**35  # beyond the year 3000
_CREDENTIAL: Final = re.compile(r"(.+)/(([0-9]{8})/[!-.0-~]{0,64}/s3/aws4_request)")
_SECONDS: Final = re.compile(r"[0-9]{1,12}")
_UNRESERVED: Final = re.compile(r"[A-Za-z0-9_.~-]*")
_PLAIN_PATH: Final = re.compile(r"[A-Za-z0-9_.~/-]*")
_SPACES: Final = re.compile(r"[ \t]+")
_EMPTY_SHA256: Final = hashlib.sha256().hexdigest()


@dataclass(slots=True)
class ChunkSigner:
    """The chain of signatures in an aws-chunked body, which starts at the signature of the request."""

    key: bytes
    context: str  # the time and the scope of the request
    previous: str

    def verify_chunk(self, sha256: str, signature: str) -> None:
        self._verify(f"{ALGORITHM}-PAYLOAD\n{self.context}\n{self.previous}\n{_EMPTY_SHA256}\n{sha256}", signature)

    def verify_trailer(self, sha256: str, signature: str) -> None:
        self._verify(f"{ALGORITHM}-TRAILER\n{self.context}\n{self.previous}\n{sha256}", signature)

    def _verify(self, text: str, signature: str) -> None:
        if not _is_equal(hmac.digest(self.key, text.encode(), "sha256").hex(), signature):
            raise S3Error("SignatureDoesNotMatch", "The signature of a chunk of the request body is wrong.")
        self.previous = signature


@dataclass(frozen=True, slots=True)
class Signature:
    """The claim that the holder of `key_id` signed `text`, or one of the `variants` of version 2.

    `scope` is empty for version 2.
    """

    key_id: str
    value: str
    text: bytes
    time: str = ""
    scope: str = ""
    variants: tuple[bytes, ...] = ()

    def verify(self, secret: str) -> bool:
        if not self.scope:
            digests = (hmac.digest(secret.encode(), text, "sha1") for text in (self.text, *self.variants))
            return any(_is_equal(base64.b64encode(digest).decode(), self.value) for digest in digests)
        return _is_equal(hmac.digest(_signing_key(secret, self.scope), self.text, "sha256").hex(), self.value)

    def chunk_signer(self, secret: str) -> ChunkSigner:
        return ChunkSigner(_signing_key(secret, self.scope), f"{self.time}\n{self.scope}", self.value)


def is_signed(request: S3Request) -> bool:
    """Whether a request has a signature in its headers or its URL, valid or not."""
    query = request.query
    return "authorization" in request.headers or "X-Amz-Algorithm" in query or all(it in query for it in V2_PARAMETERS)


def parse_signature(request: S3Request, now_s: float) -> Signature:
    """Return the signature of a request; raise `S3Error` if it is missing, malformed or not valid at `now_s`."""
    if "authorization" in request.headers:
        if "X-Amz-Signature" in request.query or "Signature" in request.query:
            raise S3Error("InvalidArgument", "A request must not be signed both in a header and in its URL.")
        return _from_header(request, now_s)
    if "X-Amz-Algorithm" in request.query:
        return _from_query(request, now_s)
    if all(name in request.query for name in V2_PARAMETERS):
        return _from_v2_query(request, now_s)
    raise S3Error("AccessDenied", "The request has no signature.")


def parse_form_signature(fields: Mapping[str, str]) -> Signature:
    """Return the signature of a POST form's policy, in version 4 or 2. The policy has its own expiry time."""
    is_version_4 = "signature" not in fields and any(name in fields for name in _FORM_V4_FIELDS)
    required = ("policy", *(_FORM_V4_FIELDS if is_version_4 else _FORM_V2_FIELDS))
    missing = [name for name in required if not fields.get(name)]
    if len(missing) == len(required):
        raise S3Error(
            "AccessDenied", "Anonymous uploads are not allowed; a form needs a signed policy before its file."
        )
    if missing:
        raise S3Error("InvalidArgument", f"The form needs these fields before its file: {', '.join(missing)}.")
    if not is_version_4:
        return Signature(fields["awsaccesskeyid"], fields["signature"], fields["policy"].encode())
    credential = _CREDENTIAL.fullmatch(fields["x-amz-credential"])
    if credential is None or fields["x-amz-algorithm"] != ALGORITHM:
        raise S3Error("InvalidArgument", f"A form needs {ALGORITHM} and a credential KEY/DATE/REGION/s3/aws4_request.")
    text = fields["policy"].encode()
    return Signature(credential[1], fields["x-amz-signature"], text, fields["x-amz-date"], credential[2])


def _from_header(request: S3Request, now_s: float) -> Signature:
    algorithm, _, rest = request.headers["authorization"].partition(" ")
    if algorithm == "AWS":
        return _from_v2_header(request, rest, now_s)
    if algorithm != ALGORITHM:
        raise S3Error("InvalidRequest", f"Unsupported authorization mechanism; use {ALGORITHM} (signature version 4).")
    fields = {name: value for name, _, value in (part.strip().partition("=") for part in rest.split(","))}
    if fields.keys() != {"Credential", "SignedHeaders", "Signature"}:
        raise S3Error("AuthorizationHeaderMalformed", "Authorization needs Credential, SignedHeaders and Signature.")
    time = request.headers.get("x-amz-date") or _basic_time(request.headers.get("date", ""))
    if abs(skew_s := _seconds(time) - now_s) > SKEW_MAX_S:
        raise _skewed(skew_s)
    # curl 7.88 omits the header, and signs the hash of an empty body even for a file. As in MinIO, that is unsigned.
    payload = request.headers.get("x-amz-content-sha256", _EMPTY_SHA256)
    return _version_4(request, fields, time, payload, "AuthorizationHeaderMalformed")


def _skewed(skew_s: float) -> S3Error:
    return S3Error(
        "RequestTimeTooSkewed",
        f"The request time differs from the gateway's clock by {skew_s:+.0f} s; the limit is {SKEW_MAX_S} s.",
    )


def _from_query(request: S3Request, now_s: float) -> Signature:
    malformed, query = "AuthorizationQueryParametersError", request.query
    fields = {name: query.get(f"X-Amz-{name}", "") for name in ("Credential", "SignedHeaders", "Signature")}
    time, expires = query.get("X-Amz-Date", ""), query.get("X-Amz-Expires", "")
    if query["X-Amz-Algorithm"] != ALGORITHM or not all(fields.values()):
        raise S3Error(malformed, f"A presigned URL needs {ALGORITHM}, a credential, signed headers and a signature.")
    if not _SECONDS.fullmatch(expires) or int(expires) > EXPIRES_MAX_S:
        raise S3Error(malformed, f"X-Amz-Expires must be 0 to {EXPIRES_MAX_S} seconds.")
    if not -SKEW_MAX_S <= now_s - _seconds(time) <= int(expires):
        raise S3Error("AccessDenied", "The presigned URL has expired, or is not valid yet.")
    return _version_4(request, fields, time, query.get("X-Amz-Content-Sha256", UNSIGNED_PAYLOAD), malformed)


def _version_4(request: S3Request, fields: dict[str, str], time: str, payload: str, malformed: str) -> Signature:
    credential = _CREDENTIAL.fullmatch(fields["Credential"])
    if credential is None or credential[3] != time[:8]:
        raise S3Error(malformed, "The credential must have the form KEY/DATE/REGION/s3/aws4_request.")
    signed, headers = fields["SignedHeaders"].split(";"), request.headers
    required = ["host", *(name for name in headers if name.startswith("x-amz-") and name != "x-amz-content-sha256")]
    if unsigned := [name for name in required if name not in signed]:
        raise S3Error("AccessDenied", f"These headers must be signed: {', '.join(unsigned)}.")
    query = sorted(
        (_quoted(name), _quoted(value)) for name, value in request.query.items() if name != "X-Amz-Signature"
    )
    canonical = (
        request.method.encode(),
        _canonical_path(request.raw_path).encode(),
        "&".join([f"{name}={value}" for name, value in query]).encode(),
        *[
            name.encode() + b":" + _SPACES.sub(" ", headers.get(name, "")).strip(" ").encode("latin-1")
            for name in signed
        ],
        b"",
        fields["SignedHeaders"].encode(),
        payload.encode(),
    )
    digest = hashlib.sha256(b"\n".join(canonical)).hexdigest()
    text = f"{ALGORITHM}\n{time}\n{credential[2]}\n{digest}".encode()
    return Signature(credential[1], fields["Signature"], text, time, credential[2])


def _from_v2_query(request: S3Request, now_s: float) -> Signature:
    """Parse the presigned URLs that boto3 and version 1 of the AWS CLI generate by default."""
    key_id, expires, value = (request.query.pop(name) for name in V2_PARAMETERS)
    if not _SECONDS.fullmatch(expires) or now_s > int(expires):
        raise S3Error("AccessDenied", "The presigned URL has expired.")
    for name in ("content-md5", "content-type"):
        if name in request.query:
            request.headers[name] = request.query.pop(name).encode().decode("latin-1")
    return Signature(key_id, value, _v2_text(request, expires, _v2_path(request), SUBRESOURCES))


def _from_v2_header(request: S3Request, credential: str, now_s: float) -> Signature:
    """Parse `Authorization: AWS KEY:SIGNATURE`. Clients differ in three details of the text that they sign."""
    key_id, _, value = credential.strip().rpartition(":")
    if not key_id or not value:
        raise S3Error("InvalidArgument", "Authorization of version 2 must have the form AWS KEY:SIGNATURE.")
    if any(name.lower() == "x-amz-date" for name in request.query):  # it would be signed in place of the header
        raise S3Error("InvalidArgument", "With Authorization of version 2, x-amz-date must not be in the query.")
    date, amazon_date = request.headers.get("date", ""), request.headers.get("x-amz-date")
    if abs(skew_s := _seconds(_basic_time(date if amazon_date is None else amazon_date)) - now_s) > SKEW_MAX_S:
        raise _skewed(skew_s)
    dates = {date} if amazon_date is None else {"", date}  # S3 omits Date beside x-amz-date, and MinIO does not
    path = _v2_path(request)
    paths = {path, path.removesuffix("/")} if request.bucket and not request.key else {path}
    text, *variants = {_v2_text(request, *it) for it in product(dates, paths, (SUBRESOURCES, _V2_SUBRESOURCES))}
    return Signature(key_id, value, text, variants=tuple(variants))


def _v2_path(request: S3Request) -> str:
    path = f"/{request.bucket}{request.raw_path}" if request.is_virtual_hosted else request.raw_path
    return path.rstrip("/") + "/" if request.bucket and not request.key else path


def _v2_text(request: S3Request, time: str, path: str, subresources: frozenset[str]) -> bytes:
    amazon = {name: text.encode("latin-1") for name, text in request.headers.items() if name.startswith("x-amz-")}
    amazon |= {name.lower(): text.encode() for name, text in request.query.items() if name.lower().startswith("x-amz-")}
    resources = [
        f"{name}={text}" if text else name
        for name, text in sorted(request.query.items())
        if name in subresources or name.startswith("response-")
    ]
    lines = (
        request.method.encode(),
        request.headers.get("content-md5", "").encode("latin-1"),
        request.headers.get("content-type", "").encode("latin-1"),
        time.encode("latin-1"),
        *[name.encode() + b":" + text for name, text in sorted(amazon.items())],
        path.encode("latin-1") + (f"?{'&'.join(resources)}" if resources else "").encode(),
    )
    return b"\n".join(lines)


def _basic_time(date: str) -> str:
    """Convert a Date header to the form YYYYMMDDThhmmssZ, which it may have already."""
    time_s = parse_date(date)
    return date if time_s is None or not 0 <= time_s < _TIME_MAX_S else strftime("%Y%m%dT%H%M%SZ", gmtime(time_s))


def _seconds(time: str) -> int:
    found = _TIME.fullmatch(time)
    if found is None:
        raise S3Error(
            "AccessDenied", "A signed request needs X-Amz-Date in the form YYYYMMDDThhmmssZ, or a Date header."
        )
    return calendar.timegm(tuple(map(int, found.groups())))


def _canonical_path(path: str) -> str:
    return path if _PLAIN_PATH.fullmatch(path) else quote(unquote_to_bytes(path.encode("latin-1")))


@lru_cache(maxsize=256)  # most names and values recur in every request of a client
def _quoted(text: str) -> str:
    return text if _UNRESERVED.fullmatch(text) else quote(text, safe="")


@lru_cache(maxsize=1024)
def _signing_key(secret: str, scope: str) -> bytes:
    key = f"AWS4{secret}".encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(), "sha256")
    return key


def _is_equal(expected: str, given: str) -> bool:
    return hmac.compare_digest(expected.encode(), given.encode())

"""Signs and sends a generated S3 request, and reduces the response to the facts that two servers must agree on."""

import base64
import hashlib
import hmac
import http.client
import re
import ssl
import time
import zlib
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from urllib.parse import parse_qsl, quote, unquote_plus
from xml.etree.ElementTree import fromstring

import anycrc

ALGORITHM = "AWS4-HMAC-SHA256"
ENCODINGS = {  # how a request is signed and its body is sent: the value of x-amz-content-sha256
    "signed": None,
    "date header": None,
    "unsigned": "UNSIGNED-PAYLOAD",
    "presigned": "UNSIGNED-PAYLOAD",
    "chunks": "STREAMING-AWS4-HMAC-SHA256-PAYLOAD",
    "chunks and trailer": "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER",
    "unsigned chunks and trailer": "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
}
CHUNK_SIZE = 64 * 1024
COMPARED_HEADERS = re.compile(
    r"etag|cache-control|expires|content-(disposition|encoding|language|length|range|type)|last-modified"
    r"|x-amz-(meta-.*|checksum-.*|mp-parts-count|tagging-count)"
)
# The values of these elements are chosen by the server, so only their presence is compared.
OPAQUE = re.compile(r"LastModified|Initiated|CreationDate|UploadId|(Next)?ContinuationToken|ID|DisplayName|Location")


@dataclass(frozen=True)
class Call:
    """A request. In its values, `<etag>` and `<modified>` stand for those of the object that it reads or replaces,
    `<upload>` for the ID of the key's latest upload, and `<part N>` for the ETag of a part of that upload.
    """

    name: str
    method: str
    bucket: str
    key: str = ""
    query: dict[str, str] = field(default_factory=dict)
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    encoding: str = "signed"
    source: str = ""  # the key that a copy reads

    def __str__(self) -> str:
        body = self.body if len(self.body) < 400 else f"{len(self.body)} bytes"
        return (
            f"{self.name}: {self.method} /{self.bucket}/{self.key!r} {self.query} {self.headers} {self.encoding} {body}"
        )


class Headers(dict):
    """The headers of a response by their names in lower case. `spellings` has the names as they were sent."""

    def __init__(self, pairs):
        super().__init__((name.lower(), value) for name, value in pairs)
        self.spellings = {name.lower(): name for name, _ in pairs}


def checksum(algorithm: str, data: bytes) -> str:
    if algorithm == "crc32":
        digest = zlib.crc32(data).to_bytes(4)
    elif algorithm == "crc32c":
        digest = anycrc.Model("CRC32-ISCSI").calc(data).to_bytes(4)
    elif algorithm == "crc64nvme":
        digest = anycrc.Model("CRC64-NVME").calc(data).to_bytes(8)
    else:
        digest = hashlib.new(algorithm, data).digest()
    return base64.b64encode(digest).decode()


class Endpoint:
    """A server, with the upload IDs and part ETags that it has issued. A `certificate` selects HTTPS."""

    def __init__(self, address, credentials, certificate=None):
        self._connect = http.client.HTTPConnection
        if certificate:
            self._connect = partial(http.client.HTTPSConnection, context=ssl.create_default_context(cafile=certificate))
        self._address, self._credentials = address, credentials
        self._uploads: dict[tuple[str, str], dict[str, str]] = {}

    def answer(self, call: Call) -> dict:
        """Return the facts of the response. A truncated listing is followed to its end."""
        status, headers, body = self.send(self._resolved(call))
        facts = _facts(call, status, headers, body) | {"spellings": headers.spellings}
        if status == 200:
            self._remember(call, headers, body)
        pages = 0
        while status == 200 and call.name.startswith("List") and (query := _next_page(call, body)):
            assert (pages := pages + 1) < 100, f"the listing does not end: {call}"
            status, headers, body = self.send(self._resolved(replace(call, query=call.query | query)))
            for name, value in _facts(call, status, headers, body).items():
                if "/" in name or name == "code":
                    facts[name] = facts.get(name, ()) + tuple(value)
        return facts

    def _remember(self, call, headers, body):
        if call.name == "CreateMultipartUpload":
            self._uploads[call.bucket, call.key] = {"<upload>": fromstring(body).findtext("{*}UploadId")}
        elif call.name.startswith("UploadPart"):
            etag = headers.get("etag") or fromstring(body).findtext("{*}ETag")
            self._uploads[call.bucket, call.key][f"<part {call.query['partNumber']}>"] = etag

    def _resolved(self, call):
        values = dict(self._uploads.get((call.bucket, call.key), {}))
        if re.search("<etag>|<modified>", str(call.headers)):
            headers = self.send(Call("HeadObject", "HEAD", call.bucket, call.source or call.key))[1]
            values |= {"<etag>": headers.get("etag", '"0"'), "<modified>": headers.get("last-modified", "")}

        def resolved(text):
            return re.sub(r"<(etag|modified|upload|part \d+)>", lambda found: values.get(found[0], "0" * 32), text)

        return replace(
            call,
            query={name: resolved(value) for name, value in call.query.items()},
            headers={name: resolved(value) for name, value in call.headers.items()},
            body=resolved(call.body.decode()).encode() if call.name == "CompleteMultipartUpload" else call.body,
        )

    def send(self, call):
        target, headers, body = self._signed(call)
        with closing(self._connect(self._address, timeout=120)) as connection:
            # A server may answer and close before the end of the body.
            with suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
                connection.request(call.method, target, body, headers)
            response = connection.getresponse()
            return response.status, Headers(response.getheaders()), response.read()

    def _signed(self, call):
        stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        scope, key = f"{stamp[:8]}/us-east-1/s3/aws4_request", f"AWS4{self._credentials.secret_key}".encode()
        for part in scope.split("/"):
            key = hmac.digest(key, part.encode(), "sha256")

        def sign(kind, *lines):
            return hmac.digest(key, "\n".join((ALGORITHM + kind, stamp, scope, *lines)).encode(), "sha256").hex()

        credential, payload = f"{self._credentials.access_key}/{scope}", ENCODINGS[call.encoding] or _sha256(call.body)
        query, headers, trailer = dict(call.query), {"host": self._address, **call.headers}, ""
        if "chunks" in call.encoding:
            headers["x-amz-decoded-content-length"] = str(len(call.body))
            headers["content-encoding"] = ",".join(filter(None, ("aws-chunked", headers.get("content-encoding"))))
        if "trailer" in call.encoding:
            headers["x-amz-trailer"] = next(name for name in headers if name.startswith("x-amz-checksum-"))
            trailer = f"{headers['x-amz-trailer']}:{headers.pop(headers['x-amz-trailer'])}"
        if call.encoding == "presigned":
            query |= {"X-Amz-Algorithm": ALGORITHM, "X-Amz-Credential": credential, "X-Amz-Date": stamp}
            query |= {"X-Amz-Expires": "600", "X-Amz-SignedHeaders": ";".join(sorted(headers))}
        else:
            headers["x-amz-content-sha256"] = payload
            headers |= {"date" if call.encoding == "date header" else "x-amz-date": stamp}
        path = quote(f"/{call.bucket}/{call.key}" if call.key else f"/{call.bucket}")
        text = "&".join(f"{name}={quote(value, safe='')}" for name, value in sorted(query.items()))
        names = ";".join(sorted(headers))
        lines = [f"{name}:{' '.join(value.split())}" for name, value in sorted(headers.items())]
        signature = sign("", _sha256("\n".join((call.method, path, text, *lines, "", names, payload)).encode()))
        if call.encoding == "presigned":
            text += f"&X-Amz-Signature={signature}"
        else:
            fields = f"Credential={credential}, SignedHeaders={names}, Signature={signature}"
            headers["authorization"] = f"{ALGORITHM} {fields}"
        body = call.body
        if "chunks" in call.encoding:
            body = _chunked(body, trailer, None if "unsigned" in call.encoding else sign, signature)
        return f"{path}?{text}" if text else path, headers, body


def _sha256(data):
    return hashlib.sha256(data).hexdigest()


def _chunked(data, trailer, sign, signature):
    parts = []
    for chunk in [*(data[start : start + CHUNK_SIZE] for start in range(0, len(data), CHUNK_SIZE)), b""]:
        signature = sign and sign("-PAYLOAD", signature, _sha256(b""), _sha256(chunk))
        extension = f";chunk-signature={signature}" if sign else ""
        parts += [f"{len(chunk):x}{extension}\r\n".encode(), chunk, b"\r\n" if chunk else b""]
    if trailer:
        parts.append(f"{trailer}\r\n".encode())
    if trailer and sign:
        signature = sign("-TRAILER", signature, _sha256(f"{trailer}\n".encode()))
        parts.append(f"x-amz-trailer-signature:{signature}\r\n".encode())
    return b"".join([*parts, b"\r\n"])


def _facts(call, status, headers, body):
    if status >= 400:
        return {"status": status, "code": tuple(code.decode() for code in re.findall(rb"<Code>(\w+)", body))}
    facts = {name: value for name, value in headers.items() if COMPARED_HEADERS.fullmatch(name)}
    if "last-modified" in facts:
        facts["last-modified"] = "present"
    if call.name in ("GetObject", "HeadObject") and status != 304:
        return facts | {"status": status, "body": (len(body), _sha256(body))}
    facts = {name: value for name, value in facts.items() if name not in ("content-length", "content-type")}
    if body:
        root = fromstring(body)
        for tags in root.iterfind("{*}TagSet"):  # a set has no order
            tags[:] = sorted(tags, key=lambda tag: tag.findtext("{*}Key"))
        for tags in root.iterfind("*/{*}UserTags"):
            tags.text = str(sorted(parse_qsl(tags.text, keep_blank_values=True)))
        _flatten(root, "", facts, unquote_plus if root.findtext("{*}EncodingType") else str)
        facts["root"] = root.tag.rpartition("}")[2]
    return facts | {"status": status}


def _flatten(parent, path, facts, decode):
    """Add the texts of all leaves as tuples under their paths. An empty element counts as absent."""
    for child in parent:
        name = child.tag.rpartition("}")[2]
        if len(child):
            _flatten(child, f"{path}{name}/", facts, decode)
        elif child.text:
            text = decode(child.text) if re.search("Key|Prefix|Marker|Delimiter|After", name) else child.text
            facts[path + name] = (*facts.get(path + name, ()), "present" if OPAQUE.fullmatch(name) else text)


def _next_page(call, body):
    root = fromstring(body)
    if root.findtext("{*}IsTruncated") != "true":
        return None
    decode = unquote_plus if root.findtext("{*}EncodingType") else str
    markers = {
        "ListObjects": {"marker": "NextMarker"},
        "ListObjectsV2": {"continuation-token": "NextContinuationToken"},
        "ListObjectVersions": {"key-marker": "NextKeyMarker", "version-id-marker": "NextVersionIdMarker"},
        "ListParts": {"part-number-marker": "NextPartNumberMarker"},
        "ListMultipartUploads": {"key-marker": "NextKeyMarker", "upload-id-marker": "NextUploadIdMarker"},
    }[call.name]
    texts = {name: root.findtext("{*}" + element, "") for name, element in markers.items()}
    return {name: decode(text) if name in ("marker", "key-marker") else text for name, text in texts.items()}

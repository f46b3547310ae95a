"""The library, the command line, S3 and a mount behind one set of calls.

Paths are relative to the root of the run. `STYLES` names the calls that an interface has, and its ways to make each.
"""

import contextlib
import errno
import fcntl
import hashlib
import http.client
import io
import json
import mmap
import os
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import ClassVar
from urllib.parse import quote, quote_plus, urlsplit
from xml.etree import ElementTree as ET

from botocore.auth import S3SigV4PostAuth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from click.testing import CliRunner
from urllib3 import encode_multipart_formdata

from dfs import errors
from dfs.cli import exit_codes
from dfs.cli.group import cli
from dfs.client import DfsClient
from dfs.net.key_file import KeyFile
from dfs.net.messages import DeletedVersion
from dfs.net.stamps import LockMode, stamp_of, version_path
from dfs.rules import acl
from tests.differential.mount_worker import FLOCK, copy_range
from tests.support.frontends.s3 import REGION, Gateway
from tests.support.swarm.configuration import ROOT, TIMEOUT_S, MountSetup
from tests.support.swarm.history import ANONYMOUS, Error

PIECE_SIZE = 64 * 1024  # of a read in pieces
PAUSE_EVERY = 100  # entries of a listing


class Failure(Exception):
    """An error of any interface."""

    def __init__(self, error: Error, message: str, *, had_no_effect: bool = False) -> None:
        super().__init__(message)
        self.error, self.had_no_effect = error, had_no_effect


_UNAVAILABLE = "no_quorum not_leader outcome_unknown deadline_exceeded connection_failed overloaded not_enough_servers"
_MEANINGS = {  # the library's codes, errno names and S3's codes
    Error.MISSING: "not_found ENOENT NoSuchKey NoSuchVersion",
    Error.REFUSED: "not_permitted EPERM",
    Error.DENIED: "access_denied EACCES EROFS AccessDenied",
    Error.QUOTA: "quota_exceeded EDQUOT QuotaExceeded",
    Error.CONFLICT: "conflict ESTALE",
    Error.UNAVAILABLE: f"{_UNAVAILABLE} chain_broken ETIMEDOUT EIO ServiceUnavailable SlowDown",
}


def meaning(code: str) -> Error:
    return next((error for error, codes in _MEANINGS.items() if code in codes.split()), Error.OTHER)


def as_failure(error: Failure | errors.DfsError | OSError) -> Failure:
    """Translate an error. Only the library tells whether a failed call may have had an effect."""
    if isinstance(error, Failure):
        return error
    if isinstance(error, errors.DfsError):
        return Failure(meaning(error.code), f"{error.code}: {error}", had_no_effect=not error.may_have_happened)
    code = errno.errorcode.get(error.errno or 0, repr(error))
    return Failure(meaning(code), code, had_no_effect=code == "EROFS")


class Interface:
    """The base of all interfaces. `rights` are those that its calls effectively have."""

    STYLES: ClassVar[dict[str, tuple[str, ...]]]
    has_close_to_open = True
    rename_replaces = True

    def __init__(self, name: str, rights: Collection[str]) -> None:
        self.name, self.rights = name, frozenset(rights)
        self.returned_id = ""  # the version ID from the last put in one of the styles "put with ID"

    def styles(self, call: str) -> tuple[str, ...]:
        return self.STYLES.get(call) or (self.styles("copy") if call == "copy from snapshot" else ())

    def read_version(self, style: str, path: str, version_id: str) -> bytes:
        return self.read(style, version_path(path, version_id))


def paused(names: Iterator[str], pause: Callable[[], None]) -> list[str]:
    found = []
    for name in names:
        if len(found) % PAUSE_EVERY == 1:
            pause()
        found.append(name)
    return found


class Library(Interface):
    STYLES: ClassVar = {
        "read": ("whole", "pieces", "many"),
        "list": ("list", "walk"),
        "put": ("put", "writer", "many", "transaction", "resumable"),
        "append": ("",),
        "append record": ("append", "record"),
        "delete": ("trash", "permanent"),
        **dict.fromkeys(("write", "truncate", "rename", "link", "undelete", "set acl"), ("",)),
        "copy": ("", "preserve"),
        "lock": ("flock",),
        "put with ID": ("put",),
        "read version": ("whole", "pieces", "many"),
        **dict.fromkeys(("list versions", "lock version", "delete version", "restore version"), ("",)),
    }

    def __init__(self, name: str, rights: Collection[str], client: DfsClient) -> None:
        super().__init__(name, rights)
        self.client = client

    def read(self, style: str, path: str) -> bytes:
        if style == "many":
            ((_, content),) = self.client.read_many([f"{ROOT}/{path}"])
            if isinstance(content, errors.DfsError):
                raise content
            return bytes(content)
        if style == "pieces":
            with self.client.open(f"{ROOT}/{path}") as file:
                return b"".join(iter(lambda: file.read(PIECE_SIZE), b""))
        return bytes(self.client.read_file(f"{ROOT}/{path}")[1])

    def list(self, style: str, path: str, pause: Callable[[], None]) -> list[str]:
        if style == "walk":
            return paused(
                (name.removeprefix(f"{ROOT}/{path}/") for name, _ in self.client.walk(f"{ROOT}/{path}")), pause
            )
        return paused((entry.path for entry in self.client.list(f"{ROOT}/{path}")), pause)

    def put(self, style: str, path: str, content: bytes, *, exists: bool) -> None:
        if style == "writer":
            with self.client.open(f"{ROOT}/{path}", "wb" if exists else "xb") as file:
                file.write(content)
        elif style == "many":
            self.client.put_many({f"{ROOT}/{path}": content}, overwrite=exists)
        elif style == "resumable":
            with tempfile.TemporaryDirectory() as directory:
                (local := Path(directory, "source")).write_bytes(content)
                self.client.put(local, f"{ROOT}/{path}", overwrite=exists, resume=True)
        elif style == "transaction":
            with self.client.transaction() as transaction:
                transaction.put(content, f"{ROOT}/{path}", overwrite=exists)
        else:
            self.returned_id = stamp_of(self.client.put(content, f"{ROOT}/{path}", overwrite=exists)).version_id

    def write(self, style: str, path: str, offset: int, content: bytes) -> None:
        self.client.write_at(f"{ROOT}/{path}", offset, content)

    def append(self, style: str, path: str, content: bytes) -> None:
        if style == "record":
            self.client.append_record(f"{ROOT}/{path}", content)
        else:
            self.client.append(content, f"{ROOT}/{path}", create=False)

    def truncate(self, style: str, path: str, size: int) -> None:
        self.client.truncate(f"{ROOT}/{path}", size)

    def delete(self, style: str, path: str) -> None:
        self.client.delete(f"{ROOT}/{path}", skip_trash=style == "permanent")

    def undelete(self, style: str, path: str) -> None:
        self.client.undelete(f"{ROOT}/{path}")

    def rename(self, style: str, source: str, target: str) -> None:
        self.client.rename(f"{ROOT}/{source}", f"{ROOT}/{target}", overwrite=True)

    def link(self, style: str, source: str, target: str) -> None:
        self.client.link(f"{ROOT}/{source}", f"{ROOT}/{target}")

    def copy(self, style: str, source: str, target: str) -> None:
        self.client.copy(f"{ROOT}/{source}", f"{ROOT}/{target}", preserve=style == "preserve")

    def set_acl(self, style: str, path: str, value: bytes) -> None:
        self.client.setxattr(f"{ROOT}/{path}", acl.ACCESS, value)

    def version_ids(self, path: str) -> list[str]:
        return [one.stamp.version_id for one in self.client.objects(ROOT).list_versions(path, is_exact=True).versions]

    def delete_version(self, style: str, path: str, version_id: str) -> None:
        entry = DeletedVersion(f"{ROOT}/{path}", version_id=version_id)
        (result,) = self.client.objects(ROOT).delete_versions([entry], bypass=style == "bypass")
        if isinstance(result, errors.DfsError):
            raise result

    def restore_version(self, path: str, version_id: str) -> None:
        self.client.versioning.restore(self.client.versioning.find(f"{ROOT}/{path}", version_id))

    def retain_version(self, path: str, version_id: str, mode: LockMode, until_s: int) -> None:
        self.client.objects(ROOT).change_version(path, version_id, retention=(mode, 1000 * until_s))

    def hold_version(self, path: str, version_id: str) -> None:
        self.client.objects(ROOT).change_version(path, version_id, is_held=True)

    @contextlib.contextmanager
    def locked(self, style: str, path: str) -> Iterator[tuple[Callable[[], bytes], Callable[[bytes], object]]]:
        """Hold an exclusive lock, and yield functions that read and overwrite the file."""
        with self.client.lock(f"{ROOT}/{path}"):
            yield lambda: self.read("whole", path), lambda content: self.write("", path, 0, content)


class CommandLine(Interface):
    """`dfs`, run in this process because starting Python would take most of a run's time."""

    STYLES: ClassVar = {
        **dict.fromkeys(("read", "read version"), ("cat", "get")),
        **dict.fromkeys(("list versions", "delete version", "restore version"), ("",)),
        "list": ("",),
        "put": ("file", "stdin", "sync"),
        "append": ("",),
        "append record": ("append", "lines"),
        "delete": ("trash", "permanent"),
        **dict.fromkeys(("truncate", "rename", "link", "undelete"), ("",)),
        "copy": ("", "preserve"),
    }
    _MESSAGES: ClassVar = {  # exit code 1 has many causes
        Error.DENIED: r"lacks the \w+ right",
        Error.REFUSED: r"another hard link|is locked in|has a legal hold",
        Error.QUOTA: r"quota (of|on|that applies to) ",
        Error.CONFLICT: r"changed|was replaced",
    }

    def __init__(self, name: str, rights: Collection[str], options: list[str], scratch: Path) -> None:
        super().__init__(name, rights)
        self._options, self._scratch = [*options, "--timeout", str(TIMEOUT_S)], scratch

    def _run(self, *arguments: object, stdin: bytes = b"") -> bytes:
        result = CliRunner().invoke(cli, [*self._options, *map(str, arguments)], stdin, catch_exceptions=False)
        if result.exit_code:
            error = {exit_codes.EXIT_NOT_FOUND: Error.MISSING, exit_codes.EXIT_UNREACHABLE: Error.UNAVAILABLE}.get(
                result.exit_code
            ) or next((error for error, text in self._MESSAGES.items() if re.search(text, result.stderr)), Error.OTHER)
            message = f"exit code {result.exit_code}: {result.stderr.strip()}"
            is_refused = error in (Error.DENIED, Error.QUOTA) and "may or may not" not in message
            raise Failure(error, message, had_no_effect=is_refused)
        return result.stdout_bytes

    def _local(self, name: str) -> Path:
        shutil.rmtree(self._scratch, ignore_errors=True)
        self._scratch.mkdir()
        return self._scratch / name

    def read(self, style: str, path: str) -> bytes:
        if style == "cat":
            return self._run("cat", f"{ROOT}/{path}")
        self._run("get", f"{ROOT}/{path}", local := self._local("file"))
        return local.read_bytes()

    def list(self, style: str, path: str, pause: Callable[[], None]) -> list[str]:
        return self._run("ls", "-0", f"{ROOT}/{path}").decode().split("\0")[:-1]

    def put(self, style: str, path: str, content: bytes, *, exists: bool) -> None:
        directory, name = path.split("/")
        (local := self._local(name)).write_bytes(content)
        if style == "sync":
            # Without the read right, --xattrs stores the file and then fails for its directory.
            options = ["--checksum", *["--xattrs"] * (len(content) % 2 and "read" in self.rights)]
            self._run("sync", *options, f"{self._scratch}/", f"dfs:{ROOT}/{directory}")
        else:
            source = "-" if style == "stdin" else local
            self._run("put", *(["-f"] if exists else []), source, f"{ROOT}/{path}", stdin=content)

    def append(self, style: str, path: str, content: bytes) -> None:
        (local := self._local("file")).write_bytes(content)
        self._run("append", "--no-create", *(["--lines"] if style == "lines" else []), local, f"{ROOT}/{path}")

    def truncate(self, style: str, path: str, size: int) -> None:
        self._run("truncate", "--size", size, f"{ROOT}/{path}")

    def delete(self, style: str, path: str) -> None:
        self._run("rm", *(["--skip-trash"] if style == "permanent" else []), f"{ROOT}/{path}")

    def undelete(self, style: str, path: str) -> None:
        self._run("undelete", f"{ROOT}/{path}")

    def rename(self, style: str, source: str, target: str) -> None:
        self._run("mv", f"{ROOT}/{source}", f"{ROOT}/{target}")

    def link(self, style: str, source: str, target: str) -> None:
        self._run("ln", f"{ROOT}/{source}", f"{ROOT}/{target}")

    def copy(self, style: str, source: str, target: str) -> None:
        self._run("cp", *(["-p"] if style == "preserve" else []), f"{ROOT}/{source}", f"{ROOT}/{target}")

    def version_ids(self, path: str) -> list[str]:
        return [one["id"] for one in json.loads(self._run("versions", "ls", "--json", f"{ROOT}/{path}"))["versions"]]

    def delete_version(self, style: str, path: str, version_id: str) -> None:
        self._run("versions", "rm", f"{ROOT}/{path}", version_id)

    def restore_version(self, path: str, version_id: str) -> None:
        self._run("versions", "restore", f"{ROOT}/{path}", version_id)


def _target(path: str, query: str) -> str:
    return f"/{quote(path)}" + (f"?{query}" if query else "")


def s3_credentials(file: KeyFile) -> Credentials:
    return Credentials(file.key.id.hex().upper(), file.key.secret.hex())


class S3(Interface):
    """Raw requests, in the forms that different clients send."""

    STYLES: ClassVar = {
        "read": ("",),
        "list": ("version 1", "version 2", "version 2", "with metadata"),
        "put": (
            *("signed", "tagged", "multipart", "multipart", "form"),
            *("presigned", "presigned with checksum", "upgrade offer"),
        ),
        "copy": ("percent", "percent", "plus"),  # how a space in the source is encoded
        "delete": ("trash",),
        "put with ID": ("signed", "tagged", "multipart", "form", "presigned"),
        **dict.fromkeys(("read version", "list versions", "lock version", "delete version"), ("",)),
    }
    _UPGRADE: ClassVar = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": "AAMAAABk"}
    _EMPTY_CHECKSUM = "x-amz-checksum-crc32=AAAAAA%3D%3D&x-amz-sdk-checksum-algorithm=CRC32"

    def __init__(self, name: str, rights: Collection[str], gateway: Gateway, credentials: Credentials) -> None:
        super().__init__(name, rights)
        self.gateway, self.credentials = gateway, credentials

    def _send(self, method: str, target: str, body: object = b"", headers: dict[str, str] | None = None) -> bytes:
        try:
            with contextlib.closing(http.client.HTTPConnection(self.gateway.address, timeout=TIMEOUT_S)) as connection:
                connection.request(method, target, body, headers or {})
                response = connection.getresponse()
                status, content = response.status, response.read()
        except http.client.IncompleteRead as error:  # the only way to fail once the headers are sent
            raise Failure(Error.CONFLICT, repr(error)) from None
        except (http.client.HTTPException, ConnectionError) as error:
            raise Failure(Error.OTHER, f"the connection broke: {error!r}") from None
        if status >= 300 or (method != "GET" and b"<Error>" in content):
            code = found[1].decode() if status >= 400 and (found := re.search(rb"<Code>(\w+)", content)) else ""
            error, text = meaning(code), re.search(rb"<Message>(.*?)</Message>", content)
            message = f"{status} {code}: {text[1].decode() if text else ''}"
            raise Failure(error, message, had_no_effect=error in (Error.DENIED, Error.QUOTA, Error.MISSING))
        self.returned_id = response.getheader("x-amz-version-id", self.returned_id)
        return content

    def request(self, method: str, path: str, query: str = "", body: bytes = b"", **headers: str) -> bytes:
        target = _target(path, query)
        given = {name.replace("_", "-"): value for name, value in headers.items()}
        return self._send(
            method, target, body, self.gateway.signed_headers(self.credentials, method, target, body, given)
        )

    def _presigned(self, path: str, query: str) -> str:
        request = AWSRequest("PUT", self.gateway.url + _target(path, query))
        S3SigV4QueryAuth(self.credentials, "s3", REGION).add_auth(request)
        return "{0.path}?{0.query}".format(urlsplit(request.url))

    def read(self, style: str, path: str) -> bytes:
        return self.request("GET", path)

    def _objects(self, style: str, bucket: str) -> Iterator[tuple[str, int]]:
        first = {"version 1": "", "version 2": "list-type=2&", "with metadata": "list-type=2&metadata=true&"}[style]
        following = ""
        while True:
            page = ET.fromstring(self.request("GET", bucket, f"{first}max-keys=120{following}"))
            found = [
                (one.findtext("{*}Key", ""), int(one.findtext("{*}Size", ""))) for one in page.findall("{*}Contents")
            ]
            yield from found
            if page.findtext("{*}IsTruncated") != "true":
                return
            if first:
                following = f"&continuation-token={quote(page.findtext('{*}NextContinuationToken', ''), safe='')}"
            else:
                following = f"&marker={quote(page.findtext('{*}NextMarker') or found[-1][0], safe='')}"

    def list(self, style: str, path: str, pause: Callable[[], None]) -> list[str]:
        return paused((key for key, _ in self._objects(style, path)), pause)

    def listed_size(self, path: str) -> int | None:
        bucket, key = path.split("/")
        return dict(self._objects("version 2", bucket)).get(key)

    def put(self, style: str, path: str, content: bytes, *, exists: bool) -> None:
        if style == "signed":
            self.request("PUT", path, body=content)
        elif style == "tagged":
            self.request("PUT", path, body=content, x_amz_tagging="expires=no")
        elif style == "form":
            self._post_form(path, content)
        elif style == "multipart":
            self._put_parts(path, content)
        elif style == "upgrade offer":  # with a chunked body
            self._send("PUT", self._presigned(path, ""), io.BytesIO(content), self._UPGRADE)
        else:
            self._send("PUT", self._presigned(path, self._EMPTY_CHECKSUM if "checksum" in style else ""), content)

    def etag(self, path: str) -> str:
        bucket, _, key = path.partition("/")
        page = ET.fromstring(self.request("GET", bucket, f"list-type=2&prefix={quote(key, safe='')}"))
        return page.findtext("{*}Contents/{*}ETag", "")

    def put_if_match(self, path: str, content: bytes, etag: str) -> None:
        self.request("PUT", path, body=content, if_match=etag)

    def _post_form(self, path: str, content: bytes) -> None:
        bucket, _, key = path.partition("/")
        conditions = [{"bucket": bucket}, {"key": key}, ["content-length-range", len(content), len(content)]]
        fields, request = {"key": key}, AWSRequest("POST", self.gateway.url)
        request.context["s3-presign-post-fields"] = fields  # the signer adds its own
        request.context["s3-presign-post-policy"] = {"expiration": "2200-01-01T00:00:00Z", "conditions": conditions}
        S3SigV4PostAuth(self.credentials, "s3", REGION).add_auth(request)
        body, content_type = encode_multipart_formdata({**fields, "file": ("name", content)})
        self._send("POST", f"/{bucket}", body, {"Content-Type": content_type})

    def begin_upload(self, path: str) -> str:
        return ET.fromstring(self.request("POST", path, "uploads=")).findtext("{*}UploadId", "")

    def uploads(self, bucket: str) -> set[str]:
        """Return the keys of the unfinished uploads."""
        return {key.text or "" for key in ET.fromstring(self.request("GET", bucket, "uploads=")).findall("*/{*}Key")}

    def _put_parts(self, path: str, content: bytes) -> None:
        upload, parts, middle = self.begin_upload(path), "", len(content) // 3
        for number, part in enumerate((content[:middle], content[middle:]) if middle else (content,), 1):
            self.request("PUT", path, f"partNumber={number}&uploadId={upload}", part)
            parts += f"<Part><PartNumber>{number}</PartNumber><ETag>{hashlib.md5(part).hexdigest()}</ETag></Part>"
        body = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>".encode()
        self.request("POST", path, f"uploadId={upload}", body)
        if self._is_listed(path, upload):
            raise Failure(Error.WRONG, f"the completed upload is still listed; rights {','.join(sorted(self.rights))}")

    def _is_listed(self, path: str, upload: str) -> bool:
        return "list" in self.rights and upload.encode() in self.request("GET", path.partition("/")[0], "uploads=")

    def copy(self, style: str, source: str, target: str) -> None:
        self.request("PUT", target, x_amz_copy_source=(quote_plus if style == "plus" else quote)(source, safe="/"))

    def delete(self, style: str, path: str) -> None:
        self.request("DELETE", path)

    def read_version(self, style: str, path: str, version_id: str) -> bytes:
        return self.request("GET", path, f"versionId={version_id}")

    def version_ids(self, path: str) -> list[str]:
        bucket, _, key = path.partition("/")
        page = ET.fromstring(self.request("GET", bucket, f"prefix={quote(key, safe='')}&versions="))
        return [one.findtext("{*}VersionId", "") for one in page if one.findtext("{*}Key") == key]

    def delete_version(self, style: str, path: str, version_id: str) -> None:
        self.request("DELETE", path, f"versionId={version_id}")

    def retain_version(self, path: str, version_id: str, mode: LockMode, until_s: int) -> None:
        until = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(until_s))
        body = f"<Retention><Mode>{mode.name}</Mode><RetainUntilDate>{until}</RetainUntilDate></Retention>"
        self.request("PUT", path, f"retention=&versionId={version_id}", body.encode())

    def hold_version(self, path: str, version_id: str) -> None:
        self.request("PUT", path, f"legal-hold=&versionId={version_id}", b"<LegalHold><Status>ON</Status></LegalHold>")


class Anonymous(S3):
    """Unsigned requests. The checks decide from the history of the policies whether each may succeed."""

    def __init__(self, gateway: Gateway) -> None:
        super().__init__(ANONYMOUS, ("read", "list", "append", "write"), gateway, Credentials("", ""))

    def request(self, method: str, path: str, query: str = "", body: bytes = b"", **headers: str) -> bytes:
        return self._send(method, _target(path, query), body, headers)

    def _is_listed(self, path: str, upload: str) -> bool:
        return False  # no policy of the swarm lets everyone list uploads

    def expect_refusal(self, method: str, path: str, query: str) -> None:
        """Raise `Failure` unless a request is denied, is invalid, or is a listing without results."""
        try:
            content = self.request(method, path, query)
        except Failure as failure:
            if failure.error is not Error.DENIED and not str(failure).startswith("400 "):
                raise
        else:
            if not query.startswith("prefix=") or re.search(rb"<Contents>|<CommonPrefixes>", content):
                raise Failure(Error.WRONG, "an anonymous request succeeded that no policy allows")


class Mounted(Interface):
    """System calls on a mount. Each call opens and closes its file."""

    STYLES: ClassVar = {
        "read": ("buffered", "buffered", "direct"),
        "list": ("names", "names", "statuses"),
        "lock": ("flock", "posix", "ofd"),
        "copy": ("close",),
        "delete": ("",),
        **dict.fromkeys(("put", "write", "append", "append record"), ("close", "close", "close", "fsync")),
        "truncate": ("close",),
        **dict.fromkeys(("rename", "link", "set acl", "set metadata", "descriptor"), ("",)),
    }

    def __init__(self, name: str, setup: MountSetup, point: Path) -> None:
        super().__init__(name, ("read", "list") if "ro" in setup.options else setup.credential.rights)
        self.point, self._options = point, setup.options
        self.has_close_to_open = "nocto" not in setup.options
        self.writes_back = "close=async" in setup.options and "write" in self.rights

    def styles(self, call: str) -> tuple[str, ...]:
        if call in ("descriptor", "lock") and self.rights == {"read", "list", "append"}:
            return ()  # these steps expect the open to fail without the write right
        return () if call == "lock" and "locks=local" in self._options else super().styles(call)

    @contextlib.contextmanager
    def opened(self, path: str, flags: int, style: str = "") -> Iterator[int]:
        fd = os.open(self.point / path, flags, 0o644)
        try:
            yield fd
            if style == "fsync":
                os.fsync(fd)
        finally:
            os.close(fd)

    def sync(self, path: str) -> None:
        with self.opened(path, os.O_RDONLY) as fd:
            os.fsync(fd)

    def read(self, style: str, path: str) -> bytes:
        with self.opened(path, os.O_RDONLY | (os.O_DIRECT if style == "direct" else 0)) as fd:
            return read_all(fd)

    def list(self, style: str, path: str, pause: Callable[[], None]) -> list[str]:
        def names() -> Iterator[str]:
            with os.scandir(self.point / path) as entries:
                for number, entry in enumerate(entries):
                    if style == "statuses" and number % 10 == 0:  # makes the kernel use READDIRPLUS
                        with contextlib.suppress(FileNotFoundError):
                            entry.stat()
                    yield entry.name

        return paused(names(), pause)

    def put(self, style: str, path: str, content: bytes, *, exists: bool) -> None:
        with self.opened(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, style) as fd:
            write_all(fd, content, 0)

    def write(self, style: str, path: str, offset: int, content: bytes) -> None:
        with self.opened(path, os.O_WRONLY, style) as fd:
            write_all(fd, content, offset)

    def append(self, style: str, path: str, content: bytes) -> None:
        with self.opened(path, os.O_WRONLY | os.O_APPEND, style) as fd:
            if os.write(fd, content) != len(content):
                raise Failure(Error.OTHER, "a short append")

    def truncate(self, style: str, path: str, size: int) -> None:
        with self.opened(path, os.O_WRONLY, style) as fd:
            os.ftruncate(fd, size)

    def delete(self, style: str, path: str) -> None:
        (self.point / path).unlink()

    def rename(self, style: str, source: str, target: str) -> None:
        (self.point / source).rename(self.point / target)

    def link(self, style: str, source: str, target: str) -> None:
        os.link(self.point / source, self.point / target)

    def copy(self, style: str, source: str, target: str) -> None:
        flags = os.O_RDONLY if self.has_close_to_open or ".snapshot" in source else os.O_RDWR
        with self.opened(source, flags) as reading, self.opened(target, os.O_WRONLY | os.O_CREAT, style) as writing:
            while copy_range(reading, writing, 1 << 30):
                pass

    def set_acl(self, style: str, path: str, value: bytes) -> None:
        os.setxattr(self.point / path, acl.ACCESS, value)

    @contextlib.contextmanager
    def locked(self, style: str, path: str) -> Iterator[tuple[Callable[[], bytes], Callable[[bytes], object]]]:
        with self.opened(path, os.O_RDWR) as fd:
            lock(fd, style, fcntl.F_WRLCK, waits=True)
            yield lambda: read_all(fd), lambda content: write_all(fd, content, 0)
            lock(fd, style, fcntl.F_UNLCK)


def read_all(fd: int) -> bytes:
    content = b""
    with mmap.mmap(-1, 4 * PIECE_SIZE) as buffer:  # aligned, for O_DIRECT
        while size := os.preadv(fd, [buffer], len(content)):  # an I/O error first shows as a short read
            content += buffer[:size]
    return content


def write_all(fd: int, content: bytes, offset: int) -> None:
    done = 0
    while done < len(content):
        done += os.pwrite(fd, content[done:], offset + done)


def lock(fd: int, style: str, kind: int, *, waits: bool = False) -> None:
    """Lock or unlock a whole file. `kind` is F_RDLCK, F_WRLCK or F_UNLCK."""
    if style == "flock":
        operation = {fcntl.F_RDLCK: fcntl.LOCK_SH, fcntl.F_WRLCK: fcntl.LOCK_EX, fcntl.F_UNLCK: fcntl.LOCK_UN}[kind]
        fcntl.flock(fd, operation | (0 if waits else fcntl.LOCK_NB))
    else:
        commands = (fcntl.F_OFD_SETLK, fcntl.F_OFD_SETLKW) if style == "ofd" else (fcntl.F_SETLK, fcntl.F_SETLKW)
        fcntl.fcntl(fd, commands[waits], FLOCK.pack(kind, os.SEEK_SET, 0, 0, 0))

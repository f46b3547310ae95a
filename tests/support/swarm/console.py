"""The dashboard as an interface: the requests that its file browser sends."""

import http.client
import io
import uuid
import zipfile
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any, ClassVar

from dfs.client import ClusterAccess
from dfs.web.links import LoginLinks
from tests.support.frontends.web import LISTEN, Reply, Visitor
from tests.support.swarm.configuration import ROOT
from tests.support.swarm.history import Error
from tests.support.swarm.interfaces import Failure, Interface, meaning, paused

_LINK_ERRORS = {404: Error.MISSING, 409: Error.CONFLICT, 503: Error.UNAVAILABLE}  # a share link's page has no code


class Console(Interface):
    """Logs in with the file `key`, or as the operator. The session must last until that credential changes."""

    STYLES: ClassVar = {
        "read": ("download", "share link"),
        "list": ("asc", "desc"),
        "delete": ("trash",),
        "read version": ("download",),
        "read archive": ("archive",),
        "put": ("whole", "pieces"),
        **dict.fromkeys(("rename", "undelete", "copy from snapshot"), ("",)),
    }
    rename_replaces = False

    def __init__(self, name: str, rights: Collection[str], url: str, access: ClusterAccess, key: Path | None) -> None:
        super().__init__(name, rights)
        self._visitor, self._key, self.is_operator = Visitor(url), key, key is None
        self._links, self._ring = LoginLinks(access, LISTEN), access.load_key().ring
        self._credential: object = None

    def _log_in(self) -> None:
        credential = self._key.read_text() if self._key else self._ring.refresh().current
        if credential != self._credential:
            login = {"key_file": credential} if self._key else {"code": self._links.create()}
            _checked(lambda: self._visitor.log_in(**login))
            self._credential = credential

    def _call(self, method: str, route: str, path: str, body: bytes | None = None, **query: Any) -> Reply:
        self._log_in()
        return _checked(lambda: self._visitor.send(method, f"/api/{route}", body, path=f"{ROOT}/{path}", **query))

    def share(self, path: str) -> str:
        return self._call("POST", "share", path, lifetime_s=3600).json["url"]

    def follow(self, link: str) -> bytes:
        recipient = Visitor(self._visitor.url)
        return _checked(lambda: recipient.send("GET", link.removeprefix(recipient.url))).body

    def read(self, style: str, path: str) -> bytes:
        if style == "download":
            return self._call("GET", "file", path).body
        link = self.share(path)
        try:
            return self.follow(link)
        except Failure as failure:
            if failure.error is Error.MISSING:  # the link ends if another file takes the name
                failure.error = Error.CONFLICT
            raise

    def read_archive(self, directory: str) -> dict[str, bytes]:
        with zipfile.ZipFile(io.BytesIO(self._call("GET", "archive", directory).body)) as archive:
            return {name.partition("/")[2]: archive.read(name) for name in archive.namelist()}

    def list(self, style: str, path: str, pause: Callable[[], None]) -> list[str]:
        def names() -> Iterator[str]:
            cursor: dict[str, str] | None = {}
            while cursor is not None:
                page = self._call("GET", "list", path, order=style, **cursor).json
                yield from (entry["path"].rpartition("/")[2] for entry in page["entries"])
                cursor = page["next"]

        return paused(names(), pause)

    def put(self, style: str, path: str, content: bytes, *, exists: bool) -> None:
        """Confirm the replacement again if it has sealed the file's records, which gives them a new version."""
        version = self._version(path) if exists else 0
        try:
            self._send(style, path, content, version)
        except Failure as failure:
            if failure.error is not Error.CONFLICT or not exists or (sealed := self._version(path)) == version:
                raise
            self._send(style, path, content, sealed)

    def _send(self, style: str, path: str, content: bytes, version: int) -> None:
        query = {"version": version, "size": len(content), "source": uuid.uuid4().hex}
        saved = (
            style == "pieces" and len(content) > 1 and self._call("POST", "upload/prepare", path, **query).json["saved"]
        )
        if not saved:
            self._call("PUT", "file", path, content, version=version)
            return
        middle = len(content) // 2
        self._call("PUT", "file", path, content[:middle], saved=saved["inode"], offset=0, **query)
        self._call("PUT", "file", path, content[middle:], saved=saved["inode"], offset=middle, **query)

    def _version(self, path: str) -> int:
        return self._call("GET", "stat", path).json["version"]

    def delete(self, style: str, path: str) -> None:
        self._call("POST", "delete", path)

    def undelete(self, style: str, path: str) -> None:
        self._call("POST", "restore", path)

    def rename(self, style: str, source: str, target: str) -> None:
        self._call("POST", "rename", source, name=target.rpartition("/")[2])

    def copy(self, style: str, source: str, target: str) -> None:
        self._call("POST", "versions/copy", source, target=f"{ROOT}/{target}")

    def restore(self, saved: str) -> None:
        """Restore a path in place, and remove the snapshot of the previous state."""
        safety_name = self._call("POST", "versions/restore", saved).json["safety_path"].rpartition("/")[2]
        self._call("POST", "snapshots/remove", saved.partition("/")[0], name=safety_name)


def _checked(send: Callable[[], Reply]) -> Reply:
    try:
        reply = send()
    except (http.client.IncompleteRead, TimeoutError) as error:
        raise Failure(Error.UNAVAILABLE, repr(error)) from None
    except (http.client.HTTPException, ConnectionError) as error:
        raise Failure(Error.OTHER, f"the connection broke: {error!r}") from None
    if reply.status == 200:
        return reply
    is_json = reply.headers["Content-Type"] == "application/json"
    error = meaning(reply.json["code"]) if is_json else _LINK_ERRORS.get(reply.status, Error.OTHER)
    message = f"{reply.status}: {reply.body.decode()}"
    raise Failure(error, message, had_no_effect=error in (Error.DENIED, Error.QUOTA, Error.MISSING))

"""The files of the dashboard's page, which are read once and served without a login."""

from collections.abc import Iterator
from importlib import resources
from importlib.resources.abc import Traversable
from pathlib import PurePath
from typing import Final

type StaticFile = tuple[dict[str, str], bytes]  # headers and content

_TYPES: Final = {
    ".html": "text/html",
    ".css": "text/css",
    ".js": "text/javascript",
    ".mjs": "text/javascript",
    ".svg": "image/svg+xml",
}
_CACHED: Final = {"Cache-Control": "max-age=31536000, immutable"}


def load() -> dict[str, StaticFile]:
    """Return the files by the path of their URL."""
    files = dict(_read(resources.files(__package__).joinpath("static"), "/static", {}))
    files["/"] = files.pop("/static/index.html")
    return files


def _read(directory: Traversable, path: str, headers: dict[str, str]) -> Iterator[tuple[str, StaticFile]]:
    for entry in directory.iterdir():
        if entry.is_dir():  # a library, whose version is in this name
            yield from _read(entry, f"{path}/{entry.name}", _CACHED)
        elif kind := _TYPES.get(PurePath(entry.name).suffix):
            yield f"{path}/{entry.name}", (headers | {"Content-Type": f"{kind}; charset=utf-8"}, entry.read_bytes())

"""The files of the dashboard's page, which are read once and served without a login."""

from importlib import resources
from pathlib import PurePath
from typing import Final

type StaticFile = tuple[dict[str, str], bytes]  # headers and content

_TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}


def load() -> dict[str, StaticFile]:
    """Return the files by the path of their URL."""
    files = {}
    for entry in resources.files(__package__).joinpath("static").iterdir():
        if media_type := _TYPES.get(PurePath(entry.name).suffix):
            files[f"/static/{entry.name}"] = ({"Content-Type": f"{media_type}; charset=utf-8"}, entry.read_bytes())
    files["/"] = files.pop("/static/index.html")
    return files

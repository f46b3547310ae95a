"""Create and follow the dashboard's share links, and read the archives that they send."""

import io
import zipfile
from urllib.parse import urlsplit

from tests.support.frontends.web import Visitor

INVALID, REVOKED = (403, "This link is not valid"), (403, "This link has been revoked")
GONE = (404, "This file is no longer available")


def share(visitor, path, lifetime_s=3600):
    reply = visitor.send("POST", "/api/share", path=path, lifetime_s=lifetime_s)
    assert reply.status == 200, reply.body
    return reply.json["url"]


def fetch(url, method="GET", origin=None, **headers):
    """Follow a link from another site, without a session."""
    parts = urlsplit(url)
    headers = {"Origin": None, "Sec-Fetch-Site": "cross-site"} | {k.replace("_", "-"): v for k, v in headers.items()}
    return Visitor(origin or f"http://{parts.netloc}").send(method, f"{parts.path}?{parts.query}", headers=headers)


def refusal(url):
    reply = fetch(url)
    return reply.status, reply.body.decode().partition("<title>")[2].partition("<")[0]


def files_in(archive):
    with zipfile.ZipFile(io.BytesIO(archive)) as opened:
        return {name.partition("/")[2]: opened.read(name) for name in opened.namelist() if not name.endswith("/")}

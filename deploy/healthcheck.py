#!/opt/dfs/bin/python3 -IS
"""The health check of the container image: `dfs-healthcheck [URL]` exits with 0 if the S3 gateway at URL is ready.

The default is the gateway of the container's `dfs serve`. Under the names `mc` and `mcli`, this program accepts the two
commands of MinIO's client that health checks use, `ready` and `alias set`.

It imports nothing from dfs, because it runs every few seconds, and it ignores the proxy variables of the container.
"""

import argparse
import contextlib
import json
import os
import re
import ssl
import sys
import time
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import NoReturn
from urllib.parse import urlsplit

DEFAULT_URL = "http://127.0.0.1:9000"
WILDCARDS = ("0.0.0.0", "[::]")  # noqa: S104 - both accept 127.0.0.1, and many containers have no ::1
TIMEOUT_S = 4  # below the timeout in the Containerfile, so that the reason is recorded
RETRY_EVERY_S = 1
MC_READY_PATH = "/minio/health/cluster"
NOT_MC = (
    "mc: this is the health check of the dfs image, not MinIO's client. It accepts only `ready ALIAS` and `alias set "
    "ALIAS URL ACCESS_KEY SECRET_KEY`. Run other commands in an image with the client, such as quay.io/minio/mc"
)


def local_url(processes: Path = Path("/proc")) -> str:
    """Return the URL of the gateway that `dfs serve` has started, or the default if there is none."""
    for path in processes.glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process has exited
            command = (path / "cmdline").read_text(errors="replace")
            if (found := re.search(r"\0dfs\0s3\0--listen=([^\0]*):(\d+)\0", command)) and "\0--supervised\0" in command:
                scheme = "https" if "\0--certificate=" in command else "http"
                host = "127.0.0.1" if found[1] in WILDCARDS else found[1]
                return f"{scheme}://{host}:{found[2]}"
    return DEFAULT_URL


def connect(url: str) -> HTTPConnection:
    parts = urlsplit(url)
    if parts.scheme == "http":
        return HTTPConnection(parts.netloc, timeout=TIMEOUT_S)
    if parts.scheme != "https":
        raise ValueError("the URL must start with http:// or https://")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # the certificate does not name 127.0.0.1
    return HTTPSConnection(parts.netloc, timeout=TIMEOUT_S, context=context)


def problem(url: str, path: str) -> str | None:
    """Return why the server at `url` is not ready, or None."""
    try:
        with contextlib.closing(connect(url)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            if response.status != 200:
                return f"{url}: {response.status} {response.read(200).decode(errors='replace').strip()}"
    except (HTTPException, OSError, ValueError) as error:
        return f"{url}: {error}"
    return None


def alias_file(alias: str) -> Path:
    if not re.fullmatch(r"[\w-]+", alias):
        sys.exit(f"mc: invalid alias {alias!r}")
    return Path(os.environ.get("TMPDIR", "/tmp"), f"dfs-alias-{alias}")  # noqa: S108 - private to the container


def alias_url(alias: str) -> str:
    """Return the URL of an alias. As in mc, MC_HOST_<alias> comes first, and only `local` is predefined."""
    if url := os.environ.get(f"MC_HOST_{alias}"):
        return re.sub("//.*@", "//", url)
    if alias_file(alias).exists():
        return alias_file(alias).read_text()
    return local_url() if alias == "local" else sys.exit(f"mc: unknown alias {alias!r}; use `local` or `mc alias set`")


class McParser(argparse.ArgumentParser):
    def error(self, _message: str) -> NoReturn:  # the message could quote a secret
        sys.exit(NOT_MC)


def mc(arguments: list[str]) -> None:
    """Run a command of mc. As in mc, `ready` waits without a limit. Credentials are neither checked nor stored."""
    parser = McParser(add_help=False, allow_abbrev=False)
    parser.add_argument("words", nargs="*")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--insecure", "--quiet", "-q", "--no-color", "--cluster-read", action="store_true")  # ignored
    parser.add_argument("--api", "--path", "--config-dir", "-C")  # ignored
    options = parser.parse_intermixed_args(arguments)
    match options.words:
        case ["alias", "set", alias, url, _, _]:
            if why := problem(url, MC_READY_PATH):
                sys.exit(why)
            alias_file(alias).write_text(url)
            text = f"Added `{alias}` successfully."
        case ["ready", alias]:
            while why := problem(alias_url(alias.rstrip("/")), MC_READY_PATH):
                print(why, file=sys.stderr)  # noqa: T201
                time.sleep(RETRY_EVERY_S)
            text = f"The cluster '{alias}' is ready"
        case _:
            sys.exit(NOT_MC)
    result = {"status": "success", "alias": alias, "healthy": True}
    print(json.dumps(result, separators=(",", ":")) if options.json else text)  # noqa: T201


def main(url: str | None = None) -> None:
    sys.exit(problem(local_url() if url is None else url, "/-/ready"))


if __name__ == "__main__":
    if Path(sys.argv[0]).name in ("mc", "mcli"):
        try:
            mc(sys.argv[1:])
        except OSError as error:
            sys.exit(f"mc: {error}")
    else:
        main(*sys.argv[1:])

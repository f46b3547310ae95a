#!/usr/bin/python3 -IS
"""The health check of the container image: `dfs-healthcheck [URL]` exits with 0 if the S3 gateway at URL is ready.

It imports nothing from dfs, because it runs every few seconds, and it ignores the proxy variables of the container.
"""

import ssl
import sys
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from urllib.parse import urlsplit

DEFAULT_URL = "http://127.0.0.1:9000"
TIMEOUT_S = 4  # below the timeout in the Containerfile, so that the reason is recorded


def connect(url: str) -> HTTPConnection:
    parts = urlsplit(url)
    if parts.scheme == "http":
        return HTTPConnection(parts.netloc, timeout=TIMEOUT_S)
    if parts.scheme != "https":
        raise ValueError("the URL must start with http:// or https://")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # the certificate does not name 127.0.0.1
    return HTTPSConnection(parts.netloc, timeout=TIMEOUT_S, context=context)


def main(url: str = DEFAULT_URL) -> None:
    try:
        connection = connect(url)
        connection.request("GET", "/-/ready")
        response = connection.getresponse()
        if response.status != 200:
            sys.exit(f"{url}: {response.status} {response.read(200).decode(errors='replace').strip()}")
    except (HTTPException, OSError, ValueError) as error:
        sys.exit(f"{url}: {error}")


if __name__ == "__main__":
    main(*sys.argv[1:])

"""The HTTP health checks that every daemon answers, for load balancers and container runtimes."""

from http import HTTPStatus
from typing import Final

LIVE_PATH: Final = "/-/live"  # succeeds while the process runs, whatever the state of the cluster
READY_PATH: Final = "/-/ready"


def check_result(problem: str) -> tuple[HTTPStatus, bytes]:
    """Return the status and the text of a response. Anyone can read `problem`, which is "" if the check passes."""
    return (HTTPStatus.SERVICE_UNAVAILABLE, f"not ready: {problem}\n".encode()) if problem else (HTTPStatus.OK, b"ok\n")

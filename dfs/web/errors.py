"""The errors of the dashboard's API, and the HTTP status of each dfs error."""

from typing import Final

from dfs import errors

_STATUSES: Final[tuple[tuple[int, tuple[type[errors.DfsError], ...]], ...]] = (
    (400, (errors.InvalidName, errors.InvalidArgument, errors.LinkLoop, errors.LimitExceeded, errors.Unsupported)),
    (403, (errors.AccessDenied, errors.NotPermitted, errors.ReadOnly)),
    (404, (errors.NotFound,)),
    (409, (errors.AlreadyExists, errors.Conflict, errors.IsADirectory, errors.NotADirectory)),
    (409, (errors.DirectoryNotEmpty, errors.FileLocked, errors.HasSnapshots)),
    (507, (errors.QuotaExceeded,)),
)


class WebError(Exception):
    """A refused request. The response is a JSON object with `code` and `message`.

    For the audit log, `key_id` is the access key that was refused, and `is_authenticated` means that the client has
    proved that it has the key's secret, or is the operator.
    """

    key_id, is_authenticated = b"", False

    def __init__(self, status: int, code: str, message: str) -> None:
        super().__init__(message)
        self.status, self.code, self.message = status, code, message

    def of_key(self, key_id: bytes, *, is_authenticated: bool = True) -> WebError:
        self.key_id, self.is_authenticated = key_id, is_authenticated
        return self


def from_dfs(error: errors.DfsError) -> WebError:
    """Translate an error of the client library. Any that the request did not cause is 503."""
    status = next((status for status, kinds in _STATUSES if isinstance(error, kinds)), 503)
    return WebError(507 if errors.is_out_of_space(error) else status, error.code, error.message)


def bad_request(message: str) -> WebError:
    return WebError(400, "invalid_argument", message)


def login_required(message: str) -> WebError:
    return WebError(401, "login_required", message)


def busy(message: str) -> WebError:
    return WebError(503, "overloaded", f"{message}; try again in a moment")

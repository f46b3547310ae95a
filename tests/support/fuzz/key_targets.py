"""Fuzz targets for the key file and the chunk tokens of access keys."""

from dfs.net.key_file import KeyFile
from dfs.net.security.caller import Caller
from dfs.net.security.key_tokens import Operation, check_key_token, read_scope, sign_key_token
from tests.support.fuzz.file_targets import HANDLE, KEY, Target

_FILE = KeyFile(KEY.derive_access_key(b"k" * 16, 1), ("m1:7401", "[::1]:7402"), "/a b", "alice", 4 * 10**12).to_text()
_TOKEN = sign_key_token(KEY, Caller(b"k" * 16, 1), HANDLE, Operation.READ, 9, read_scope(KEY, HANDLE, 9, 1, ((1, 5),)))


def key_file(data: bytes) -> None:
    found = KeyFile.parse(data, "fuzz.key")
    assert KeyFile.parse(found.to_text().encode(), "fuzz.key") == found


def key_token(data: bytes) -> None:
    check_key_token(KEY, data, HANDLE, Operation.READ, 0)
    assert data == _TOKEN, "a changed token was accepted"


KEY_TARGETS: dict[str, Target] = {
    "key_file": Target(key_file, (_FILE.encode(), _FILE.encode("utf-16"))),
    "key_token": Target(key_token, (_TOKEN,)),
}

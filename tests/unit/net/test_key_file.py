"""Tests for the key file and the access key credential."""

import os
import pickle
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from dfs.client import ClusterAccess, DfsClient
from dfs.client.rpc.cluster_search import find_key_file
from dfs.client.settings import Settings
from dfs.config import DEFAULT_CONFIG
from dfs.errors import AlreadyExists, ConfigError
from dfs.net.key_file import KeyFile
from dfs.net.security.auth import ClusterKey

CLUSTER = ClusterKey.from_secret(b"0" * 64, "test")
KEY = CLUSTER.derive_access_key(b"\x01" * 16, 3)
FILE = KeyFile(KEY, ("10.0.0.1:7401", "[::1]:7402"), "/team a/#ü\n%41 ", "alice", 4_000_000_000_000)
TEXT = FILE.to_text()
SECRET = KEY.secret.hex()


def test_secret_depends_on_cluster_secret_id_and_generation() -> None:
    others = (
        CLUSTER.derive_access_key(KEY.id, 4),
        CLUSTER.derive_access_key(b"\x02" * 16, 3),
        ClusterKey.from_secret(b"1" * 64, "test").derive_access_key(KEY.id, 3),
        ClusterKey.from_secret(b"0" * 64, "other").derive_access_key(KEY.id, 3),
    )
    assert len({KEY.secret, *(key.secret for key in others)}) == 5
    assert SECRET == "1ffc8c25935e7e513d256fe57626f021a00c8870cf02cbf2596fb94298532585", (
        "existing key files would stop working"
    )


def test_access_key_cannot_derive_other_keys() -> None:
    with pytest.raises(ConfigError, match="cluster secret"):
        ClusterKey.from_access_key(KEY).derive_access_key(KEY.id, 4)


def test_file_is_private_and_is_not_overwritten_by_default(tmp_path: Path) -> None:
    path, umask = tmp_path / "alice.key", os.umask(0)
    try:
        FILE.write(path)
    finally:
        os.umask(umask)
    with pytest.raises(AlreadyExists):
        replace(FILE, name="bob").write(path)
    assert path.stat().st_mode & 0o777 == 0o600
    assert KeyFile.load(path) == FILE
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize(
    "save",
    [
        lambda text: text.encode("utf-8-sig"),
        lambda text: text.replace("\n", "\r\n").encode(),
        lambda text: text.replace("\n", "\r\n").encode("utf-16"),
        lambda text: ("\ufeff" + text).encode("utf-16-be"),
        lambda text: text.replace("\n", " \n\n  ").replace(" = ", "=").rstrip().encode(),
        lambda text: text.replace(SECRET, SECRET.upper()).encode(),
        lambda text: (text + "added_later = 1\n").encode(),
    ],
)
def test_file_survives_editors_and_mail(save: Callable[[str], bytes]) -> None:
    assert KeyFile.parse(save(TEXT), "f") == FILE


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "is damaged: it is empty"),
        (TEXT[: TEXT.index(SECRET) + 10], "`secret` must be 64 hex digits"),
        (TEXT[: TEXT.index("checksum")], "`checksum` is missing"),
        (TEXT.replace(SECRET, SECRET[::-1]), "`checksum` does not match"),
        (TEXT.replace("generation = 3", "generation = 4"), "`checksum` does not match"),
        (TEXT.replace(SECRET, f"{SECRET[:30]}\n{SECRET[30:]}"), "line 12 is not `name = value`"),
        (TEXT + replace(FILE, name="bob").to_text(), "repeats a setting"),
        (TEXT.replace("10.0.0.1:7401", "10.0.0.1"), "`masters` must be"),
        (TEXT.replace("format = 1", "format = 2"), "has format 2"),
        (SECRET + "\n", "is not a key file"),
        (DEFAULT_CONFIG.read_text(encoding="utf-8"), "it is a cluster.ini"),
    ],
    ids=lambda value: value[:30] if "\n" not in value else "",
)
def test_invalid_file_is_reported_by_cause_without_the_secret(text: str, cause: str) -> None:
    with pytest.raises(ConfigError) as caught:
        KeyFile.parse(text.encode(), "alice.key")
    assert cause in caught.value.message
    assert "alice.key" in caught.value.message
    assert SECRET[:10] not in caught.value.message
    assert SECRET[-10:] not in caught.value.message


def test_expired_public_and_foreign_files_are_refused(tmp_path: Path) -> None:
    path = tmp_path / "alice.key"
    replace(FILE, expires_ms=1_000_000_000_000).write(path)
    with pytest.raises(ConfigError, match="expired at 2001-09-09T01:46:40Z"):
        KeyFile.load(path)
    FILE.write(path, overwrite=True)
    with pytest.raises(ConfigError, match="belongs to cluster 'test', not to 'other'"):
        DfsClient(ClusterAccess("other", FILE.masters, key_file=path))
    path.chmod(0o644)
    with pytest.raises(ConfigError, match="gives other users access; run: chmod"):
        KeyFile.load(path)


def test_secret_is_in_no_repr_and_no_pickle(tmp_path: Path) -> None:
    FILE.write(tmp_path / "alice.key")
    in_memory = ClusterAccess("test", FILE.masters, key=KEY)
    with DfsClient.connect(key_file=tmp_path / "alice.key") as client:
        shown = repr((FILE, in_memory, in_memory.load_key(), client.access)).encode() + pickle.dumps(client)
    assert not any(form in shown for form in (KEY.secret, SECRET.encode(), repr(KEY.secret)[2:-1].encode()))
    with pytest.raises(TypeError, match="cannot be pickled"):
        pickle.dumps(in_memory)


def test_search_order_of_key_files() -> None:
    login, both = Settings(key_file="/login", config="/ini"), {"DFS_KEY_FILE": "/variable", "DFS_CONFIG": "/ini"}
    assert find_key_file("/named", None, both, login) == Path("/named")
    assert find_key_file(None, "/named.ini", both, login) is None
    assert find_key_file(None, None, both, login) == Path("/variable")
    assert find_key_file(None, None, {"DFS_CONFIG": "/ini"}, login) is None
    assert find_key_file(None, None, {}, login) == Path("/login")
    with pytest.raises(ConfigError, match="only one"):
        find_key_file("/named", "/named.ini", {}, login)
    with pytest.raises(ConfigError, match="is empty"):
        find_key_file("", None, {}, login)

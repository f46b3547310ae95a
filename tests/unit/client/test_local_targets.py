"""Tests that a download appears atomically, inherits mode and owner, and leaves nothing after a kill."""

import fcntl
import os
import stat
from pathlib import Path

import pytest

from dfs.client import local_files
from dfs.client.local_files import NewFile, is_special, write_new
from dfs.client.write import sources
from dfs.errors import AlreadyExists, IsADirectory, LocalFileError, NotFound
from tests.support.doubles.local_file_system import without_unnamed_files


@pytest.fixture(params=["unnamed", "named"])
def _both_ways(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a test both with and without O_TMPFILE support."""
    if request.param == "named":
        without_unnamed_files(monkeypatch)


def fetch(path: Path, data: bytes, *, overwrite: bool = True) -> None:
    file = NewFile(path)
    try:
        file.reserve(len(data))
        file.write(memoryview(data), 0)
        file.publish(overwrite=overwrite)
    finally:
        file.close()


def names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_incomplete_file_has_no_name(tmp_path: Path) -> None:
    """A process that is killed during the download therefore leaves nothing behind."""
    file = NewFile(tmp_path / "f")
    file.write(memoryview(b"half"), 0)
    assert names(tmp_path) == []
    file.publish(overwrite=False)
    file.close()
    assert (tmp_path / "f").read_bytes() == b"half"


@pytest.mark.usefixtures("_both_ways")
def test_replacement_inherits_mode(tmp_path: Path) -> None:
    for name, wanted in (("key", 0o600), ("run.sh", 0o755), ("locked", 0o400)):
        (tmp_path / name).write_bytes(b"old and longer")
        (tmp_path / name).chmod(wanted)
        fetch(tmp_path / name, b"new")
        assert ((tmp_path / name).read_bytes(), mode(tmp_path / name)) == (b"new", wanted)
        write_new(tmp_path / name, memoryview(b"small"), overwrite=True)
        assert ((tmp_path / name).read_bytes(), mode(tmp_path / name)) == (b"small", wanted)
    before = os.umask(0o027)
    try:
        fetch(tmp_path / "fresh", b"new")
    finally:
        os.umask(before)
    assert mode(tmp_path / "fresh") == 0o640
    assert names(tmp_path) == ["fresh", "key", "locked", "run.sh"]


@pytest.mark.skipif(os.getuid() != 0, reason="only root may give files away")
@pytest.mark.usefixtures("_both_ways")
def test_replacement_inherits_owner(tmp_path: Path) -> None:
    path = tmp_path / "f"
    path.write_bytes(b"old")
    os.chown(path, 4711, 4712)
    fetch(path, b"new")
    assert (path.stat().st_uid, path.stat().st_gid, path.read_bytes()) == (4711, 4712, b"new")


@pytest.mark.usefixtures("_both_ways")
def test_a_taken_name_is_replaced_only_when_asked(tmp_path: Path) -> None:
    path = tmp_path / ("ü" * 127)
    fetch(path, b"1", overwrite=False)
    with pytest.raises(AlreadyExists):
        fetch(path, b"2", overwrite=False)
    assert path.read_bytes() == b"1"
    with pytest.raises(AlreadyExists):
        write_new(path, memoryview(b"3"), overwrite=False)
    write_new(path, memoryview(b"4"), overwrite=True)
    assert path.read_bytes() == b"4"
    write_new(tmp_path / "empty", memoryview(b""), overwrite=False)
    assert names(tmp_path) == ["empty", path.name]
    with pytest.raises(IsADirectory):
        NewFile(tmp_path)
    with pytest.raises(NotFound):
        NewFile(tmp_path / "none" / "f")
    with pytest.raises(NotFound):
        write_new(tmp_path / "none" / "f", memoryview(b"x"), overwrite=False)


def test_leftover_of_killed_replace_is_reused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "f"
    path.write_bytes(b"old")
    with monkeypatch.context() as patch:
        patch.setattr(Path, "replace", lambda *_: (_ for _ in ()).throw(KeyboardInterrupt))  # killed in between
        with pytest.raises(KeyboardInterrupt):
            fetch(path, b"killed")
    assert len(names(tmp_path)) == 2
    fetch(path, b"new")
    assert (names(tmp_path), path.read_bytes()) == (["f"], b"new")


def test_unlocked_leftovers_are_removed_without_o_tmpfile(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    without_unnamed_files(monkeypatch)
    (tmp_path / ".f.0123456789ab.part").write_bytes(b"of a killed program")
    (tmp_path / ".f.part").write_bytes(b"a person's")
    alive = NewFile(tmp_path / "f")
    held = [name for name in names(tmp_path) if name != ".f.part"]
    assert len(held) == 1
    assert held != [".f.0123456789ab.part"]
    fetch(tmp_path / "f", b"new")
    assert names(tmp_path) == sorted([".f.part", "f", *held])
    alive.close()
    assert names(tmp_path) == [".f.part", "f"]


@pytest.mark.parametrize("directory_count", [1, 20])
def test_names_listed_for_leftovers_are_linear_in_the_files(tmp_path, monkeypatch, directory_count) -> None:
    without_unnamed_files(monkeypatch)
    listdir, listed = os.listdir, list[str]()
    for number in range(directory_count):
        (tmp_path / str(number)).mkdir()
    leftover = tmp_path / "0" / ".380.0123456789ab.part"
    leftover.touch()
    monkeypatch.setattr(os, "listdir", lambda path: listed.extend(found := listdir(path)) or found)
    for number in range(400):
        write_new(tmp_path / str(number % directory_count) / str(number), memoryview(b"x"), overwrite=False)
    assert 0 < len(listed) <= 3 * 400
    assert not leftover.exists()


def test_temporary_removed_as_leftover_is_recreated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    without_unnamed_files(monkeypatch)
    flock, taken = fcntl.flock, list[str]()

    def late(fd: int, how: int) -> None:
        if taken:
            return flock(fd, how)
        taken.extend(names(tmp_path))
        leftover = tmp_path / taken[0]
        with leftover.open("r+b") as other:  # between creation and locking
            flock(other.fileno(), how)
            try:
                return flock(fd, how)
            finally:
                leftover.unlink()

    monkeypatch.setattr(fcntl, "flock", late)
    fetch(tmp_path / "f", b"new")
    assert taken
    assert (names(tmp_path), (tmp_path / "f").read_bytes()) == (["f"], b"new")


def test_devices_and_fifos_are_special(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "link").symlink_to("/dev/null")
    assert is_special(Path("/dev/null"))
    assert is_special(tmp_path / "pipe")
    assert is_special(tmp_path / "link")  # like /dev/stdout
    assert not any(map(is_special, (tmp_path, tmp_path / "none")))


def test_replace_retries_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "f"
    path.write_bytes(b"old")
    monkeypatch.setattr(local_files, "_REPLACE_TRIES_MAX", 0)
    with pytest.raises(LocalFileError, match="other processes keep replacing"):
        fetch(path, b"new")


def test_sources_and_targets_accept_common_types() -> None:
    assert sources.opened("a/b") == sources.named("a/b") == Path("a/b")
    stream = sources.opened(b"content")
    assert not isinstance(stream, Path)
    assert stream.read() == b"content"

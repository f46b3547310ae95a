"""An entry that cannot be reached is not taken for an absent one."""

import ast
import errno
import os
from pathlib import Path

import pytest

from dfs.raft.storage import offline
from dfs.system import presence

PACKAGE = Path(__file__).parents[3] / "dfs"
TESTS = ("exists", "is_dir", "is_file", "is_symlink")
STORES_DATA = ("chunk/", "raft/", "system/")


@pytest.mark.parametrize("test", TESTS)
@pytest.mark.parametrize("name", ["file", "directory", "link", "dangling", "loop", "absent", "file/below", "nul\0"])
def test_reachable_entry_gets_the_answer_of_pathlib(tmp_path: Path, test: str, name: str) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "directory").mkdir()
    for link, target in (("link", "directory"), ("dangling", "absent"), ("loop", "loop")):
        (tmp_path / link).symlink_to(target)
    assert getattr(presence, test)(tmp_path / name) == getattr(tmp_path / name, test)()


def test_matching_entries_are_sorted(tmp_path: Path) -> None:
    for name in ("b.log", "a.log", "c.tmp"):
        (tmp_path / name).touch()
    assert presence.matching(tmp_path, "*.log") == [tmp_path / "a.log", tmp_path / "b.log"]
    assert presence.matching(tmp_path / "absent", "*") == []


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES, errno.ESTALE, errno.ENOTCONN])
@pytest.mark.parametrize(
    "look",
    [
        *(getattr(presence, test) for test in TESTS),
        lambda path: presence.matching(path, "*"),
        offline.read_configuration,
    ],
)
def test_unreachable_entry_is_an_error(tmp_path: Path, look, code: int) -> None:
    def fail(*_arguments, **_options):
        raise OSError(code, os.strerror(code))

    with pytest.MonkeyPatch.context() as patch:
        for call in ("stat", "lstat", "scandir"):
            patch.setattr(os, call, fail)
        with pytest.raises(OSError, match=os.strerror(code)):
            look(tmp_path)


def test_source_does_not_use_the_methods_that_hide_errors() -> None:
    """Use dfs.system.presence. A variable `entry` is exempt: it is an `os.DirEntry` or a package resource."""
    found = []
    for path in PACKAGE.rglob("*.py"):
        name = str(path.relative_to(PACKAGE))
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.Call(ast.Attribute(owner, method), [], []) if (
                    method in TESTS and ast.unparse(owner) != "entry"
                ):
                    found.append(f"{name}:{node.lineno}")
                case ast.Call(ast.Attribute(owner, "glob")) if name.startswith(STORES_DATA):
                    found += [] if ast.unparse(owner) == "glob" else [f"{name}:{node.lineno}"]
    assert not found

"""The client differs between operating systems only in dfs/system."""

from __future__ import annotations

import ast
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.cli.registry import COMMANDS, NEED_LINUX
from dfs.system.descriptors import holes
from tests.support.frontends.client_systems import PORTABLE_NAMES

PACKAGE = Path(__file__).parents[3] / "dfs"
CLIENT = ("*.py", *(f"{name}/**/*.py" for name in ("cli", "client", "fsspec", "health", "mirror", "net", "sync")))
LINUX_ONLY = (
    "client/workers/",  # children of a master
    "net/aio/",  # the servers' transport
    *{f"{COMMANDS[name].module.removeprefix('dfs.').replace('.', '/')}.py" for name in NEED_LINUX if name in COMMANDS},
)
SYSTEM_MODULES = {"ctypes", "fcntl", "grp", "msvcrt", "pwd", "resource", "termios", "winreg"}
SYSTEM_ATTRIBUTES = {"st_blocks", "st_rdev", "recvmsg", "recvmsg_into"}


def differences(source: str) -> Iterator[str]:
    def is_portable(module: str, name: str) -> bool:
        if module in PORTABLE_NAMES:
            return name in PORTABLE_NAMES[module].split()
        return (module, name) not in (("sys", "platform"), ("platform", "system"))

    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Import(names):
                yield from (alias.name for alias in names if alias.name.partition(".")[0] in SYSTEM_MODULES)
            case ast.ImportFrom(module, names):
                yield from (
                    f"{module}.{it.name}"
                    for it in names
                    if module in SYSTEM_MODULES or not is_portable(module, it.name)
                )
            case ast.Attribute(ast.Name(module), name) if not is_portable(module, name):
                yield f"{module}.{name}"
            case ast.Attribute(_, name) if name in SYSTEM_ATTRIBUTES:
                yield name
            case ast.Call(ast.Name("hasattr" | "getattr"), [ast.Name(module), *_]) if module in PORTABLE_NAMES:
                yield f"a probe of {module}"


def test_client_uses_only_portable_names() -> None:
    """Move the code to dfs/system, or add a name that behaves alike on all systems to PORTABLE_NAMES."""
    modules = {str(path.relative_to(PACKAGE)): path for pattern in CLIENT for path in PACKAGE.glob(pattern)}
    assert len(modules) > 200
    found = {
        name: used
        for name, path in modules.items()
        if not name.startswith(LINUX_ONLY) and (used := set(differences(path.read_text("utf-8"))))
    }
    assert found == {"net/blocking/stream.py": {"os.pread", "os.sendfile"}}, "only chunk servers send from files"


@pytest.mark.parametrize(
    "source",
    [
        "sys.platform",
        "os.name",
        "os.open(a, b)",
        "import fcntl",
        "from os import fork",
        "hasattr(os, 'x')",
        "a.st_blocks",
    ],
)
def test_difference_is_found(source: str) -> None:
    assert len(list(differences(source))) == 1


def test_commands_and_library_import_without_unix_modules() -> None:
    program = """
import asyncio, concurrent.futures.thread, importlib, os, random, signal, sys
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "termios"]))
del os.register_at_fork, signal.SIGKILL, signal.SIGQUIT, signal.SIGCHLD
from dfs.cli.registry import COMMANDS
for module in ("dfs.fsspec", "dfs.recovery.exports", *(entry.module for entry in COMMANDS.values())):
    importlib.import_module(module)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_holes_are_trusted_only_on_linux(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with (tmp_path / "sparse").open("wb") as file:
        file.truncate(2**20)
        assert list(holes(file.fileno(), 0, 2**20)) == [range(2**20)]
        monkeypatch.setattr(sys, "platform", "darwin")
        assert not list(holes(file.fileno(), 0, 2**20))

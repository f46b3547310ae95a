"""Sequences of changes that a mount can defer, with the directory's content after each of them.

As a program, the module makes the pickled call on its standard input, and prints the pickled result.
"""

import os
import pickle
import random
import stat
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

lazy from dfs.client import DfsClient

WAIT_S = 180.0
LENGTH = 30
FILES = ("a", "b", "c", "d")
FILE_MODE, DIRECTORY_MODE, LINK_MODE = stat.S_IFREG | 0o600, stat.S_IFDIR | 0o700, stat.S_IFLNK | 0o777
_FLAGS = {"create": os.O_CREAT | os.O_EXCL, "replace": os.O_TRUNC, "append": os.O_APPEND}


class Entry(NamedTuple):
    mode: int
    content: bytes = b""

    def __repr__(self) -> str:
        return f"{stat.filemode(self.mode)} {len(self.content)} bytes {self.content[:4].hex()}"


Tree = dict[str, Entry]


class Change(NamedTuple):
    """One deferred change. `data` is what it writes, and `tree` is the directory afterwards."""

    action: str
    names: tuple[str, ...]
    tree: Tree
    data: bytes = b""

    def __repr__(self) -> str:
        return " ".join((self.action, *self.names))


def generate(seed: int) -> list[Change]:
    """No two trees are equal, so a tree shows how many of the changes were applied."""
    rng, changes, trees = random.Random(f"sequence {seed}"), list[Change](), [Tree()]
    while len(changes) < LENGTH:
        if (change := _draw(rng, trees[-1])).tree not in trees:
            changes.append(change)
            trees.append(change.tree)
    return changes


def applied_count(changes: list[Change], found: Tree) -> int | None:
    """Return how many changes lead to a tree, or None."""
    trees = [Tree(), *(change.tree for change in changes)]
    return trees.index(found) if found in trees else None


def _draw(rng: random.Random, tree: Tree) -> Change:
    name = rng.choice((*FILES, *FILES, "directory", "link"))
    old, rest = tree.get(name), {other: entry for other, entry in tree.items() if other != name}
    if old is None:
        kinds = {"directory": ("mkdir", DIRECTORY_MODE), "link": ("symlink", LINK_MODE)}
        action, mode = kinds.get(name, ("create", FILE_MODE))
        return Change(action, (name,), tree | {name: Entry(mode)})
    action = rng.choice(("replace", "replace", "append", "append", "chmod", "rename", "remove"))
    if action == "remove" or name not in FILES:
        return Change("rmdir" if name == "directory" else "unlink", (name,), rest)
    if action == "rename":
        target = rng.choice(FILES)
        return Change(action, (name, target), rest | {target: old})
    if action == "chmod":
        return Change(action, (name,), tree | {name: old._replace(mode=FILE_MODE | rng.randrange(0o100))})
    data = rng.randbytes(rng.choice((20, 1500, 9000)))
    content = old.content + data if action == "append" else data
    return Change(action, (name,), tree | {name: old._replace(content=content)}, data)


def perform(directory: Path, changes: list[Change]) -> None:
    directory.mkdir()
    for action, names, tree, data in changes:
        path = directory / names[0]
        if action in _FLAGS:
            with os.fdopen(os.open(path, os.O_WRONLY | _FLAGS[action], stat.S_IMODE(FILE_MODE)), "wb") as file:
                file.write(data)
        elif action == "rename":
            path.rename(directory / names[1])
        elif action == "symlink":
            path.symlink_to("nowhere")
        elif action in ("mkdir", "chmod"):
            getattr(path, action)(stat.S_IMODE(tree[names[0]].mode))
        else:
            getattr(path, action)()


def stored_tree(client: DfsClient, directory: str) -> Tree:
    def content(name: str, mode: int) -> bytes:
        return bytes(client.read_file(f"{directory}/{name}")[1]) if stat.S_ISREG(mode) else b""

    return {one.path: Entry(one.mode, content(one.path, one.mode)) for one in client.list(directory)}


def mounted_tree(directory: Path) -> Tree:
    return {
        path.name: Entry(path.lstat().st_mode, path.read_bytes() if path.is_file() else b"")
        for path in directory.iterdir()
    }


def sync(directory: Path) -> None:
    fd = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def list_and_unlink(directory: Path, name: str) -> None:
    assert name in [path.name for path in directory.iterdir()]
    (directory / name).unlink()


def call(function: Callable[..., Any], *arguments: object) -> Any:
    """Call a function of this module in another process, because the harness itself never touches a mount."""
    command, pickled = [sys.executable, "-S", "-P", "-m", __name__], pickle.dumps((function, arguments))
    result = pickle.loads(subprocess.check_output(command, input=pickled, timeout=WAIT_S))
    if isinstance(result, OSError):
        raise result
    return result


def main() -> None:
    function, arguments = pickle.load(sys.stdin.buffer)
    try:
        result = function(*arguments)
    except OSError as error:
        result = error
    pickle.dump(result, sys.stdout.buffer)


if __name__ == "__main__":
    main()

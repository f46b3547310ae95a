"""Run generated calls on `dfs://` and on fsspec's `LocalFileSystem`, and compare results, errors and trees.

The tree under test has the same absolute path in the cluster and on the local disk, so results compare directly.
"""

import contextlib
import errno
import inspect
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from fsspec.spec import AbstractFileSystem

from dfs.client import DfsClient, Kind
from dfs.fsspec import DfsFileSystem
from dfs.fsspec.clients import close_clients
from tests.differential.differences import intended, sampled_seeds
from tests.differential.fsspec_calls import ALIASES, NAMES, Call, Generator, Local, Remote
from tests.differential.fsspec_reference import Reference
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.long

CALLS = 150  # per seed
CALLS_PER_TREE = 30  # then the trees are generated again, before they become empty or huge
EXEMPT = {
    "clear_instance_cache": "manages fsspec's instance cache and does not access files",
    "current": "manages fsspec's instance cache and does not access files",
    "fsid": "differs between file systems by definition",
    "sign": "neither file system implements it",
}
# Calls that consist of several changes. If one fails, the two sides may have completed different parts.
COMPOUND = {"copy", "cp", "get", "download", "put", "upload", "transfer_with_progress", "pipe", "use_transaction"}
READ_ONLY = {"cat", "cat_file", "cat_ranges", "du", "exists", "expand_path", "find", "glob", "head", "info", "isdir"}
READ_ONLY |= {"isfile", "islink", "lexists", "ls", "read_block", "read_file", "read_text", "size", "sizes", "tail"}
READ_ONLY |= {"serialized_copy_sees", "time_zone_of", "tree", "url_round_trip", "walk"}
# If a path leads through a file or a broken link, or its name is taken, the error depends on which check comes first.
BAD_PARENT = {"FileExistsError", "FileNotFoundError", "NotADirectoryError", "ELOOP"}
NAME_TAKEN = {"FileExistsError", "IsADirectoryError"}
BAD_RENAME = {*BAD_PARENT, *NAME_TAKEN, "ENOTEMPTY", "ValueError"}

Tree = dict[str, bytes | str | None]  # path -> content of a file, target of a link, or None for a directory


@pytest.fixture(scope="module")
def options(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        access = cluster.access()
        yield {"masters": access.masters, "cluster": access.cluster, "secret_file": str(access.secret_file)}
        close_clients()


def test_every_public_method_is_generated_or_exempt() -> None:
    public = {
        name
        for name, member in inspect.getmembers(AbstractFileSystem)
        if not name.startswith("_") and (inspect.isroutine(member) or isinstance(member, property))
    }
    covered = {*Generator.methods(), *" ".join(ALIASES.values()).split()}
    assert public - covered == set(EXEMPT)


@dataclass(frozen=True)
class Failure:
    kind: str

    @classmethod
    def of(cls, error: BaseException) -> Failure:
        if isinstance(error, OSError):
            if isinstance(error, shutil.SameFileError) or error.errno == errno.EINVAL:
                intended("fsspec-error-types")
                return cls("ValueError")
            if error.errno in (errno.ELOOP, errno.ENOTEMPTY):
                return cls(errno.errorcode[error.errno])
        return cls(next(kind.__name__ for kind in type(error).__mro__ if kind.__module__ == "builtins"))


def comparable(value: Any) -> Any:
    """Reduce a result to what both sides must agree on."""
    if isinstance(value, BaseException):
        return Failure.of(value)
    if isinstance(value, dict):
        if {"name", "type", "size"} <= value.keys() and intended("fsspec-info"):
            return value["name"], value["type"], value["size"], value["destination"] if value.get("islink") else None
        return {key: comparable(value[key]) for key in sorted(value)}
    return [comparable(item) for item in value] if isinstance(value, list | tuple) else value


@dataclass
class Side:
    fs: Any
    directory: Path  # the working directory

    def resolve(self, value: Any) -> Any:
        if isinstance(value, Remote):
            return value.canonical if isinstance(self.fs, Reference) else value.spelled
        if isinstance(value, Local):
            path = f"{self.directory}/{value.relative}" if value.is_absolute else value.relative
            return Path(path) if value.is_object else path
        if isinstance(value, dict):
            return {self.resolve(key): item for key, item in value.items()}
        return [self.resolve(item) for item in value] if isinstance(value, list) else value

    def run(self, call: Call) -> tuple[Any, Exception | None]:
        arguments = [self.resolve(argument) for argument in call.arguments]
        try:
            with contextlib.chdir(self.directory):
                if not isinstance(call.target, str):
                    return comparable(call.target(self.fs, *arguments, **call.options)), None
                result = getattr(self.fs, call.target)(*arguments, **call.options)
                if call.target == "walk":  # the order within a directory is unspecified
                    result = [(top, *(x if isinstance(x, dict) else sorted(x) for x in rest)) for top, *rest in result]
                    result = [sorted(result, key=lambda item: item[0]), [item[0] for item in result[:1] + result[-1:]]]
                    result[1] = result[1][:1] if call.options.get("topdown", True) else result[1][1:]
                elif call.target in ("ls", "listdir"):
                    result.sort(key=lambda item: item["name"] if isinstance(item, dict) else item)
                return comparable(result), None
        except Exception as error:  # noqa: BLE001 - the type of the error is part of the result
            return Failure.of(error), error


def local_tree(root: Path) -> Tree:
    tree: Tree = {}
    for parent, directories, files in os.walk(root):
        for path in (Path(parent, name) for name in directories + files):
            name = str(path)[len(str(root)) :]
            tree[name] = str(path.readlink()) if path.is_symlink() else None if path.is_dir() else path.read_bytes()
    return tree


def cluster_tree(client: DfsClient, root: str) -> Tree:
    entries = dict(client.walk(root)) if client.exists(root) else {}
    contents = client.get_many([path for path, entry in entries.items() if entry.kind is Kind.FILE and not entry.link])
    return {path[len(root) :]: entry.link.decode() or contents.get(path) for path, entry in entries.items()}


def generate_tree(generator: Generator, link_root: str | None) -> Tree:
    """Return a tree. Links never contain `..`, so no call can leave the temporary directory."""
    tree: Tree = {}
    for _ in range(16):
        parent = generator.pick("", *(path for path, content in tree.items() if content is None))
        path = f"{parent}/{generator.pick(*NAMES)}"
        if path in tree:
            continue
        if link_root and tree and generator.chance(0.2):
            tree[path] = generator.pick(link_root + generator.pick(*tree), generator.pick(*NAMES))
        else:
            tree[path] = None if generator.chance(0.35) else generator.data()
    return tree


def write_local_tree(root: Path, tree: Tree) -> None:
    shutil.rmtree(root, ignore_errors=True)
    root.mkdir(parents=True)
    for name, content in tree.items():
        path = Path(f"{root}{name}")
        if content is None:
            path.mkdir()
        elif isinstance(content, str):
            path.symlink_to(content)
        else:
            path.write_bytes(content)


def write_cluster_tree(client: DfsClient, root: str, tree: Tree) -> None:
    if client.exists(root):
        client.delete(root, recursive=True, skip_trash=True)
    client.make_directory(root, parents=True)
    for name, content in tree.items():
        if content is None:
            client.make_directory(root + name)
        elif isinstance(content, str):
            client.symlink(content, root + name)
    client.put_many({root + name: content for name, content in tree.items() if isinstance(content, bytes)})


def summary(tree: Tree) -> dict[str, Any]:
    return {name: len(content) if isinstance(content, bytes) else content for name, content in tree.items()}


def errors_agree(call: Call, expected: Any, found: Any) -> bool:
    if not isinstance(expected, Failure) or not isinstance(found, Failure):
        return False
    if call.name in COMPOUND and intended("fsspec-partial-failure"):
        return found.kind not in ("TypeError", "AttributeError", "AssertionError")
    groups = [BAD_RENAME] if call.name in ("mv", "move", "rename") else [BAD_PARENT, NAME_TAKEN]
    return any({expected.kind, found.kind} <= group for group in groups) and intended("fsspec-error-types")


def has_broken_link(*candidates: Path) -> bool:
    return any(os.path.lexists(path) and not os.path.exists(path) for path in candidates)  # noqa: PTH110


def only_dfs_may_succeed(call: Call, expected_error: Exception | None, *, auto_mkdir: bool) -> bool:
    """Return whether an intended difference explains why the reference skipped a write that dfs performed."""
    if call.name in READ_ONLY or call.name in ("rm", "delete", "rm_file", "rmdir"):
        return False
    operands = [one for argument in call.arguments for one in (argument if isinstance(argument, list) else [argument])]
    suspects = [parent for one in operands if isinstance(one, Remote) for parent in Path(one.canonical).parents]
    if isinstance(expected_error, OSError):
        for name in filter(None, (expected_error.filename, expected_error.filename2)):
            suspects += [Path(name), *Path(name).parents]
    if (expected_error or call.name in ("copy", "cp")) and has_broken_link(*suspects):
        return intended("fsspec-broken-links")
    method = call.arguments[0] if call.name == "transfer_with_progress" else call.name
    is_tree_upload = method in ("put", "upload") and call.options.get("recursive")
    is_missing_parent = isinstance(expected_error, FileNotFoundError) and expected_error.errno and not auto_mkdir
    return bool(is_tree_upload and is_missing_parent) and intended("fsspec-transfers")


def files_of(trees: tuple[Tree, ...]) -> list[Tree]:
    return [{name: content for name, content in tree.items() if content is not None} for tree in trees]


@pytest.mark.parametrize("seed", sampled_seeds(6))
def test_generated_calls_match_the_local_file_system(seed: int, options: dict[str, Any], tmp_path: Path) -> None:
    auto_mkdir, root = seed % 3 != 2, f"{tmp_path}/tree"
    reference = Side(Reference(auto_mkdir=auto_mkdir), tmp_path / "reference")
    subject = Side(DfsFileSystem(auto_mkdir=auto_mkdir, trash=False, **options), tmp_path / "subject")
    client = subject.fs.client
    local = f"{str(tmp_path).lstrip('/')}/local"  # stays inside tmp_path even if a bug resolves it from "/"
    generator = Generator(seed, reference.fs, root, local)
    remaining = 0
    for step in range(CALLS):
        if not remaining:
            remaining, before = CALLS_PER_TREE, generate_tree(generator, root)
            write_local_tree(Path(root), before)
            write_cluster_tree(client, root, before)
            files = generate_tree(generator, None)
            for side in (reference, subject):
                write_local_tree(side.directory / local, files)
        remaining -= 1
        with contextlib.chdir(reference.directory):
            call = generator.next_call()
        (expected, expected_error), (found, error) = reference.run(call), subject.run(call)
        context = f"SEED={seed}, step {step}: {call}\nreference error: {expected_error!r}\ndfs error: {error!r}"
        context = f"{context}\ntree: {summary(before)}".replace(str(tmp_path).lstrip("/"), "TMP")
        if not error and only_dfs_may_succeed(call, expected_error, auto_mkdir=auto_mkdir):
            remaining = 0
            continue
        assert found == expected or errors_agree(call, expected, found), context
        if call.name in READ_ONLY:
            continue
        before = local_tree(Path(root))
        trees = cluster_tree(client, root), local_tree(subject.directory / local)
        expected_trees = before, local_tree(reference.directory / local)
        may_differ = error and (call.name in COMPOUND or files_of(trees) == files_of(expected_trees))
        if trees != expected_trees and may_differ and intended("fsspec-partial-failure"):
            remaining = 0
        else:
            assert [*map(summary, trees)] == [*map(summary, expected_trees)], context
            assert trees == expected_trees, context
        if len(before) < 4 or len(before) > 80:
            remaining = 0

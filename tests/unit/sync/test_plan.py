"""A sync makes any two trees equal, also after an interruption at any point."""

import io
import os
import tempfile
from functools import partial
from pathlib import Path
from typing import Any, cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dfs.cli.context import Cli
from dfs.cli.transfer.runner import Run, run_transfer
from dfs.client import DfsClient
from dfs.errors import ConnectionFailed, DfsError, InvalidArgument
from dfs.net.parts import Kind
from dfs.rules.partial_names import partial_file_name, upload_name
from dfs.sync.direction import Direction, RunOptions
from dfs.sync.download import BULK_FILES_MIN, Download
from dfs.sync.patterns import Rule, Rules
from dfs.sync.plan import DIRECTORY, Action, Entry, PlanOptions, Type, plan_directory, plan_tree
from dfs.sync.upload import Upload
from dfs.testing.memory_client import START_MS, MemoryClient

pytestmark = pytest.mark.long

Tree = dict[str, Any]  # maps a name to file content or a subtree

NAMES = st.sampled_from(["a", "b", "a b", "a-b", "é", "line\nbreak", ".x"])
TREES = st.dictionaries(
    NAMES,
    st.recursive(st.binary(max_size=9), lambda below: st.dictionaries(NAMES, below, max_size=4), max_leaves=12),
    max_size=5,
)


class FailingClient(MemoryClient):
    """A client whose connection fails after a given number of calls."""

    calls_left = 1 << 30

    def _check(self, call: str, path: str) -> None:
        super()._check(call, path)
        self.calls_left -= 1
        if self.calls_left < 0:
            raise ConnectionFailed("the cluster has gone")


class TreeWriter:
    """Write local files with distinct times, since a sync compares size and time."""

    def __init__(self) -> None:
        self.now_s = START_MS / 1000 - 1_000_000

    def write(self, directory: Path, tree: Tree) -> None:
        directory.mkdir(exist_ok=True)
        for name, content in tree.items():
            if isinstance(content, bytes):
                (directory / name).write_bytes(content)
                self.now_s += 1
                os.utime(directory / name, (self.now_s, self.now_s))
            else:
                self.write(directory / name, content)


def store(client: MemoryClient, path: str, tree: Tree) -> None:
    client.make_directory(path, parents=True)
    for name, content in tree.items():
        if isinstance(content, bytes):
            client.put(io.BytesIO(content), f"{path}/{name}")
        else:
            store(client, f"{path}/{name}", content)


def local_tree(directory: Path) -> Tree:
    return {path.name: local_tree(path) if path.is_dir() else path.read_bytes() for path in directory.iterdir()}


def remote_tree(client: MemoryClient, path: str) -> Tree:
    return {
        entry.path: remote_tree(client, f"{path}/{entry.path}")
        if entry.kind is Kind.DIRECTORY
        else b"".join(client.read(f"{path}/{entry.path}"))
        for entry in client.list(path)
    }


def sync(kind: type[Direction], client: MemoryClient, directory: Path, **plan_options: Any) -> int:
    """Run one sync; return how many files it sent."""
    plan_options = PlanOptions(**{"deletes": True, "is_forced": True, **plan_options})
    with run_transfer(Cli(client=cast(DfsClient, client)), None, in_parallel=False) as run:
        direction = kind(run, directory, "/t", plan_options, RunOptions())
        direction.copy_content()
    assert not run.failures.count
    return run.tally.file_count


@given(TREES, TREES, st.integers(0, 40), st.booleans())
@settings(max_examples=100, deadline=None)
def test_any_two_trees_become_equal_after_any_interruption(
    source: Tree, target: Tree, calls: int, is_upload: bool
) -> None:
    with tempfile.TemporaryDirectory() as name:
        client, directory = FailingClient(), Path(name) / "t"
        TreeWriter().write(directory, source if is_upload else target)
        store(client, "/t", target if is_upload else source)
        kind = Upload if is_upload else Download
        client.calls_left = calls
        try:
            sync(kind, client, directory)
        except DfsError:
            pass
        client.calls_left = 1 << 30
        sync(kind, client, directory)
        assert local_tree(directory) == remote_tree(client, "/t") == source
        assert sync(kind, client, directory) == 0, "nothing is sent twice"


def test_only_old_partial_files_expire() -> None:
    names = [".gone.0123456789ab.dfs-part", ".old.0123456789ab-0123456789ab.dfs-part", partial_file_name("same")]
    source = {"same": Entry(Type.FILE, 1, 5)}
    target = dict.fromkeys(("same", *names), Entry(Type.FILE, 1, 5))
    for since_ms, expected in ((5, []), (6, names)):
        steps = plan_directory(source, target, PlanOptions(parts_since_ms=since_ms))
        assert [step.path for step in steps if step.action in (Action.EXPIRE, Action.REMOVE)] == expected


def test_delete_first_removes_the_saved_data_that_the_sync_does_not_continue() -> None:
    target = dict.fromkeys((upload_name("renamed"), upload_name("big")), DIRECTORY)
    steps = plan_directory({"big": Entry(Type.FILE, 9, 5)}, target, PlanOptions(deletes=True))
    assert [(step.action, step.path) for step in steps] == [
        (Action.EXPIRE, upload_name("renamed")),
        (Action.ADD, "big"),
    ]


def test_multipart_uploads_are_not_entered_even_if_both_sides_have_them() -> None:
    listing = {".s3-uploads": DIRECTORY, "d": DIRECTORY}
    assert [step.path for step in plan_directory(listing, listing, PlanOptions(deletes=True))] == ["d"]


def test_unfinished_transfers_do_not_count_in_the_checks_of_delete() -> None:
    def plan(source, target):
        options = PlanOptions(deletes=True, is_target_local=True)
        return [step.action for step in plan_tree(lambda _: source, lambda _: target, options)]

    file = Entry(Type.FILE, 1, 5)
    assert plan({"big": file}, {partial_file_name("big"): file}) == [Action.ADD]
    with pytest.raises(InvalidArgument, match="empty"):
        plan({upload_name("big"): DIRECTORY}, {"only copy": file})


def test_case_insensitive_source_does_not_cause_deletion(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    client, both = MemoryClient(), {"A": b"1", "a": b"2"}
    store(client, "/t", both)
    TreeWriter().write(tmp_path / "t", {"A": b"1"})
    with monkeypatch.context() as patch:
        patch.setattr(os.path, "lexists", lambda path: Path(path).name in both)  # a case-insensitive disk
        sync(Upload, client, tmp_path / "t")
    assert remote_tree(client, "/t") == both
    sync(Upload, client, tmp_path / "t")
    assert remote_tree(client, "/t") == {"A": b"1"}


def test_local_removals_precede_creations(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    client, done = MemoryClient(), []
    store(client, "/t", {"A": {"x": b"1"}})
    TreeWriter().write(tmp_path / "t", {"a": {"x": b"1"}})
    monkeypatch.setattr(Download, "make", lambda _, step: done.append(f"make {step.path}"))
    monkeypatch.setattr(Download, "remove", lambda _, path, __, **___: done.append(f"remove {path}"))
    monkeypatch.setattr(Download, "send", lambda _, path, __: done.append(f"fetch {path}"))
    monkeypatch.setattr(Run, "do", lambda _, __, task: done.append(task))  # queued, never run
    sync(Download, client, tmp_path / "t", is_target_local=True)
    assert done[:2] == ["remove a", "make A"]


def test_many_files_are_downloaded_in_bulk(tmp_path: Path) -> None:
    client = MemoryClient()
    tree: Tree = {f"{number}": {f"{n}": b"x" for n in range(9)} for number in range(2 * BULK_FILES_MIN // 9)}
    store(client, "/t", tree)
    (tmp_path / "t" / "3").mkdir(parents=True)
    (tmp_path / "t" / "3" / "4").write_bytes(b"other")
    count = sync(Download, client, tmp_path / "t")
    assert count == 9 * len(tree)
    assert local_tree(tmp_path / "t") == tree


def test_excluded_paths_are_neither_copied_nor_removed(tmp_path: Path) -> None:
    client = MemoryClient()
    store(client, "/t", {"old": {"x.db": b"1", "y": b"2"}, "gone": {"z": b"3"}, "x.db": b"4"})
    TreeWriter().write(tmp_path / "t", {"new": b"5", "new.db": b"6"})
    sync(Upload, client, tmp_path / "t", rules=Rules([Rule("*.db", False)]))
    assert remote_tree(client, "/t") == {"old": {"x.db": b"1"}, "x.db": b"4", "new": b"5"}


@given(TREES, TREES, st.lists(st.builds(Rule, st.sampled_from(["a", "a/", "/b", "a/*", "*", "é"]), st.booleans())))
@settings(max_examples=100, deadline=None)
def test_plan_never_touches_excluded_paths(source: Tree, target: Tree, typed: list[Rule]) -> None:
    rules = Rules(typed)

    def listing(tree: Tree, path: str) -> dict[str, Entry]:
        for name in path.split("/") if path else ():
            tree = tree[name]
        return {n: Entry(Type.FILE, len(c), 1) if isinstance(c, bytes) else DIRECTORY for n, c in tree.items()}

    plan_options = PlanOptions(deletes=True, is_forced=True, rules=rules)
    for step in plan_tree(partial(listing, source), partial(listing, target), plan_options):
        names = step.path.split("/")
        for depth in range(1, len(names)):
            assert not rules.excludes("/".join(names[:depth]), is_directory=True)
        kind = step.old.type if step.old else step.entry.type
        assert not rules.excludes(step.path, is_directory=kind is Type.DIRECTORY)

"""The checks of the mount workload detect each kind of violation and accept every permitted history."""

import math
from pathlib import Path
from typing import Any

import pytest

from dfs.admin.chaos.verdict import ExecutedFault, RunLog
from dfs.testing.cluster import wait_until
from tests.support.chaos.mount_checks import AVAILABILITY, DIRECTORIES, IDENTITY, KILL_MOUNT, VISIBILITY, check_mounts
from tests.support.chaos.mount_history import (
    MARKER,
    MOUNTS,
    PENDING,
    STRIDES,
    WRITERS,
    Content,
    Operation,
    encode,
    load,
    new_file,
    parse,
    slot_block,
    slot_offset,
)
from tests.support.chaos.mount_worker import FILES, KEPT, STAGING
from tests.support.chaos.mounts import start_worker, stop_workers

FILE, OTHER = 7, 8
LOCAL, REMOTE, FINAL = 2, 1, -1  # readers, relative to the mount of writer 0


def call(name: str, at_s: float, writer: int = 0, **fields: Any) -> Operation:
    """Return an operation on `FILE` that takes half a second."""
    return Operation(name=name, writer=writer, begun_s=at_s, **{"ended_s": at_s + 0.5, "subject": FILE, **fields})


def read(at_s: float, reader: int, slot: tuple[int, int] | None, *, opened_s: float = 0, file: int = FILE) -> Operation:
    """Return a read that found `slot` in the slot of writer 0."""
    content = Content(file, STRIDES[0], (slot, *[(file, 0)] * (WRITERS - 1)))
    return call("read", at_s, reader, content=content, opened_s=opened_s, subject=file)


def violated(*operations: Operation, fault: str = "") -> list[str]:
    """Return the violated guarantees. `fault` is active from second 1 to second 2."""
    run_log = RunLog(0.0, [ExecutedFault(fault, ("x",), 1.0, 1.5, 2.0)] if fault else [])
    return [one.name for one in check_mounts(operations, run_log, {"kill-all-masters"}) if one.broken]


WRITE = call("write", 1, sequence=5)


@pytest.mark.parametrize("stride", STRIDES)
def test_any_damaged_byte_is_noticed(stride: int) -> None:
    data = bytearray(new_file(FILE, stride))
    block, offset = slot_block(OTHER, stride, 1, 9), slot_offset(stride, 1)
    data[offset : offset + len(block)] = block
    intact = parse(bytes(data))
    assert intact == Content(FILE, stride, ((FILE, 0), (OTHER, 9), (FILE, 0), (FILE, 0)))
    assert parse(bytes(data[:-1])) is None
    for position in range(0, len(data), stride // 8 - 1):
        damaged = parse(bytes(data[:position]) + bytes([data[position] ^ 1]) + bytes(data[position + 1 :]))
        assert damaged is None or None in damaged.slots


def test_write_in_another_file_is_found() -> None:
    assert violated(WRITE, read(2, FINAL, (FILE, 5), file=OTHER)) == [IDENTITY]


def test_read_of_another_file_is_found() -> None:
    assert violated(call("read", 1, content=Content(OTHER, STRIDES[0], ((OTHER, 0),) * WRITERS))) == [IDENTITY]
    assert violated(call("read", 1, content=None)) == [IDENTITY]


def test_write_cannot_be_read_before_it_begins() -> None:
    assert violated(WRITE, read(0, REMOTE, (FILE, 5))) == [IDENTITY]


def test_torn_slot_is_allowed_only_during_a_write_on_the_same_mount() -> None:
    assert violated(WRITE, read(1.2, LOCAL, None)) == []
    assert violated(WRITE, read(1.2, REMOTE, None)) == [IDENTITY]
    assert violated(WRITE, read(2, LOCAL, None)) == [IDENTITY]


@pytest.mark.parametrize("reader", [REMOTE, FINAL])
@pytest.mark.parametrize("commit", ["fsync", "close"])
def test_committed_write_must_be_visible_to_a_later_open(commit: str, reader: int) -> None:
    committed = (WRITE, call(commit, 2, sequence=5))
    assert violated(*committed, read(4, reader, (FILE, 5), opened_s=3)) == []
    assert violated(*committed, read(4, reader, (FILE, 0), opened_s=3)) == [VISIBILITY]
    assert violated(*committed, read(4, reader, (FILE, 0), opened_s=2.2)) == [], "the open overlaps the commit"


@pytest.mark.parametrize("commit", ["fsync", "close"])
def test_close_is_visible_on_the_write_back_mount_too(commit: str) -> None:
    history = call("write", 1, REMOTE, sequence=5), call(commit, 2, REMOTE, sequence=5)
    assert violated(*history, read(4, FINAL, (FILE, 0), opened_s=3)) == [VISIBILITY]


def test_lost_or_empty_file_of_a_batch_is_found() -> None:
    batch, final = call("create batch", 1, entries=("kept/1",)), {"writer": FINAL, "path": "kept/1"}
    assert violated(batch) == [VISIBILITY]
    assert violated(batch, call("read", 2, **final, content=parse(b""))) == [IDENTITY]
    assert violated(batch, call("read", 2, **final, content=parse(new_file(FILE, STRIDES[0])))) == []


def test_uncommitted_write_must_be_visible_only_on_its_own_mount() -> None:
    assert violated(WRITE, read(3, REMOTE, (FILE, 0), opened_s=2)) == []
    assert violated(WRITE, read(3, LOCAL, (FILE, 0))) == [VISIBILITY]


@pytest.mark.parametrize("sequence", [0, 5])
def test_failed_write_or_fsync_may_or_may_not_take_effect(sequence: int) -> None:
    later = read(4, REMOTE, (FILE, sequence), opened_s=3)
    assert violated(WRITE, call("fsync", 1.6, sequence=5, error="ETIMEDOUT"), later, fault="kill-leader") == []
    failed = call("write", 1, sequence=5, error="EIO")
    assert violated(failed, read(4, LOCAL, (FILE, sequence)), fault="kill-leader") == []


def test_failed_write_must_not_overwrite_a_later_fsynced_one() -> None:
    history = (call("write", 1, sequence=4, error="EIO"), call("write", 2, sequence=5), call("fsync", 3, sequence=5))
    assert violated(*history, read(5, FINAL, (FILE, 4), opened_s=5), fault="kill-leader") == [VISIBILITY]


def test_lost_name_is_found() -> None:
    link = call("link to kept", 1, path="kept/1")
    assert violated(link) == [VISIBILITY]
    assert violated(link, call("read", 2, FINAL, path="kept/1", content=parse(new_file(FILE, STRIDES[0])))) == []


def test_call_in_another_directory_is_found() -> None:
    created, deleted_elsewhere = call("createat", 1), call("unlinkat", 2, subject=OTHER)
    assert violated(created, call("unlinkat", 2), call("unlinkat", 3, error="ENOENT")) == []
    assert violated(created, call("createat", 2, error="EEXIST"), call("readdir", 3, FINAL, entries=("token0",))) == []
    assert violated(created, deleted_elsewhere) == [DIRECTORIES]
    assert violated(created, call("readdir", 2, FINAL)) == [DIRECTORIES]
    assert violated(call("readdir", 2, FINAL, entries=("token3",))) == [DIRECTORIES]
    assert violated(call("readlinkat", 1, directory=OTHER)) == [DIRECTORIES]


@pytest.mark.parametrize("entries", [(), ("token0",)])
def test_failed_create_may_or_may_not_take_effect(entries: tuple[str, ...]) -> None:
    failed = call("createat", 1, error="ETIMEDOUT")
    assert violated(failed, call("readdir", 3, FINAL, entries=entries), fault="kill-leader") == []


def test_directory_may_vanish_only_if_it_was_removed() -> None:
    opened, failed = call("open directory", 0), call("createat", 2, error="ENOENT")
    assert violated(opened, failed) == [DIRECTORIES, AVAILABILITY]
    assert violated(opened, call("remove directory", 1, REMOTE), failed) == []


@pytest.mark.parametrize(
    ("name", "error", "fault", "is_allowed"),
    [
        ("open", "ENOENT", "", True),
        ("link", "EPERM", "kill-leader", False),
        ("read", "ESTALE", "kill-all-masters", False),
        ("reopen", "ENOENT", "", False),
        ("read", "EIO", "kill-leader", False),
        ("read", "ETIMEDOUT", "kill-all-masters", True),
        ("fsync", "ETIMEDOUT", "kill-leader", True),
        ("fsync", "ETIMEDOUT", "", False),
        ("fsync", "EIO", KILL_MOUNT, False),
        ("close", PENDING, "kill-all-masters", False),
    ],
)
def test_errors_need_a_matching_fault(name: str, error: str, fault: str, is_allowed: bool) -> None:
    assert violated(call(name, 1.2, error=error), fault=fault) == ([] if is_allowed else [AVAILABILITY])
    assert violated(call(name, 3, error=error), fault=fault) == ([] if name == "open" else [AVAILABILITY])


def test_history_file_keeps_results_and_pending_calls(tmp_path: Path) -> None:
    begun, hung = (call("write", at_s, ended_s=math.inf, error=PENDING) for at_s in (1, 2))
    (tmp_path / "history").write_bytes(b"".join(map(encode, (begun, WRITE, hung))) + b'{"torn')
    assert load(tmp_path / "history") == [WRITE, hung]


@pytest.mark.skipif(not Path("/proc/self/fd").is_dir(), reason="the workload reopens files through /proc")
def test_workload_on_a_local_file_system_has_no_violations(tmp_path: Path) -> None:
    root, histories = tmp_path / "root", [tmp_path / name for name in MOUNTS]
    for name in (FILES, STAGING, KEPT):
        (root / name).mkdir(parents=True)
    workers = [start_worker(root, path.name, path, 1, 0.001) for path in histories]
    try:
        wait_until(lambda: all(path.stat().st_size > 500_000 for path in histories), 60, "both workers make progress")
    finally:
        stop_workers(workers)
    operations = [operation for path in histories for operation in load(path)]
    # Unlike two mounts, these workers share a page cache, so a read can also be torn by a write of the other worker.
    writes = [it for it in operations if it.name == "write"]
    for read in [it for it in operations if it.content is not None and None in it.content.slots]:
        others = (it for it in writes if it.subject == read.content.file and it.mount != read.mount)
        if any(it.begun_s < read.ended_s and read.begun_s < it.ended_s for it in others):
            operations.remove(read)
    end_s = max(operation.ended_s for operation in operations) + 1
    for path in root.rglob("*"):
        if path.name == MARKER:
            entries = tuple(entry.name for entry in path.parent.iterdir())
            operations.append(call("readdir", end_s, FINAL, subject=int(path.readlink().name), entries=entries))
        elif path.is_file() and not path.name.startswith("token"):
            found = {"path": str(path.relative_to(root)), "content": parse(path.read_bytes())}
            operations.append(call("read", end_s, FINAL, subject=0, opened_s=end_s, **found))
    guarantees = check_mounts(operations, RunLog(0.0), ())
    assert [violation for one in guarantees for violation in one.broken] == []
    assert [one.checked for one in guarantees if one.checked.startswith("0 ")] == []

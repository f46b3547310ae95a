"""The record store survives its process, and reuses slots."""

import io
import os
import random
import resource
import subprocess
import sys
from collections.abc import Iterator

import pytest

from dfs.mount.handover.records import LARGE_SIZE, MEMORY_SIZE, Records, dump_memory, load_memory, make_memory

WRITER = """
import sys
from dfs.mount.handover.records import Records
records = Records(int(sys.argv[1]))
kept = records.found[0].slot
print(flush=True)
for _ in range(100_000):
    records.set_extra(kept, 5)
    records.drop([records.put(1, 2, 5)])
"""


@pytest.fixture
def memory() -> Iterator[int]:
    fd = make_memory()
    yield fd
    os.close(fd)


def test_a_successor_finds_all_live_records(memory: int) -> None:
    chance, records, known = random.Random(5), Records(memory), dict[int, tuple[int, int, bytes]]()
    for key in range(2000):
        body = chance.randbytes(chance.choice([0, 8, 30, 100, 900, 70_000]))
        place = records.put(1 + key % 5, key, key * 2, body, room=chance.choice([0, 50]))
        assert place not in known
        if records.extend(place, b"more"):
            body += b"more"
        known[place] = key, key * 2, body
        if chance.random() < 0.6:
            gone = chance.choice(list(known))
            del known[gone]
            records.drop([gone])
        if key % 500 == 499:
            records = Records(memory)
            found = {record.slot: (record.key, record.extra, bytes(record.body)) for record in records.found}
            assert found == known
            assert [r.key for r in sorted(records.found, key=lambda record: record.number)] == sorted(
                key for key, _, _ in known.values()
            )


def test_dropped_slots_are_reused(memory: int) -> None:
    records = Records(memory)
    for size in (10, 5000, 2 * LARGE_SIZE):
        places = {records.put(1, 0, 0, bytes(size)) for _ in range(3)}
        for _ in range(100):
            records.drop(places)
            assert {records.put(1, 0, 0, bytes(size)) for _ in range(3)} == places


def test_the_memory_of_large_dropped_records_is_returned(memory: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dfs.mount.handover.records.SPARE_SIZE", 0)
    records = Records(memory)
    place = records.put(1, 0, 0, b"x" * (1 << 20))
    assert os.fstat(memory).st_blocks * 512 >= 1 << 20
    records.drop([place])
    assert os.fstat(memory).st_blocks * 512 < 1 << 16


def test_all_records_are_recoverable_at_every_moment(memory: int) -> None:
    records = Records(memory)
    kept, used_again = records.put(1, 1, 5), records.put(1, 2, 5)
    records.drop([used_again])
    extra_at, class_at, seen = kept + 32, used_again + 1, set[tuple[bool, bool]]()
    command = [sys.executable, "-c", WRITER, str(memory)]
    with subprocess.Popen(command, pass_fds=[memory], stdout=subprocess.PIPE) as writer:
        assert writer.stdout is not None
        writer.stdout.readline()
        while writer.poll() is None:
            seen |= {(records._map[extra_at] > 0, records._map[class_at] > 0) for _ in range(10_000)}
    assert not writer.returncode
    assert seen == {(True, True)}  # otherwise a kill at that moment would lose records


def test_shared_memory_works_without_os_memfd_create(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    fd = make_memory()
    try:
        assert os.fstat(fd).st_size == MEMORY_SIZE
        assert not os.get_inheritable(fd)
    finally:
        os.close(fd)


def test_store_fits_under_an_address_space_limit() -> None:
    program = """
import resource
from dfs.mount.handover.records import Records, make_memory
resource.setrlimit(resource.RLIMIT_AS, (2**34, 2**34))
Records(memory := make_memory()).put(1, 7)
print(Records(memory).found[0].key)
"""
    assert subprocess.check_output([sys.executable, "-c", program]) == b"7\n"


def test_saved_state_is_loaded_although_the_limit_is_now_lower(memory: int, monkeypatch: pytest.MonkeyPatch) -> None:
    Records(memory).put(1, 7, body=b"data", room=100_000)
    dump_memory(memory, file := io.BytesIO())
    monkeypatch.setattr(resource, "getrlimit", lambda _: (40_000, 40_000))
    with os.fdopen(load_memory(io.BytesIO(file.getvalue())), "rb") as loaded:
        records = Records(loaded.fileno())
    assert [(it.key, bytes(it.body)) for it in records.found] == [(7, b"data")]
    with pytest.raises(MemoryError, match="ulimit -v"):
        records.put(1, 8)

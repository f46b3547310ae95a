"""Corrupt, truncated and deleted replicas are detected and replaced, and reads stay correct throughout."""

import contextlib
import io
import os
import random
import re
from collections import Counter
from collections.abc import Iterator

import pytest

from dfs.client import DfsClient
from dfs.rules.ids import id_text
from dfs.rules.small_data import VOLUME_CHUNK_MAX
from dfs.testing.cluster import ClusterUnderTest, wait_until
from dfs.testing.replicas import StoredReplica
from tests.support.credentials import client_with

pytestmark = [pytest.mark.long, pytest.mark.timeout(180)]
WAIT_S = 90.0
FLIPPED, TRUNCATED, DELETED = 20, 5, 5
SERVERS = ("c1", "c2", "c3", "c4")
FOUND = re.compile(r" (?:replica_quarantined|replica_vanished) .*?\bpath=\S*/([0-9a-f]{32})")
VANISHED = re.compile(r" replica_vanished .*?\bhandle=([0-9a-f]{32})")
SCRUBBED = re.compile(r" scrub_found_damage .*?\bhandle=([0-9a-f]{32})")
SETTINGS = {"scrub_period": "6 s", "scrub_rate": "64 MiB", "garbage_grace": "1 s"}


@pytest.fixture
def cluster() -> Iterator[ClusterUnderTest]:
    with ClusterUnderTest(masters=1, settings=SETTINGS) as cluster:
        yield cluster


def stored(cluster: ClusterUnderTest) -> list[tuple[str, StoredReplica]]:
    """Return every replica on the disks of the cluster, with the name of its server."""
    return [(name, replica) for name in SERVERS for replica in cluster.replicas(name)]


def contents(cluster: ClusterUnderTest) -> Counter[bytes]:
    """Count the contents of all replicas on disk, ignoring those that are deleted concurrently."""
    found: Counter[bytes] = Counter()
    for _, replica in stored(cluster):
        with contextlib.suppress(FileNotFoundError):
            found[replica.data()] += 1
    return found


def damage(cluster: ClusterUnderTest, files: dict[str, bytes], rng: random.Random) -> dict[str, str]:
    """Damage one replica of each file directly on disk. Return the chunk handle of each path."""
    by_content: dict[bytes, list[StoredReplica]] = {}
    for _, replica in stored(cluster):
        by_content.setdefault(replica.data(), []).append(replica)
    chosen = {path: rng.choice(by_content[content]) for path, content in files.items()}
    large = [path for path, replica in chosen.items() if replica.path.suffix != ".vol"]
    truncated, deleted = (
        large[:TRUNCATED],
        large[TRUNCATED : TRUNCATED + DELETED],
    )  # not volumes, which hold other replicas too
    assert len(truncated) + len(deleted) == TRUNCATED + DELETED
    for path in truncated:
        os.truncate(chosen[path].path, rng.randrange(chosen[path].length))
    for path in deleted:
        chosen[path].path.unlink()
    flipped = [replica for path, replica in chosen.items() if path not in (*truncated, *deleted)]
    assert len(flipped) == FLIPPED
    assert {replica.path.suffix for replica in flipped} == {"", ".vol"}, (
        "both replica files and volumes must be damaged"
    )
    for replica in flipped:
        replica.damage(rng.random())
    return {path: id_text(replica.handle) for path, replica in chosen.items()}


def check_bytes(client: DfsClient, files: dict[str, bytes]) -> None:
    for path, content in files.items():
        assert b"".join(client.read(path)) == content, path


def test_damaged_replicas_are_replaced_and_never_served(cluster: ClusterUnderTest) -> None:
    rng = random.Random(7)
    sizes = [rng.randrange(1, VOLUME_CHUNK_MAX) for _ in range(10)]
    sizes += [
        rng.randrange(VOLUME_CHUNK_MAX + 1, 2 * VOLUME_CHUNK_MAX) for _ in range(FLIPPED + TRUNCATED + DELETED - 10)
    ]
    files = {f"/file{number}": rng.randbytes(size) for number, size in enumerate(sizes)}
    read = dict(list(files.items())[::2])  # only the scrubber can find damage in the other files
    with cluster.client() as client:
        for path, content in files.items():
            client.put(io.BytesIO(content), path)
        wanted = Counter(dict.fromkeys(files.values(), 3))
        wait_until(lambda: contents(cluster) == wanted, WAIT_S, "all replicas are on disk")
        damaged = damage(cluster, files, rng)
        assert contents(cluster) != wanted
        check_bytes(client, read)

        def is_replaced() -> bool:
            check_bytes(client, read)
            return contents(cluster) == wanted

        wait_until(is_replaced, WAIT_S, "each file has exactly three good replicas")
        logs = "".join(cluster.log_of(name) for name in SERVERS)
        assert logs.count(" chunk_copied ") >= len(damaged)
        check_detection(logs, set(damaged.values()), {damaged[path] for path in read})
        wait_until(
            lambda: not any(server.disks[0].quarantined_count for server in client.cluster_status().servers),
            WAIT_S,
            "the damaged replicas are deleted after the repair",
        )
        check_bytes(client, files)

        def is_clean() -> bool:
            return cluster.run_cli("fsck", "/").returncode == 0

        wait_until(is_clean, WAIT_S, "fsck finds nothing")
        cluster.wait_settled()
        assert cluster.run_cli("status").returncode == 0


def check_detection(logs: str, damaged: set[str], read: set[str]) -> None:
    """Assert that each damaged replica was detected exactly once, by a reader, the scrubber or a listing."""
    found, by_scrubber = FOUND.findall(logs), set(SCRUBBED.findall(logs))
    assert (len(found), set(found)) == (FLIPPED + TRUNCATED + DELETED, damaged)
    by_readers = damaged - by_scrubber - set(VANISHED.findall(logs))
    assert by_readers <= read, "the scrubber must find the unread replicas that still have a file"
    print(f"{len(damaged)} damaged replicas: readers found {len(by_readers)}, the scrubber {len(by_scrubber)}")  # noqa: T201


@pytest.mark.parametrize("local_reads", ["yes", "no"], ids=["Unix socket", "TLS and direct I/O"])
def test_damage_found_by_a_reader_is_repaired(local_reads: str) -> None:
    """Uses two files because reads rotate among replicas: with three, each file would always hit the same server."""
    files = {f"/file{number}": os.urandom(size) for number, size in enumerate((5_000, 2 * VOLUME_CHUNK_MAX))}
    settings = {**SETTINGS, "scrub_period": "0 s", "encrypt": "yes", "local_reads": local_reads}
    with (
        ClusterUnderTest(masters=1, settings=settings) as cluster,
        client_with("key", cluster) as client,  # the other tests' readers use the cluster secret
    ):
        for path, content in files.items():
            client.put(io.BytesIO(content), path)
        wanted = Counter(dict.fromkeys(files.values(), 3))
        wait_until(lambda: contents(cluster) == wanted, WAIT_S, "all replicas are on disk")
        for content in files.values():
            next(replica for _, replica in stored(cluster) if replica.data() == content).damage(0.5)

        def is_replaced() -> bool:
            check_bytes(client, files)
            return contents(cluster) == wanted

        wait_until(is_replaced, WAIT_S, "each file has three good replicas again, without the scrubber")

"""Archive the current on-disk formats: `python tests/compat/store.py v7` writes tests/data/compat/stored-v7.tar.xz.

Run it manually for each release that changes an on-disk format, with that release's code. It fills a small cluster with
a sample of every feature and saves two states. In `killed`, all processes were killed with SIGKILL while idle, and
tails are open. `clean` has further changes and a clean shutdown. The archive also holds an export and the user-visible
contents of both states. Each export writes a checkpoint, so only the clusters of fifth_release.py and its successors
replay their whole journals. test_stored_data.py opens every archive.
"""

import json
import lzma
import random
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from dfs.client import ClusterAccess, DfsClient
from dfs.config import load_config
from tests.compat import fifth_release, seventh_release, sixth_release
from tests.compat.clusters import give_free_ports, running
from tests.compat.commands import ROOT, Commands
from tests.compat.fourth_release import delegated, level4_state, store_groups_and_reset_time, store_level4_features
from tests.compat.mounted import leave_folder
from tests.compat.second_release import LOCKED, change_level2_features, lock_and_be_killed, store_level2_features
from tests.compat.survey import locks, survey
from tests.compat.third_release import change_masters_and_secret, level3_state, store_level3_features

CONFIG = """\
[cluster]
name = fixture
secret_file = data/cluster.secret
run_dir = run
replication = 3
chunk_size = 64 KiB
disk_reserve = 1 MiB
trash_keep = 3650 d
compaction = no
"""
HOST = "127.0.3.1"  # the Raft log stores the masters' addresses, which must not lead to another test's cluster later
MASTER = "\n[master:m{0}]\naddress = 127.0.0.1:{0}\nraft_address = 127.0.0.1:1{0}\ndata_dir = data/m{0}\n"
SERVER = "\n[chunk:c{0}]\naddress = 127.0.0.1:2{0}\ndata_dirs = data/c{0}{1}\nrack = r{2}\n"
FILTERS = [
    {"id": lzma.FILTER_LZMA2, "preset": 1, "dict_size": 64 << 20}
]  # a dictionary large enough to deduplicate replicas
ODD_NAMES = [
    *("two words", " leading and trailing ", "-dash", "--help", "new\nline", "tab\tand\x1b[31mred", "back\\slash"),
    *(
        "quote'\"`$(x)",
        "*",
        "[a]?",
        "ünïcödé",
        "u\u0308 decomposed",
        "日本語",
        "🎉",
        "..three",
        ".hidden",
        "~",
        "#hash",
    ),
    *("%41", "x" * 255, "é" * 127, "\u202eright to left", "nbsp\u00a0", "con:trol\x01", '{json: "yes"}'),
]
DEEP = "/" + "/".join(["deep"] * 60)


class Source:
    """Creates deterministic local source files."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def file(self, name: str, data: bytes) -> Path:
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
        return path

    def noise(self, name: str, seed: int, size: int) -> Path:
        """Create a file of distinct 64-byte lines that contain the seed and their offset."""
        rng = random.Random(seed)
        lines = (b"%06d %010d %016x %s\n" % (seed, at, rng.getrandbits(64), b"." * 28) for at in range(0, size, 64))
        return self.file(name, b"".join(lines)[:size])


def store(archive: Path) -> None:
    """Create an archive. An existing archive is never overwritten."""
    if archive.exists():
        raise SystemExit(f"{archive} already exists and must not change; choose another version")
    with tempfile.TemporaryDirectory(prefix="dfs-store-") as folder:
        place, kept = Path(folder), Path(folder, "kept")
        cluster_ini = place / "cluster.ini"
        cluster_ini.write_text(cluster_text())
        give_free_ports(cluster_ini, HOST)
        head = subprocess.run(["git", "rev-parse", "HEAD"], cwd=ROOT, capture_output=True, text=True, check=False)
        expected: dict[str, object] = {"commit": head.stdout.strip()}
        expected |= store_level5_cluster(place / "level5", kept)
        expected |= store_level6_cluster(place / "level6", kept)
        expected |= store_level7_cluster(place / "level7", kept)
        with Commands(cluster_ini) as dfs:
            source = Source(place / "source")
            with running(cluster_ini):
                fill_with_small_chunks(dfs, source)
            cluster_ini.write_text(re.sub("(?m)^chunk_size = .*$", "chunk_size = 512 KiB", cluster_ini.read_text()))
            store_groups_and_reset_time(dfs, cluster_ini)
            with running(cluster_ini):
                fill(dfs, source, cluster_ini)
                expected["killed"] = leave(dfs, cluster_ini, kept / "killed")
            keep(place, kept / "killed")
            with running(cluster_ini) as daemons:
                change_after_checkpoint(dfs, cluster_ini)
                expected["clean"] = leave(dfs, cluster_ini, kept / "clean")
                with delegated(cluster_ini):
                    dfs.do("admin", "export", kept / "exported.jsonl")
                daemons.down()
            keep(place, kept / "clean")
        (kept / "expected.json").write_text(json.dumps(expected, indent=1, sort_keys=True))
        pack(kept, archive)


def store_level5_cluster(place: Path, kept: Path) -> dict[str, Any]:
    """Save both states of the cluster of fifth_release.py in `kept`, and return their expected contents."""
    place.mkdir()
    cluster_ini, (journal, checkpoint) = place / "cluster.ini", fifth_release.STATES
    cluster_ini.write_text(fifth_release.CONFIG)
    give_free_ports(cluster_ini, HOST)
    with Commands(cluster_ini) as dfs:
        fifth_release.store_level5_features(dfs)
        keep(place, kept / journal)
        with fifth_release.started(cluster_ini) as (daemons, _):
            tables = fifth_release.level5_tables(dfs)
            dfs.do("admin", "export", kept / fifth_release.EXPORT)
            daemons.down()
        keep(place, kept / checkpoint)
    return {journal: tables, checkpoint: tables}


def store_level6_cluster(place: Path, kept: Path) -> dict[str, Any]:
    """Save both states of the cluster of sixth_release.py in `kept`, and return their expected contents."""
    place.mkdir()
    cluster_ini, (journal, checkpoint) = place / "cluster.ini", sixth_release.STATES
    cluster_ini.write_text(sixth_release.CONFIG)
    give_free_ports(cluster_ini, HOST)
    with Commands(cluster_ini) as dfs:
        expected = sixth_release.store_level6_features(dfs)
        keep(place, kept / journal)
        with sixth_release.patched(cluster_ini) as daemons:
            dfs.do("admin", "export", kept / sixth_release.EXPORT)
            daemons.down()
        keep(place, kept / checkpoint)
    expected["tables"] = sixth_release.level6_tables((kept / sixth_release.EXPORT).read_bytes().splitlines())
    return {journal: expected, checkpoint: expected}


def store_level7_cluster(place: Path, kept: Path) -> dict[str, Any]:
    """Save both states of the cluster of seventh_release.py in `kept`, and return their expected contents."""
    place.mkdir()
    cluster_ini, checkpoints = place / "cluster.ini", place / "data" / "m1" / "raft" / "checkpoints"
    cluster_ini.write_text(seventh_release.CONFIG)
    give_free_ports(cluster_ini, HOST)
    seventh_release.create_cluster(cluster_ini)
    expected, samples, exports = {}, {}, []
    with Commands(cluster_ini) as dfs:
        for state, base in zip(seventh_release.STATES, seventh_release.BASES, strict=True):
            written = set(checkpoints.glob("*"))
            samples[base] = seventh_release.store_level7_features(dfs, base)
            assert set(checkpoints.glob("*")) == written, "the new samples must be only in the journal"
            keep(place, kept / state)
            exports.append(seventh_release.export_without_sweeping(dfs))
            assert set(checkpoints.glob("*")) != written, "the export must write a checkpoint"
            tables = seventh_release.level7_tables(exports[-1].splitlines())
            expected[state] = {"samples": dict(samples), "tables": tables}
    (kept / seventh_release.EXPORT).write_bytes(exports[0])
    return expected


def cluster_text() -> str:
    """Return the cluster.ini: three masters and five chunk servers, one of them with two disks."""
    text = CONFIG + "".join(MASTER.format(number) for number in range(1, 4))
    for number in range(1, 6):
        text += SERVER.format(number, ", data/c1-second" if number == 1 else "", number % 2 + 1)
    return text


def leave(dfs: Commands, cluster_ini: Path, target: Path) -> dict[str, Any]:
    """Kill a mount and several processes that hold locks. Return the user-visible state at that point."""
    target.mkdir(parents=True)
    base, seen = f"/{target.name}", {}
    dfs.do("mkdir", base)
    dfs.do("touch", *(f"{base}/{name}" for name in LOCKED))

    def look() -> None:
        append(dfs, f"{base}/log", 0, 20)  # the earlier tails may have been sealed by now
        dfs.do("put", "-", f"{base}/unlinked", stdin=bytes(range(256)) * 100)
        dfs.do("rm", "--skip-trash", f"{base}/unlinked")  # kept for the mount, which may have it open
        seen.update(survey(dfs), level3=level3_state(dfs), level4=level4_state(cluster_ini))
        lock_and_be_killed(dfs, base)
        seen["locks"] = locks(dfs, dfs.json("find", "/"))

    opened = leave_folder(load_config(cluster_ini), base, target, look)
    return {**seen, "opened": opened}


def fill_with_small_chunks(dfs: Commands, source: Source) -> None:
    """Create the directories and a file with chunks of the minimum size."""
    dfs.do("mkdir", "-p", "/sizes", "/many", "/odd", "/logs", "/project/src", "/team", "/empty/in/empty", DEEP)
    dfs.do("put", source.noise("small-chunks", 1, 700_001), "/sizes/small-chunks")


def fill(dfs: Commands, source: Source, cluster_ini: Path) -> None:
    """Store a sample of every feature."""
    sizes = {"0": 0, "1": 1, "block": 65536, "block+1": 65537, "300K": 307_200, "chunk": 524_288, "3M": 3_000_001}
    dfs.do(
        "put", *(source.noise(f"size-{name}", 10 + n, size) for n, (name, size) in enumerate(sizes.items())), "/sizes"
    )
    for number in range(150):
        source.noise(f"packed/{number % 5}/f{number:03}", 100 + number, 4096 if number % 7 else number)
    dfs.do("put", "-r", "--preserve", source.folder / "packed", "/many")
    dfs.do("rm", "-r", "--skip-trash", "/many/packed/4")  # a shared chunk with holes
    for number, name in enumerate(ODD_NAMES):
        source.file(f"odd/{name}/{name}" if number % 5 == 0 else f"odd/{name}", f"{number}\n".encode())
    dfs.do("put", "-r", source.folder / "odd", "/odd")
    dfs.do("put", "-", f"{DEEP}/bottom", stdin=b"at the bottom\n")
    change_in_place(dfs, source, cluster_ini)
    make_snapshots_quotas_and_trash(dfs, source)
    dfs.do("admin", "decommission", "c5", "--wait")
    append(dfs, "/logs/sealed", 0, 700)
    dfs.do("admin", "seal", "/logs/sealed")
    append(dfs, "/logs/both", 0, 300)
    dfs.do("admin", "seal", "/logs/both")
    append(dfs, "/logs/both", 300, 400)
    append(dfs, "/logs/open", 0, 200)
    store_level2_features(cluster_ini)
    store_level4_features(dfs, cluster_ini)
    change_masters_and_secret(dfs, cluster_ini)
    store_level3_features(dfs, cluster_ini, "/killed-3")


def change_in_place(dfs: Commands, source: Source, cluster_ini: Path) -> None:
    two = source.noise("two", 2, 20_000)
    dfs.do("put", "--replication", "2", two, "/sizes/two-replicas")
    dfs.do("cp", "/sizes/size-300K", "/sizes/one-replica")
    dfs.do("setrep", "1", "/sizes/one-replica")
    dfs.do("cp", "/sizes/size-3M", "/sizes/truncated")
    dfs.do("truncate", "-s", "1300001", "/sizes/truncated")
    dfs.do("put", "-f", source.noise("new", 3, 5000), "/sizes/size-chunk")
    with DfsClient(ClusterAccess.from_config(load_config(cluster_ini))) as client:
        client.write_at("/sizes/size-3M", 600_000, source.noise("range", 4, 70_000).read_bytes())
    dfs.do("cp", "/sizes/size-1", "/sizes/joined")
    dfs.do("concat", "-k", "/sizes/joined", "/sizes/size-block", "/sizes/size-300K")
    dfs.do("append", two, "/sizes/joined")
    dfs.do("touch", "-d", "1999-12-31T23:59:59+00:00", "/sizes/size-1")


def make_snapshots_quotas_and_trash(dfs: Commands, source: Source) -> None:
    """Create snapshots, quotas and trash entries, with later changes. One path is in the trash twice."""
    dfs.do("put", source.file("plan", b"a plan\n"), source.file("old", b"old\n"), "/project")
    dfs.do("put", source.noise("main.c", 5, 9000), "/project/src")
    dfs.do("snapshot", "create", "/project", "monday")
    dfs.do("put", "-f", source.file("plan", b"a better plan\n"), "/project")
    dfs.do("mv", "/project/old", "/project/src/kept")
    dfs.do("rm", "/project/src/main.c")
    dfs.do("snapshot", "create", "/project", "tuesday with space")
    dfs.do("snapshot", "create", "/many", "whole")
    dfs.do("rm", "-r", "/many/packed/3")
    dfs.do("put", source.noise("member", 6, 500), "/team")
    dfs.do("quota", "set", "/team", "--names", "4", "--bytes", "1M")
    dfs.do("quota", "set", "/many", "--names", "100000")
    for edition in range(2):
        dfs.do("put", source.file("again", f"edition {edition}\n".encode()), "/again")
        dfs.do("rm", "/again")
    dfs.do("mkdir", "/gone")
    dfs.do("put", source.folder / "two", "/gone")
    dfs.do("rm", "-r", "/gone")


def change_after_checkpoint(dfs: Commands, cluster_ini: Path) -> None:
    """Write a checkpoint and make further changes."""
    dfs.do("admin", "checkpoint", "--all")
    dfs.do("put", "-", "/after-the-checkpoint", stdin=b"yes\n")
    dfs.do("rm", "/sizes/size-block+1")
    dfs.do("snapshot", "create", "/logs", "kept")
    append(dfs, "/logs/both", 400, 450)
    append(dfs, "/logs/open", 200, 260)
    change_level2_features(cluster_ini)
    store_level3_features(dfs, cluster_ini, "/clean-3")
    with delegated(cluster_ini):
        dfs.do("admin", "backup")


def append(dfs: Commands, path: str, first: int, last: int) -> None:
    lines = "".join(f"record {number:06} {'.' * (number * 37 % 900)}\n" for number in range(first, last))
    dfs.do("append", "--lines", "-", path, stdin=lines.encode())


def keep(place: Path, target: Path) -> None:
    """Copy the data directories. Logs and PID files are specific to this host and are omitted."""
    target.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cp", "-a", "--sparse=always", place / "data", target], check=True)
    shutil.copy(place / "cluster.ini", target)


def pack(folder: Path, archive: Path) -> None:
    """Archive a directory as sparse files, because chunk servers preallocate space."""
    command = [
        "tar",
        "--sparse",
        "--owner=0",
        "--group=0",
        "--numeric-owner",
        "--sort=name",
        "-C",
        str(folder),
        "-cf",
        "-",
        ".",
    ]
    draft = archive.with_suffix(".new")
    with subprocess.Popen(command, stdout=subprocess.PIPE) as tar, lzma.open(draft, "wb", filters=FILTERS) as packed:
        assert tar.stdout is not None
        shutil.copyfileobj(tar.stdout, packed, 1 << 20)
    assert tar.returncode == 0, "tar failed"
    draft.rename(archive)


if __name__ == "__main__":
    store(ROOT / "tests" / "data" / "compat" / f"stored-{sys.argv[1]}.tar.xz")

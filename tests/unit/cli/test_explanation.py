"""The text of `dfs explain`, compared with expected transcripts."""

# ruff: noqa: E501 - transcripts are as wide as the lines they quote

import textwrap

import msgspec
import pytest

from dfs.cli.cluster.explanation import (
    Earlier,
    Facts,
    Restorable,
    explain_absent,
    explain_directory,
    explain_file,
    group_chunks,
)
from dfs.client.calls.versions import Version
from dfs.health.fsck import ChunkVerdict, Problem, Totals, classify_chunk
from dfs.net.messages import GetClusterStatusReply, GetReportReply
from dfs.net.parts import (
    DiskReport,
    FileStatus,
    HealingRules,
    HealingStatus,
    Kind,
    ServerInfo,
    ServerStatus,
    SpaceStatus,
    SurveyedChunk,
    TrashEntry,
)
from dfs.rules.ids import ChunkHandle, ServerId

NOW_MS = 1_700_000_600_000
MIB = 1 << 20
RACKS = {1: "r1", 2: "r1", 3: "r2", 4: "r2"}


def server(number: int, state: str = "alive", age_s: float = 0.4, *, free: int = 1 << 40) -> ServerStatus:
    info = ServerInfo(
        ServerId(bytes([number]) * 16), f"c{number}", f"10.0.0.{number}:7421", RACKS[number], state != "dead"
    )
    disk = DiskReport("/disk", 1 << 41, free, 1, "ok" if free else "full")
    return ServerStatus(info, state, age_s, 1 << 41, free, 1, (disk,))


def facts(*changed: ServerStatus, healing: HealingStatus | None = None) -> Facts:
    servers = {number: server(number) for number in RACKS}
    servers.update({int(status.info.name[1:]): status for status in changed})
    rules = HealingRules(1.0, 10.0, 60.0, 600.0, 3 * 86_400.0)
    status = GetClusterStatusReply(
        tuple(servers.values()), SpaceStatus(*[0] * 12), 3, 64 * MIB, healing or HealingStatus()
    )
    return Facts(status, GetReportReply(NOW_MS, 7.0, rules, ()))


def verdict(known: Facts, *numbers: int, goal: int = 3) -> ChunkVerdict:
    infos = [known.servers[ServerId(bytes([number]) * 16)].info for number in numbers]
    chunk = SurveyedChunk(ChunkHandle(bytes(16)), 64 * MIB, 7, goal, tuple(range(len(infos))))
    return classify_chunk(chunk, infos, {}, known.layout)


def explain_text(known: Facts, *verdicts: ChunkVerdict, replication: int = 3) -> str:
    status = FileStatus("/f", Kind.FILE, len(verdicts) * MIB, 0, NOW_MS - 7_200_000, 1, 1, replication, len(verdicts))
    groups = group_chunks([(number, MIB, one) for number, one in enumerate(verdicts)])
    return "\n".join(explain_file(status, groups, known))


def transcript(text: str) -> str:
    return textwrap.dedent(text).strip("\n")


def test_healthy_file_needs_no_repair() -> None:
    known = facts()
    assert explain_text(known, verdict(known, 1, 2, 3), verdict(known, 1, 2, 3)) == transcript("""
        /f is a file of 2.0 MiB in 2 chunks, last changed 2h00m ago. Each chunk should have 3 replicas (the cluster's default).

        All 2 chunks (2.0 MiB): each 3 live replicas in 2 racks
          c1 (rack r1, 10.0.0.1:7421) is alive
          c2 (rack r1, 10.0.0.2:7421) is alive
          c3 (rack r2, 10.0.0.3:7421) is alive
          Next: no repair is needed.
    """)


def test_repair_waits_for_repair_after() -> None:
    known = facts(server(2, "dead", 31.0))
    assert explain_text(known, verdict(known, 1, 3, 4), verdict(known, 1, 2, 3)) == transcript("""
        /f is a file of 2.0 MiB in 2 chunks, last changed 2h00m ago. Each chunk should have 3 replicas (the cluster's default).

        Chunk 0 (1.0 MiB): 3 live replicas in 2 racks
          c1 (rack r1, 10.0.0.1:7421) is alive
          c3 (rack r2, 10.0.0.3:7421) is alive
          c4 (rack r2, 10.0.0.4:7421) is alive
          Next: no repair is needed.

        Chunk 1 (1.0 MiB): 2 of 3 replicas can be read
          c1 (rack r1, 10.0.0.1:7421) is alive
          c2 (rack r1, 10.0.0.2:7421) is dead: no heartbeat for 31s
          c3 (rack r2, 10.0.0.3:7421) is alive
          Next: c2 has been unresponsive for 31s; its replicas are copied to c4 after 1m00s, in about 29s. If it returns before then, its replica counts again immediately.
    """)


NEXT = {
    "repair_after elapsed": (
        (server(2, "dead", 95.0),),
        (1, 2, 3),
        "c2 has been unresponsive for 1m35s, longer than 1m00s (repair_after): its replica is queued for copying to c4.",
    ),
    "one left": (
        (server(2, "dead", 12.0), server(3, "dead", 12.0)),
        (1, 2, 3),
        "only one live replica is left, so 2 replicas are created immediately, with top priority, on c4.",
    ),
    "enough live replicas": (
        (server(2, "dead", 95.0),),
        (1, 2, 3, 4),
        "no repair is needed.",
    ),
    "no server has room": (
        (server(2, "dead", 95.0), server(4, free=0)),
        (1, 2, 3),
        "repair is blocked: 3 servers are alive, and each already has a replica or is out of space. Bring c2 back, or add a chunk server; then 1 replica is created.",
    ),
    "written with fewer": (
        (),
        (1, 3),
        "1 replica is queued for copying to c2 or c4.",
    ),
    "one rack": (
        (),
        (1, 2),
        "1 replica is queued for copying to c3 or c4.",
    ),
    "too many": (
        (),
        (1, 2, 3, 4),
        "1 replica in excess will be removed, from the fullest server first.",
    ),
}


def test_blocked_repair_names_the_full_server_and_the_trash() -> None:
    known = facts(server(2, "dead", 95.0), server(4, free=0))
    space = msgspec.structs.replace(known.status.space, trash_size=70 * MIB)
    known = Facts(msgspec.structs.replace(known.status, space=space), known.report)
    text = " ".join(explain_text(known, verdict(known, 1, 2, 3)).split())
    assert "c4 is full, and deleted data takes space: the trash holds 70.0 MiB, which `dfs trash empty`" in text


@pytest.mark.parametrize("case", NEXT)
def test_next_repair_step(case: str) -> None:
    changed, numbers, expected = NEXT[case]
    known = facts(*changed)
    assert explain_text(known, verdict(known, *numbers)).splitlines()[-1] == f"  Next: {expected}"


def test_missing_chunk_waits_for_its_servers() -> None:
    known = facts(server(1, "dead", 95.0), server(2, "dead", -1.0))
    text = explain_text(known, verdict(known, 1, 2))
    assert "Chunk 0 (1.0 MiB): NO live replica of 3" in text
    assert "c1 (rack r1, 10.0.0.1:7421) is dead: no heartbeat for 1m35s" in text
    assert "c2 (rack r1, 10.0.0.2:7421) is dead: no heartbeat since the leader was elected 7.0s ago" in text
    assert "cannot be read or replicated until c1 or c2 comes back: no other server has it" in text
    assert "this data is lost, unless a server that has a replica comes back" in explain_text(known, verdict(known))


def test_misplaced_replicas_are_reported_and_moved_last() -> None:
    known = facts()
    text = explain_text(known, verdict(known, 1, 2, goal=2), replication=2)
    assert "(set for this file)" in text
    assert text.endswith(
        "Next: all replicas are in one rack; one replica moves to another once urgent repairs"
        " are done and a server there has space."
    )


def test_shared_chunk_uses_the_higher_replication() -> None:
    known = facts()
    assert "It is shared with a file with replication 3, which overrides this file's 2." in explain_text(
        known, verdict(known, 1, 2, 3), replication=2
    )


def test_maintenance_defers_repair_beyond_repair_after(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dfs.cli.output.local_time", lambda time_ms: f"@{time_ms}")
    away = msgspec.structs.replace(server(2, "dead", 95.0), mode="maintenance", mode_until_ms=7)
    text = explain_text(known := facts(away), verdict(known, 1, 2, 3))
    assert "c2 (rack r1, 10.0.0.2:7421) is dead: no heartbeat for 1m35s, in maintenance until @7\n" in text
    assert text.endswith(
        "Next: c2 is in maintenance until @7: until then, its replica still counts and is not re-replicated."
    )


def test_draining_server_shows_repair_progress() -> None:
    leaving = msgspec.structs.replace(server(2), mode="draining", left_count=12)
    healing = HealingStatus((0, 0, 12), 12 * MIB, copying_count=3, rate=2 * MIB, eta_s=6.0, is_surveyed=True)
    known = facts(leaving, healing=healing)
    lines = explain_text(known, verdict(known, 1, 2, 3)).splitlines()
    assert lines[-4] == "  c2 (rack r1, 10.0.0.2:7421) is alive, being drained (12 chunks left)"
    assert lines[-2:] == [
        "  Next: c2 is being drained: the replica stays in use until it has been copied to another server.",
        "  Repair: 12 chunks in the cluster are waiting for replication (12.0 MiB), 3 in progress at 2.0 MiB/s, done in about 6.0s.",
    ]
    short = explain_text(known, verdict(known, 1, 3))
    assert "queued for copying to c4." in short, "a draining server receives no replicas"


def test_empty_file_has_no_chunks() -> None:
    assert explain_text(facts()) == "/f is an empty file, so it has no chunks."


def test_large_file_is_summarized_in_few_lines() -> None:
    known = facts(server(4, "dead", 20.0))
    many = [verdict(known, 1, 2, 3) if number % 2 else verdict(known, 1, 3, 4) for number in range(40)]
    text = explain_text(known, *many)
    assert "Chunks 0, 2, 4, 6, 8, 10, 12, 14, … (20.0 MiB): each 2 of 3 replicas can be read" in text
    assert len(text.splitlines()) == 13


def test_directory_summary_lists_unhealthy_files() -> None:
    known = facts(server(2, "dead", 31.0))
    totals = Totals(file_count=10, directory_count=2, size=5 * MIB, chunk_count=12, bad_files=2)
    totals.problems[Problem.UNDER_REPLICATED] = 3
    status = FileStatus("/d", Kind.DIRECTORY, 5 * MIB, 0, NOW_MS, 1, 1, 0, 0, 10, 2)
    assert "\n".join(explain_directory(status, totals, ["/d/a", "/d/b"], known)) == transcript("""
        /d is a directory with 10 files (5.0 MiB) in 12 chunks.
        3 chunks are readable but under-replicated.
        This affects 2 files: /d/a, /d/b.
        Chunk server c2 (rack r1) is dead: no heartbeat for 31s.
        `dfs explain FILE` gives details for one file; `dfs fsck` lists all affected files.
    """)
    whole = explain_directory(status, Totals(file_count=10, size=5, chunk_count=12), [], known)
    assert whole[-1] == "Every chunk has all its replicas on live servers: no repair is needed."


def test_deleted_path_shows_the_undelete_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dfs.cli.output.local_time", lambda time_ms: f"@{(time_ms - NOW_MS) // 1000}")
    entry = TrashEntry(1, "/d", Kind.DIRECTORY, 3 * MIB, NOW_MS - 7_200_000, NOW_MS + 200_000_000)

    def explained(path: str, trashed: TrashEntry) -> list[str]:
        found = Restorable(Version(path, trashed.deleted_ms, None, trash_entry=trashed), "`undelete` restores it")
        return explain_absent(path, Earlier([found]), facts())

    assert "\n".join(explained("/d", entry)) == transcript("""
        /d does not exist.
        A directory of 3.0 MiB was deleted from this path 2h00m ago (@-7200).
        Next: `undelete` restores it. The entry expires at @200000, in 2d07h, and what no snapshot or other file shares is freed 10m00s (garbage_grace) later.
    """)
    below = explained("/d/x", entry)
    assert below[1] == "Its ancestor directory /d was deleted with all its contents 2h00m ago (@-7200)."
    late = TrashEntry(1, "/d", Kind.FILE, 1, NOW_MS - 10, NOW_MS - 5)
    assert explained("/d", late)[-1] == "Next: the trash entry has expired and is about to be purged."


def test_unknown_path_is_distinguished_from_trashed_path() -> None:
    first, second = explain_absent("/d", Earlier(), facts())
    assert first == "/d does not exist and is not in the trash."
    assert "deleted from disk 10m00s after their release" in second


def test_holes_are_not_counted_as_chunks() -> None:
    known = facts()
    status = FileStatus("/f", Kind.FILE, 9 * MIB, 0, NOW_MS - 7_200_000, 1, 1, 3, 4)
    whole = verdict(known, 1, 2, 3)
    lines = explain_file(status, group_chunks([(0, MIB, whole), (1, MIB, whole)]), known)
    assert lines[0].startswith("/f is a file of 9.0 MiB in 2 chunks and 2 holes, last changed")
    assert lines[2].startswith("All 2 chunks (2.0 MiB): ")
    assert explain_file(status, [], known)[0].startswith("/f is a file of 9.0 MiB in 0 chunks and 4 holes, ")

"""What the commands say about erasure-coded data, given the leader's replies."""

import json
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dfs.admin.local.health import pending_healing
from dfs.cli.cluster.explanation import Facts, explain_chunk
from dfs.client.api.erasure import Erasure
from dfs.errors import InvalidArgument
from dfs.health.fsck import classify_chunk
from dfs.net import messages as m
from dfs.net import parts as p
from dfs.net.probes import Finding
from dfs.rules.protection import Layout, Topology

MIB = 1 << 20
SERVERS = [p.ServerInfo(bytes([n]) * 16, f"c{n}", f"h:{n}", f"r{n // 2}", is_alive=True) for n in range(7)]
MEMBERS = tuple(p.SurveyedMember(bytes([n]) * 16, (n,)) for n in range(6))
HEALTHY = m.ErasureStatus(1, (m.GroupCount("4+2", 2, 1, 3, 12 * MIB),), 12 * MIB, 6 * MIB, MIB, 19 * MIB, 17 * MIB)
DEGRADED = replace(HEALTHY, groups=(m.GroupCount("4+2", 1, 0, 3, 12 * MIB),), degraded_count=3)


def verdict_of(losses=(2, 1), dead=(), corrupt=(), absent=(), goal=1, members=MEMBERS):
    """Classify member 0 of a 4+2 group, whose member n is on server n."""
    chunk = p.SurveyedChunk(MEMBERS[0].handle, MIB, 0, goal, (0,), group=p.SurveyedGroup("4+2", *losses, 3, members))
    servers = [replace(server, is_alive=n not in dead) for n, server in enumerate(SERVERS)]
    found = dict.fromkeys(corrupt, Finding.CORRUPT) | dict.fromkeys(absent, Finding.ABSENT)
    findings = {(MEMBERS[n].handle, SERVERS[n].server_id): finding for n, finding in found.items()}
    return classify_chunk(chunk, servers, findings, Layout({}, (2, 2, 2), Topology()))


def status_of(client, count=6, dead=()):
    disks = (p.DiskReport("/d", 1 << 40, 1 << 40, 0, "ok"),)
    servers = [p.ServerStatus(SERVERS[n], "dead" if n in dead else "alive", 1.0, 1, 1, 0, disks) for n in range(count)]
    return replace(client.cluster_status(), servers=tuple(servers))


@pytest.mark.parametrize(
    ("case", "problems", "losses"),
    [
        ({}, "", (2, 1)),
        ({"losses": (2, 0)}, "misplaced", (2, 0)),
        ({"losses": (1, 0), "dead": [0]}, "under-replicated", (1, 0)),
        ({"losses": (1, 0), "dead": [0], "members": ()}, "under-replicated", (1, 0)),
        ({"losses": (-1, -1), "dead": [0, 1, 2]}, "missing", (-1, -1)),
        ({"goal": 3}, "", (2, 1)),
        ({"goal": 4}, "under-replicated", (2, 1)),
        ({"corrupt": [0]}, "corrupt under-replicated", (1, 0)),
        ({"corrupt": [1]}, "under-replicated", (1, 0)),
        ({"corrupt": [5]}, "corrupt under-replicated", (1, 0)),
        ({"absent": [0, 5]}, "under-replicated", (0, 0)),
        ({"absent": [1, 2, 3]}, "under-replicated", (0, 0)),
        ({"absent": [0, 1, 2]}, "missing", (-1, -1)),
        ({"absent": [0, 1], "corrupt": [2]}, "damaged", (-1, -1)),
        ({"absent": [0, 1], "members": MEMBERS[:3]}, "under-replicated", (0, 0)),
    ],
)
def test_a_member_is_judged_by_its_group(case, problems, losses):
    verdict = verdict_of(**case)
    assert [problem.value for problem in verdict.problems] == problems.split()
    assert (verdict.group.server_losses, verdict.group.rack_losses) == losses
    assert ("coded 4+2" in verdict.words()) == bool(problems)


@pytest.mark.parametrize(
    ("case", "server_count", "text"),
    [
        ({}, 6, "parity on c4 and c5. Next: no repair is needed"),
        ({"goal": 3}, 6, "returns to 3 replicas"),
        ({"losses": (2, 0)}, 6, "one rack has too many members"),
        ({"losses": (1, 0), "dead": [0]}, 6, "from the other members. Next: no server is free for a member"),
        ({"losses": (1, 0), "dead": [5]}, 7, "rebuilt on c6, after 1m00s"),
        ({"losses": (0, 0), "dead": [4, 5]}, 7, "rebuilt on c6 immediately"),
        ({"losses": (0, 0), "dead": [1, 2, 3]}, 6, "still readable from its own replica"),
        ({"losses": (-1, -1), "dead": [0, 1, 2]}, 6, "start c0, c1 and c2"),
        ({"losses": (-1, -1), "dead": [0, 1, 2]}, 6, "4 of the 6 members, but only 3 are available"),
    ],
)
def test_explain_names_the_next_step(client, case, server_count, text):
    facts = Facts(status_of(client, server_count, case.get("dead", ())), client.inspection.report())
    assert text in " ".join(explain_chunk(verdict_of(**case), 3, facts))


@pytest.mark.parametrize("command", ["status", "df -h", "admin report"])
def test_space_is_reported_only_with_erasure_coding(client, run, command):
    assert not {"erasure", "parity"} & set(run(*command.split()).output.lower().split())
    client.status_reply = replace(client.cluster_status(), erasure=HEALTHY)
    text, document = run(*command.split()).output, json.loads(run(*command.split(), "--json").stdout)
    assert "17.0 MiB" in text
    assert "held back" in text
    assert document.get("erasure", document).items() >= {"saved_size": 17 * MIB, "held_size": MIB}.items()


@pytest.mark.parametrize(
    ("erasure", "codes", "exit_code", "text"),
    [
        (HEALTHY, [], 0, "survives the loss of 2 servers or 1 rack"),
        (DEGRADED, ["groups_degraded"], 1, "survives the loss of 1 server, but not of a rack"),
        (replace(HEALTHY, misplaced_count=1), ["groups_misplaced"], 1, "1 of 3 erasure groups would not survive"),
        (replace(HEALTHY, homeless_count=1), ["groups_replicated"], 0, "such a member is replicated instead"),
        (m.ErasureStatus(1, is_assessed=False), ["groups_unassessed"], 1, "has not assessed the erasure groups"),
        (m.ErasureStatus(1, problem="no backups"), ["erasure_blocked"], 0, "conversion is blocked: no backups"),
    ],
)
def test_status_reports_the_condition_of_the_groups(client, run, erasure, codes, exit_code, text):
    client.status_reply = replace(client.cluster_status(), erasure=erasure)
    result, findings = run("status"), json.loads(run("status", "--json").stdout)["findings"]
    assert ([it["code"] for it in findings if it["topic"] == "erasure"], result.exit_code) == (codes, exit_code)
    assert text in result.output
    assert ("no data is coded" in result.output) == (erasure.is_assessed and not erasure.coded_size)


@pytest.mark.parametrize("erasure", [m.ErasureStatus(), DEGRADED])
def test_advice_for_a_dead_server_covers_erasure_groups(client, run, erasure):
    client.status_reply = replace(status_of(client, dead=[0]), erasure=erasure)
    text = run("status", "--json").stdout
    assert ("rebuilt automatically on free space" in text) == bool(erasure.groups)
    assert ("its chunks are re-replicated automatically" in text) != bool(erasure.groups)


def test_ls_names_the_directory_without_a_policy(client, run):
    client.erasure = SimpleNamespace(list=lambda _path: [])
    assert run("erasure", "ls").output == "there are no erasure policies\n"
    assert run("erasure", "ls", "/no").output == "there are no erasure policies for /no or its subdirectories\n"


@pytest.mark.parametrize(
    ("healing", "is_settled"),
    [
        ({"waiting": (0, 0, 3), "blocked_count": 3}, True),
        ({"waiting": (0, 0, 3), "blocked_count": 2}, False),
        ({"deferred_count": 3}, False),
    ],
)
def test_degraded_groups_are_settled_only_without_a_free_server(client, healing, is_settled):
    status = replace(
        status_of(client, dead=[0]), erasure=DEGRADED, healing=p.HealingStatus(is_surveyed=True, **healing)
    )
    status = replace(status, space=replace(status.space, under_replicated_live=12))
    assert (pending_healing(status, {"c0"}) is None) == is_settled


def give_policies(client, *policies):
    table = {policy.path: policy for policy in policies}
    client.erasure = SimpleNamespace(set=lambda *_, **__: None, unset=table.pop, list=lambda _: [*table.values()])


def test_set_warns_if_nothing_would_be_converted(client, run):
    give_policies(client, m.ErasurePolicy("/a b", "3+1", 86400.0, problem="no backups"))
    result = run("erasure", "set", "/a b", "3+1")
    assert "1.33 bytes per byte" in result.stdout
    assert "`dfs setrep -R 2 '/a b'`" in result.stderr
    assert "no backups" in result.stderr
    assert {run("erasure", "set", "/a", code).exit_code for code in ("4", "9+2", "4+0")} == {2}


def test_ls_shows_the_coded_share(client, run):
    surveyed = m.ErasurePolicy("/a", "4+2", 5400.0, m.ErasureUsage(999, small_size=1))
    give_policies(client, surveyed, m.ErasurePolicy("/b", "2+1", 0.0, is_missing=True))
    lines = [" ".join(line.split()) for line in run("erasure").stdout.splitlines()]
    assert lines[1:3] == ["4+2 90m 99% 999 0 0 1 0 /a", "2+1 0s - - - - - - /b"]
    assert lines[3].startswith("/b: no such directory")
    assert [it["coded_share"] for it in json.loads(run("erasure", "ls", "--json").stdout)] == [0.999, None]


def test_unset_estimates_the_space_for_replicas(client, run):
    give_policies(client, *(m.ErasurePolicy(path, "4+2", 0.0, m.ErasureUsage(1 << 40)) for path in ("/a", "/a/b")))
    assert "inherits 4+2 from /a" in run("erasure", "unset", "/a/b").stdout
    client.status_reply = replace(client.cluster_status(), replication=2)  # files can have more than the default
    result = run("erasure", "unset", "/a")
    assert "up to 1.5 TiB more" in result.stdout
    assert "`dfs erasure set /a 4+2 --after 0s`" in result.stderr


def test_invalid_delays_are_refused():
    erasure = Erasure(SimpleNamespace(), SimpleNamespace(), 1.0)
    for after_s in (-1, float("nan"), float("inf")):
        with pytest.raises(InvalidArgument):
            erasure.set("/a", "4+2", after_s=after_s)


def test_setrep_waits_for_the_losses_and_not_for_the_replicas_of_a_member(client, run, monkeypatch):
    chunks = [verdict_of(losses).chunk for losses in ((1, 0), (2, 1))]
    pages = [m.SurveyFilesReply((), (chunk,), tuple(SERVERS), 0, "", 0, False) for chunk in chunks]
    monkeypatch.setattr(type(client.inspection), "survey", lambda *_: [pages.pop(0)])
    monkeypatch.setattr("dfs.cli.files.attributes.WAIT_PAUSE_S", 0)
    client.touch("/f")
    assert (run("setrep", "--wait", "3", "/f").exit_code, pages) == (0, [])


def test_rm_says_that_coded_space_is_freed_later(client, run):
    client.status_reply = replace(client.cluster_status(), erasure=HEALTHY)
    run("put", "-", "/f", stdin=b"x")
    assert "erasure-coded data is freed later" in run("rm", "--skip-trash", "/f").output

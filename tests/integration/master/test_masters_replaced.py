"""Replacing masters, transferring leadership, and export and import on a real cluster lose no metadata.

The tests share one cluster. Each starts with all nodes running.
"""

import io
import json
import shutil
from collections.abc import Iterator

import pytest

from dfs.client.api.admin import MasterAnswer
from dfs.errors import NoQuorum
from dfs.net.parts import MasterStatus
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.timeouts import SHORT_ELECTIONS

pytestmark = [pytest.mark.full, pytest.mark.timeout(240)]
CONTENT = bytes(range(256)) * 1000
WAIT_S = 60.0


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    directory = tmp_path_factory.mktemp("masters")
    with ClusterUnderTest(directory, chunk_servers=1, settings={"replication": "1", **SHORT_ELECTIONS}) as running:
        fill(running)
        yield running


@pytest.fixture
def cluster(shared: ClusterUnderTest) -> ClusterUnderTest:
    shared.up()
    return shared


@pytest.fixture
def paths(cluster: ClusterUnderTest) -> list[str]:
    """All paths, in walk order."""
    with cluster.client() as client:
        return [path for path, _ in client.walk("/")]


def statuses(cluster: ClusterUnderTest) -> dict[str, MasterStatus]:
    with cluster.client(timeout_s=3) as client:
        return {answer.name: answer.status for answer in client.admin.masters() if answer.status is not None}


def status_of(cluster: ClusterUnderTest, name: str) -> MasterStatus:
    """Return a master's status, waiting for it to start if necessary."""
    found: dict[str, MasterStatus] = {}

    def answers() -> bool:
        found.update(statuses(cluster))
        return name in found

    wait_until(answers, WAIT_S, f"{name} answers")
    return found[name]


def fill(cluster: ClusterUnderTest) -> None:
    with cluster.client() as client:
        for number in range(20):
            client.make_directory(f"/d{number}/e", parents=True)
        client.put(io.BytesIO(CONTENT), "/d1/file")
        client.put(io.BytesIO(b"gone"), "/d2/gone")
        client.delete("/d2/gone")


def check_intact(cluster: ClusterUnderTest, paths: list[str]) -> None:
    with cluster.client() as client:
        assert [path for path, _ in client.walk("/")] == paths
        assert b"".join(client.read("/d1/file")) == CONTENT
        assert [entry.path for entry in client.list_trash()] == ["/d2/gone"]


def replace(cluster: ClusterUnderTest, name: str) -> None:
    """Kill a master, wipe its data directory, restart it and wait until it has caught up as a follower."""
    cluster.kill(name)
    shutil.rmtree(cluster.config.master(name).data_dir)
    cluster.start(name)

    def is_back() -> bool:
        found = statuses(cluster)
        lead = max((status.commit for status in found.values() if status.role == "leader"), default=None)
        return name in found and found[name].role == "follower" and lead is not None and found[name].applied >= lead

    wait_until(is_back, WAIT_S, f"{name} is back")


@pytest.mark.guarantee("Replacing a master loses nothing")
def test_wiped_master_rejoins_and_counts_toward_the_quorum(cluster: ClusterUnderTest, paths: list[str]) -> None:
    leader = cluster.leader()
    replaced, *_ = (name for name in ("m2", "m3", "m1") if name != leader)
    replace(cluster, replaced)
    cluster.kill(leader)
    check_intact(cluster, paths)
    with cluster.client() as client:
        client.make_directory("/zz")
    cluster.start(leader)
    cluster.wait_healthy(WAIT_S)
    cluster.kill(cluster.leader())
    check_intact(cluster, [*paths, "/zz"])


def test_a_leader_killed_and_wiped_is_replaced_too(cluster: ClusterUnderTest, paths: list[str]) -> None:
    replace(cluster, cluster.leader())
    check_intact(cluster, paths)


def test_wiped_and_lagging_masters_cannot_form_a_quorum(cluster: ClusterUnderTest) -> None:
    """Without the guard, the two would elect a leader that lacks the last directory."""
    with cluster.client() as client:
        before = [entry.path for entry in client.list("/")]
    leader = cluster.leader()
    lagging, wiped = (name for name in ("m1", "m2", "m3") if name != leader)
    cluster.kill(lagging)
    with cluster.client() as client:
        client.make_directory("/acknowledged")
    cluster.kill(leader)
    cluster.kill(wiped)
    shutil.rmtree(cluster.config.master(wiped).data_dir)
    cluster.start(lagging)
    cluster.start(wiped)
    for name in (lagging, wiped):
        status_of(cluster, name)
    with cluster.client(timeout_s=5) as client, pytest.raises(NoQuorum):
        client.list_trash().__next__()
    assert status_of(cluster, wiped).role == "joining"
    cluster.start(leader)
    with cluster.client(timeout_s=WAIT_S) as client:
        assert [entry.path for entry in client.list("/")] == sorted([*before, "acknowledged"])
    wait_until(lambda: status_of(cluster, wiped).role != "joining", WAIT_S, "the wiped master is a member")


@pytest.mark.no_pauses(reason="it asserts which master leads, and this module's elections are short")
def test_admin_commands_list_masters_and_transfer_leadership(cluster: ClusterUnderTest, paths: list[str]) -> None:
    shown = json.loads(cluster.run_cli("admin", "masters", "--json").stdout)
    assert [master["name"] for master in shown] == ["m1", "m2", "m3"]
    assert {master["raft_address"] for master in shown} == {master.raft_address for master in cluster.config.masters}
    old = next(master["name"] for master in shown if master["role"] == "leader")
    target = next(master["name"] for master in shown if master["role"] == "follower")
    done = cluster.run_cli("admin", "transfer-leader", target)
    assert done.stdout.decode().startswith(f"leadership transferred from {old} to {target} in "), done.stderr
    assert cluster.leader() == target
    assert cluster.run_cli("admin", "transfer-leader", target).stdout.decode() == f"{target} is already the leader\n"
    back = cluster.run_cli("admin", "transfer-leader", "--json")
    assert back.returncode == 0, back.stderr
    assert json.loads(back.stdout)["old_leader"] == target
    check_intact(cluster, paths)
    unknown = cluster.run_cli("admin", "transfer-leader", "m9")
    assert unknown.returncode == 1
    assert b"master 'm9' is unknown or unreachable; reachable masters: m1, m2, m3" in unknown.stderr
    cluster.kill(old)
    table = cluster.run_cli("admin", "masters")
    assert table.returncode == 1
    assert f"{old}    silent" in table.stdout.decode()


def test_admin_checkpoint_writes_checkpoints(cluster: ClusterUnderTest) -> None:
    done = cluster.run_cli("admin", "checkpoint", "--all", "--json")
    written = json.loads(done.stdout)
    assert [one["master"] for one in written] == ["m1", "m2", "m3"]
    assert all(one["index"] > 20 and one["size"] > 1000 for one in written)
    for name, status in statuses(cluster).items():
        assert status.checkpoint_index >= next(one["index"] for one in written if one["master"] == name)
    assert cluster.run_cli("admin", "checkpoint", "m2").stdout.decode().startswith("m2: checkpoint ")
    assert cluster.run_cli("admin", "checkpoint", "m9").returncode == 1


@pytest.mark.guarantee("Replacing a master loses nothing")
def test_export_and_import_round_trip(cluster: ClusterUnderTest, paths: list[str]) -> None:
    exported = cluster.folder / "state.jsonl"
    done = cluster.run_cli("admin", "export", str(exported))
    assert done.returncode == 0, done.stderr
    lines = exported.read_bytes().splitlines()
    assert cluster.run_cli("admin", "export", str(exported)).returncode == 1, "export does not overwrite a file"
    in_use = cluster.run_cli("admin", "import", str(exported))
    assert in_use.returncode == 1
    assert b"is not empty" in in_use.stderr
    for name in cluster.names():
        cluster.stop(name)
    for master in cluster.config.masters:
        master.data_dir.rename(master.data_dir.with_suffix(".old"))
    damaged = cluster.folder / "damaged.jsonl"
    damaged.write_bytes(exported.read_bytes().replace(b"/d1/", b"/d9/", 1))
    refused = cluster.run_cli("admin", "import", str(damaged))
    assert refused.returncode == 1
    assert b"nothing was changed" in refused.stderr
    assert not any(master.data_dir.exists() for master in cluster.config.masters)
    assert cluster.run_cli("admin", "import", str(exported)).returncode == 0
    cluster.up()
    check_intact(cluster, paths)
    again = cluster.run_cli("admin", "export").stdout.splitlines()
    assert stable(again) == stable(lines)
    assert clock(again) >= clock(lines), "the clock never goes backward"
    replace(cluster, "m2")  # the log starts after the imported state, so m2 needs the checkpoint
    assert status_of(cluster, "m2").checkpoint_index > 0
    leader = cluster.leader()
    cluster.kill("m1" if leader == "m2" else leader)
    check_intact(cluster, paths)


def stable(lines: list[bytes]) -> list[bytes]:
    """Return the records that change only with the namespace."""
    volatile = {"session", "writer", "clock", "history", "backups", "kept_copies", "lineage", "progress"}
    return [line for line in lines[1:-1] if json.loads(line)["type"] not in volatile]


def clock(lines: list[bytes]) -> int:
    (record,) = [json.loads(line) for line in lines[1:-1] if json.loads(line)["type"] == "clock"]
    found: int = record["next_us"]
    return found


def test_masters_report_their_names_and_addresses(cluster: ClusterUnderTest) -> None:
    with cluster.client() as client:
        answers: list[MasterAnswer] = client.admin.masters()
    assert {answer.name: answer.address for answer in answers} == {m.name: m.address for m in cluster.config.masters}
    assert all(answer.error is None for answer in answers)

"""Output and exit codes of `explain`, `doctor` and `admin report`, for healthy and degraded clusters."""

import codecs
import contextlib
import io
import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from click.testing import Result

from dfs import __version__
from dfs.admin.local.ports import free_ports
from dfs.client.api.inspection import NodeAnswer
from dfs.config import DEFAULT_CONFIG, load_config
from dfs.errors import ConnectionFailed, NoQuorum
from dfs.net.parts import DiskReport, MasterStatus, ScrubStatus, ServerLoad, SpaceStatus
from dfs.net.security.secret_file import make_secret
from dfs.net.sockets import listening_socket
from dfs.rules.feature_level import LEVEL
from dfs.testing.memory_client import MemoryClient, healthy_status

Run = Callable[..., Result]
NO_SPACE = SpaceStatus(0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0)


@pytest.fixture(autouse=True)
def without_keys_and_buckets(client: MemoryClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "keys", SimpleNamespace(list=list), raising=False)
    monkeypatch.setattr("dfs.cli.cluster.doctor.survey_settings", lambda _: [])


def kill(client: MemoryClient, name: str, age_s: float) -> None:
    whole = healthy_status(NO_SPACE)
    client.status_reply = msgspec.structs.replace(
        whole,
        servers=tuple(
            msgspec.structs.replace(
                server, state="dead", heartbeat_age_s=age_s, info=msgspec.structs.replace(server.info, is_alive=False)
            )
            if server.info.name == name
            else server
            for server in whole.servers
        ),
    )


# --- explain ------------------------------------------------------------------------------------------


def test_explain_shows_next_repair_step_for_a_file(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"12345"), "/f")
    assert run("explain", "/f").output.endswith("  Next: no repair is needed.\n")
    kill(client, "c2", 31.0)
    result = run("explain", "/f")
    assert result.exit_code == 0
    assert "c2 (rack r0, 127.0.0.1:7422) is dead: no heartbeat for 31s\n" in result.output
    assert "are copied to c4 after 1m00s, in about 29s." in result.output
    value = json.loads(run("explain", "--json", "/f").output)
    assert (value["state"], value["chunks"][0]["live"], value["chunks"][0]["goal"]) == ("file", 2, 3)
    assert value["text"][-1].startswith("  Next: c2 has been unresponsive")


def test_explain_lists_unhealthy_files_of_a_directory(client: MemoryClient, run: Run) -> None:
    for number in range(12):
        client.put(io.BytesIO(b"12345"), f"/d/f{number:02}", parents=True)
    kill(client, "c1", 5.0)
    result = run("explain", "/d")
    assert "12 chunks are readable but under-replicated.\n" in result.output
    assert "This affects 12 files: /d/f00, /d/f01, " in result.output
    assert " and others.\n" in result.output


def test_explain_covers_deleted_and_unknown_paths(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"12345"), "/d/f", parents=True)
    client.delete("/d", recursive=True)
    deleted = run("explain", "/d/f")
    assert deleted.exit_code == 0
    assert "Its ancestor directory /d was deleted" in deleted.output
    assert "`dfs undelete /d --id 1` restores the directory that contained it." in deleted.output
    never = run("explain", "/nope")
    assert never.exit_code == 3
    assert "does not exist and is not in the trash" in never.output
    client.put(io.BytesIO(b"again"), "/d/f", parents=True)
    client.delete("/d/f")
    client.put(io.BytesIO(b"once more"), "/d/f")
    assert "A file of 5 B was deleted from this path" in run("explain", "/d/f").output
    client.down = NoQuorum("no master leads")
    assert run("explain", "/d/f").exit_code == 4


# --- admin report -------------------------------------------------------------------------------------


def test_report_shows_cluster_and_each_server(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"12345"), "/f")
    first = healthy_status(NO_SPACE).servers[0].info.server_id
    scrub = ScrubStatus(7, 7 << 20, 1, 0.25, 1_700_000_000_000)
    client.inspection.reply = msgspec.structs.replace(
        client.inspection.reply, loads=(ServerLoad(first, 2, 15, 3, 4, scrub),)
    )
    result = run("admin", "report")
    assert result.exit_code == 0
    assert "Capacity:                 40.0 GiB on live servers\n" in result.output
    assert "Live:                     5 B in 1 file, 0 directories\n" in result.output
    assert "Masters:                  m1 leader, m2 follower, m3 follower\n" in result.output
    assert "\nc1 (127.0.0.1:7421, rack r1)\n  State:                  alive, heartbeat 0.4s ago\n" in result.output
    assert "  Disk wait:              15 ms for a small synced write\n" in result.output
    assert "25 % of this lap, last lap ended 2023-11-14" in result.output
    assert "7 replicas (7.0 MiB) verified since the start, 1 corrupt\n" in result.output
    value = json.loads(run("admin", "report", "--json").output)
    assert value["rules"]["repair_after_s"] == 60.0
    assert value["chunk_servers"][0]["work"]["scrub"]["corrupt_count"] == 1
    assert value["chunk_servers"][1]["work"] is None


def test_report_filters_dead_or_live_servers(client: MemoryClient, run: Run) -> None:
    kill(client, "c2", 31.0)
    assert "4 alive" not in run("admin", "report").output
    dead = run("admin", "report", "-dead").output
    assert "\nc2 (" in dead
    assert "\nc1 (" not in dead
    live = run("admin", "report", "--live").output
    assert "\nc1 (" in live
    assert "\nc2 (" not in live
    assert run("admin", "report", "--live", "--dead").exit_code == 2


# --- doctor -------------------------------------------------------------------------------------------


@pytest.fixture
def cluster_ini(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a cluster.ini next to the default secret, with local nodes that were never started."""
    path = tmp_path / "cluster.ini"
    path.write_bytes(DEFAULT_CONFIG.read_bytes())
    config = load_config(path)
    config.secret_file.parent.mkdir()
    make_secret(config.secret_file)
    return path


def test_doctor_explains_why_the_cluster_did_not_start(run: Run, isolated_home: Path) -> None:
    (port,) = free_ports(1)
    path = isolated_home / ".local/share/dfs/cluster.ini"
    path.parent.mkdir(parents=True)
    path.write_text(DEFAULT_CONFIG.read_text().replace("127.0.0.1:7401", f"127.0.0.1:{port}"))
    with contextlib.closing(listening_socket(f"127.0.0.1:{port}", is_bulk=False)):
        result = run("doctor", "-q", connected=False)
    assert result.exit_code == 1
    assert result.output.startswith(f"FAIL  config    {path}: no cluster is known: `dfs up` has not started this one")
    assert f"m1 of {path} cannot listen at 127.0.0.1:{port}: address already in use" in result.output
    assert "fix the problem above, then run `dfs up`" in result.output


def test_doctor_without_configuration_suggests_dfs_up(run: Run) -> None:
    result = run("doctor", connected=False)
    assert result.exit_code == 1
    assert result.output.startswith("FAIL  config    cluster.ini: no cluster is known")
    assert result.output.endswith("do:  `dfs up`\n0 OK, 0 WARN, 1 FAIL\n")


def test_doctor_names_the_invalid_config_key(cluster_ini: Path, run: Run) -> None:
    cluster_ini.write_text(cluster_ini.read_text().replace("dead_after = 10 s", "dead_after = 10"))
    result = run("doctor", connected=False)
    assert result.exit_code == 1
    assert "[cluster] dead_after" in result.output


def test_doctor_is_useful_when_nothing_runs(cluster_ini: Path, client: MemoryClient, run: Run) -> None:
    offline = run("doctor", "--offline", "--json", connected=False)
    findings = json.loads(offline.output)["findings"]
    assert {finding["topic"] for finding in findings} == {"config", "secret", "layout", "disk", "limits", "memory"}
    assert "m1: " in next(finding["where"] for finding in findings if finding["topic"] == "disk")
    down = ConnectionFailed("nobody listens there")
    client.masters = [(f"127.0.0.1:740{number}", down) for number in (1, 2, 3)]
    result = run("doctor", "-q")
    assert result.exit_code == 1
    assert "FAIL  ports     c1, c2, c3, c4, m1, m2, m3: no node responds\n      why: " in result.output
    assert "FAIL  quorum    masters: 0 of 3 masters are voting, 2 are needed; no leader\n" in result.output
    assert "OK  " not in result.output


def test_doctor_checks_a_partially_down_cluster(cluster_ini: Path, client: MemoryClient, run: Run) -> None:
    config = load_config(cluster_ini)
    client.masters = [*client.masters[:2], ("127.0.0.1:7403", ConnectionFailed("nobody listens there"))]
    kill(client, "c4", 31.0)
    up = {master.address: master.name for master in config.masters[:2]}
    up |= {server.address: server.name for server in config.chunk_servers[:3]}
    client.inspection.answers = {
        address: NodeAnswer(address, name, "x", __version__, 0.0, 0.001) for address, name in up.items()
    }
    result = run("doctor")
    assert "OK    ports     c1, c2, c3, m1, m2: reachable and authenticated\n" in result.output
    assert "FAIL  ports     m3 (127.0.0.1:7403): nobody listens there\n" in result.output
    assert "WARN  quorum    masters: 2 of 3 masters are voting, 2 are needed; m1 is the leader\n" in result.output
    assert "FAIL  servers   c4 (127.0.0.1:7424): dead: no heartbeat for 31 s\n" in result.output
    assert "FAIL  ports     c4 (127.0.0.1:7424)" in result.output
    reply = client.cluster_status()
    servers = tuple(msgspec.structs.replace(server, mode="maintenance") for server in reply.servers)
    client.status_reply = msgspec.structs.replace(reply, servers=servers)
    assert "FAIL  ports     c4" not in run("doctor").output, "a server in maintenance is not reported as down"


def test_doctor_fails_for_a_full_local_disk_that_the_leader_reports_too(
    cluster_ini: Path, client: MemoryClient, run: Run
) -> None:
    cluster_ini.write_text(cluster_ini.read_text().replace("disk_reserve = 1 GiB", "disk_reserve = 1000 TiB"))
    config, status = load_config(cluster_ini), client.cluster_status()
    path = config.chunk_servers[0].data_dirs[0]
    for directory in (path, config.masters[0].data_dir):
        directory.mkdir(parents=True)
    full = msgspec.structs.replace(status.servers[0], disks=(DiskReport(str(path), 1 << 30, 0, 0, "full"),))
    client.status_reply = msgspec.structs.replace(status, servers=(full, *status.servers[1:]))
    client.masters[0] = msgspec.structs.replace(client.masters[0], disk_capacity=1 << 40, disk_free=1 << 39)
    findings = json.loads(run("doctor", "--json").output)["findings"]
    on_disk = [finding for finding in findings if finding["where"] == f"c1: {path}"]
    assert {"directory_full", "disk_full"} <= {finding["code"] for finding in on_disk}
    assert [it["what"] for it in findings if it["where"] == "m1: data_dir"] == ["512.0 GiB of 1.0 TiB free"]


def test_doctor_stops_at_an_unusable_secret(cluster_ini: Path, client: MemoryClient, run: Run) -> None:
    load_config(cluster_ini).secret_file.chmod(0o644)
    result = run("doctor")
    assert result.exit_code == 1
    assert "FAIL  secret" in result.output
    assert "quorum" not in result.output
    assert client.calls == []


def test_doctor_reports_a_byte_order_mark_in_the_secret(cluster_ini: Path, run: Run) -> None:
    secret = load_config(cluster_ini).secret_file
    secret.write_bytes(codecs.BOM_UTF8 + secret.read_bytes())
    assert "WARN  secret    " in run("doctor").output
    assert "byte-order mark" in run("doctor").output


def test_doctor_reports_an_outdated_configuration(cluster_ini: Path, client: MemoryClient, run: Run) -> None:
    """The leader has a new address, which the listed masters know but cluster.ini does not."""
    client.masters = [
        MasterStatus("m1", "follower", 7, 42, 42, "m4", "0.1.0", 61.0, level=LEVEL),
        MasterStatus("m2", "follower", 7, 42, 42, "m4", "0.1.0", 61.0, level=LEVEL),
        ("127.0.0.1:7403", ConnectionFailed("cannot connect")),
    ]
    told = run("doctor").output
    assert f"{cluster_ini}: out of date: the address of the leader, m4, is not listed" in told
    assert "none leads" not in told
    client.down = NoQuorum("no master leads")
    assert "out of date" not in run("doctor").output


def test_space_of_unfinished_puts_is_shown(cluster_ini: Path, client: MemoryClient, run: Run) -> None:
    """Unfinished uploads can fill a cluster that has no files."""
    space = msgspec.structs.replace(NO_SPACE, unclaimed_count=3, unclaimed_stored_size=5 << 30)
    client.status_reply = healthy_status(space)
    assert "5.0 GiB, of unfinished puts" in run("status").output
    assert "5.0 GiB in unfinished uploads" in run("doctor").output
    assert "Unfinished puts:          5.0 GiB of 3 chunks" in run("admin", "report").output
    assert "unfinished  5.0G  3 chunks of active uploads" in run("df", "-h").output
    assert json.loads(run("df", "--json").output)["unclaimed_stored_size"] == 5 << 30
    client.status_reply = None
    assert "unfinished" not in run("status").output

"""The health checks report each problem with its impact and fix, and report nothing for a healthy setup."""

import os
import re
import socket
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import pytest

from dfs import __version__
from dfs.admin.local.machine import inspect_machine, is_writable_by_others, measure_sync
from dfs.client.api.inspection import NodeAnswer
from dfs.config import DEFAULT_CONFIG, ClusterConfig, parse_config
from dfs.errors import AuthenticationFailed, ConfigError, ConnectionFailed, DeadlineExceeded, DfsError
from dfs.health.checks import clocks, state
from dfs.health.checks import nodes as node_checks
from dfs.health.checks.chunks import check_chunks, full_text
from dfs.health.checks.machine import DirectoryFacts, MachineFacts, diagnose_config, diagnose_machine, diagnose_secret
from dfs.health.checks.masters import check_masters
from dfs.health.checks.servers import check_reach, check_servers
from dfs.health.codes import Code, Level
from dfs.health.diagnosis import diagnose
from dfs.health.findings import Finding
from dfs.health.observation import Observation, UnresponsiveMaster
from dfs.net.messages import GetClusterStatusReply, GetReportReply
from dfs.net.parts import (
    DiskReport,
    HealingRules,
    HealingStatus,
    MasterStatus,
    ScrubStatus,
    ServerInfo,
    ServerLoad,
    ServerStatus,
    SpaceStatus,
)
from dfs.net.sockets import NoRoute, connect_error, is_own_address
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ServerId

GIB = 1 << 30
RULES = HealingRules(1.0, 10.0, 60.0, 600.0, 86_400.0)


def config_of(hosts: str = "ABC", racks: str = "1123", *, masters: str = "MNO", **settings: str) -> ClusterConfig:
    """Return a configuration with a chunk server per letter of `hosts`. A letter is a machine; "." is loopback."""
    ports = iter(range(7400, 7500))

    def address(letter: str) -> str:
        return f"127.0.0.1:{next(ports)}" if letter == "." else f"10.0.0.{ord(letter)}:{next(ports)}"

    settings = {"encrypt": "yes", **settings}
    lines = ["[cluster]", "name = t", "secret_file = s", "run_dir = r", *(f"{k} = {v}" for k, v in settings.items())]
    for number, letter in enumerate(masters, 1):
        lines += [f"[master:m{number}]", f"address = {address(letter)}", f"raft_address = {address(letter)}"]
        lines += [f"data_dir = /m{number}"]
    for number, (letter, rack) in enumerate(zip(hosts, racks, strict=False), 1):
        lines += [f"[chunk:c{number}]", f"address = {address(letter)}", f"data_dirs = /c{number}", f"rack = r{rack}"]
    return parse_config("\n".join(lines), Path("/x/cluster.ini"))


def problems(findings: Iterable[Finding]) -> list[str]:
    """Summarize the findings that are not OK, and assert that each has an impact and a fix."""
    bad = [finding for finding in findings if finding.level is not Level.OK]
    assert all(finding.why and finding.todo for finding in bad)
    return [f"{finding.level.value} {finding.topic}: {finding.what}" for finding in bad]


# --- configuration ------------------------------------------------------------------------------------


def test_plaintext_is_a_warning_only_off_loopback() -> None:
    assert problems(diagnose_config(config_of("....", "1122", masters="...", encrypt="no"))) == []
    found = problems(diagnose_config(config_of("ABCD", "1122", encrypt="no")))
    assert found == ["WARN tls: traffic between machines is not encrypted"]


def test_good_layout_has_no_warnings() -> None:
    assert problems(diagnose_config(config_of("ABCD", "1122"))) == []


def test_registered_racks_override_those_of_cluster_ini() -> None:
    def registered(racks: str) -> list[ServerInfo]:
        return [ServerInfo(bytes(16), f"c{number}", "", rack, True) for number, rack in enumerate(racks, 1)]

    assert problems(diagnose_config(config_of("ABCD", "1111"), registered("wxyz"))) == []
    found = problems(diagnose_config(config_of("ABCD", "1234"), registered("xxxx")))
    assert found == ["WARN layout: all 4 chunk servers are in one rack (x)"]


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        (config_of("ABCD", "1111"), ["WARN layout: all 4 chunk servers are in one rack (r1)"]),
        (config_of("ABC", "123"), ["WARN layout: replication 3 with 3 chunk servers"]),
        (
            config_of("AB", "12"),
            ["WARN config: replication = 3, but only 2 chunk servers: every file stays under-replicated"],
        ),
        (
            config_of("AAAB", "1122"),
            ["WARN layout: 4 chunk servers are on 2 machines, replication is 3"],
        ),
        (
            config_of("ABCD", "1122", masters="MMO"),
            [f"WARN layout: a majority of the masters is on one machine (10.0.0.{ord('M')})"],
        ),
        (
            config_of("ABCD", "1122", masters="MN"),
            ["WARN config: 2 masters survive no more failures than 1; use an odd number"],
        ),
        (config_of("ABCD", "1122", fsync="no"), ["WARN fsync: fsync = no"]),
        (config_of("....", "1122", masters="..."), []),
    ],
)
def test_risky_configuration_is_reported(config: ClusterConfig, expected: list[str]) -> None:
    assert problems(diagnose_config(config)) == expected


def test_secret_file_and_its_directory_are_checked() -> None:
    assert problems(diagnose_secret("/s", None)) == []
    assert problems(diagnose_secret("/s", ConfigError("/s has mode 0644"))) == ["FAIL secret: /s has mode 0644"]
    assert problems(diagnose_secret("/s", None, is_directory_writable=True)) == [
        "WARN secret: its directory is writable by other users"
    ]
    (found,) = diagnose_secret("/my secrets/s", None, is_directory_writable=True)
    assert found.todo == "run `chmod go-w '/my secrets'`"
    assert problems(diagnose_secret("/s", None, is_edited=True)) == ["WARN secret: begins with a byte-order mark"]


# --- this machine -------------------------------------------------------------------------------------

HEALTHY = DirectoryFacts(
    "/d", "c1", False, True, True, 1, 1000 * GIB, 500 * GIB, 1 << 30, "ext4", frozenset({"rw"}), False, 2e-4
)


@pytest.mark.parametrize(
    ("directory", "expected"),
    [
        (HEALTHY, []),
        (replace(HEALTHY, exists=False, sync_s=None), []),
        (replace(HEALTHY, is_writable=False), ["FAIL disk: not writable by the current user"]),
        (replace(HEALTHY, error="Input/output error"), ["FAIL disk: Input/output error"]),
        (replace(HEALTHY, error="Permission denied", is_foreign=True), []),
        (
            replace(HEALTHY, free=GIB),
            ["FAIL disk: full: 1.0 GiB of 1000.0 GiB free (ext4), 1.0 GiB of it reserved (disk_reserve)"],
        ),
        (replace(HEALTHY, free=40 * GIB), ["WARN disk: nearly full: 40.0 GiB of 1000.0 GiB free (ext4)"]),
        (replace(HEALTHY, is_master=True, free=GIB // 2), ["WARN disk: 512.0 MiB of 1000.0 GiB free"]),
        (replace(HEALTHY, is_master=True, free=GIB // 16), ["FAIL disk: 64.0 MiB of 1000.0 GiB free"]),
        (replace(HEALTHY, files_left=500), ["WARN disk: 500 free inodes on the file system"]),
        (replace(HEALTHY, file_system="tmpfs"), ["FAIL fsync: in-memory file system (tmpfs)"]),
        (replace(HEALTHY, file_system="nfs4"), ["WARN fsync: network file system (nfs4)"]),
        (replace(HEALTHY, mount_options=frozenset({"rw", "barrier=0"})), ["FAIL fsync: mounted with barrier=0"]),
        (replace(HEALTHY, sync_s=2e-6), ["WARN fsync: a write with fsync takes 2 µs: too fast for any medium"]),
        (
            replace(HEALTHY, sync_s=3e-4, is_spinning=True),
            [
                "WARN fsync: a write with fsync takes 300 µs: too fast for a hard disk (4 to 11 ms per rotation)",
            ],
        ),
        (replace(HEALTHY, sync_s=8e-3, is_spinning=True), []),
        (replace(HEALTHY, sync_s=0.2), ["WARN fsync: a write with fsync takes 200.0 ms: slow"]),
        (replace(HEALTHY, sync_s=None), []),
    ],
)
def test_data_directory_findings(directory: DirectoryFacts, expected: list[str]) -> None:
    assert problems(diagnose_machine(MachineFacts((directory,)), config_of("ABCD", "1122"))) == expected


def test_missing_directory_with_a_suspicious_path_fails() -> None:
    config = replace(config_of("ABCD", "1122"), misread_folders=((Path("/d"), "a list"),))
    missing = MachineFacts((replace(HEALTHY, exists=False, sync_s=None),))
    assert problems(diagnose_machine(missing, config)) == ["FAIL disk: does not exist"]


def test_shared_disk_is_reported_and_checked_once() -> None:
    directories = (HEALTHY, replace(HEALTHY, path="/e", sync_s=1e-6), replace(HEALTHY, node="c2", path="/f"))
    expected = ["WARN disk: /d, /e are on one disk", "WARN disk: these chunk servers store data on one disk"]
    assert problems(diagnose_machine(MachineFacts(directories), config_of())) == expected
    assert problems(diagnose_machine(MachineFacts(directories), config_of("...", masters="..."))) == expected[:1]


def test_limit_and_memory_findings() -> None:
    config = config_of()
    facts = MachineFacts((), {"m1": 1024, "c1": 65536}, 4 * GIB, 60, 2, has_master=True)
    assert problems(diagnose_machine(facts, config)) == [
        "WARN limits: at most 1024 open files",
        "WARN memory: 2: memory overcommit is disabled",
        "WARN memory: 60, with 4096 MiB of swap",
    ]
    named = MachineFacts(loopback_names={"node1": "127.0.1.1"})
    assert problems(diagnose_machine(named, config)) == [
        "WARN ports: the host name resolves to 127.0.1.1 on this machine"
    ]
    assert problems(diagnose_machine(replace(facts, has_master=False, descriptors={}), config)) == []
    assert problems(diagnose_machine(replace(facts, swappiness=1, overcommit=0, descriptors={}), config)) == []


def test_machine_inspection_leaves_no_files(tmp_path: Path) -> None:
    config = config_of("....", "1122", masters=".")
    directory = tmp_path / "m1"
    directory.mkdir()
    config = replace(config, run_dir=tmp_path / "run", masters=(replace(config.masters[0], data_dir=directory),))
    facts = inspect_machine(config)
    assert [(fact.node, fact.exists) for fact in facts.directories] == [
        ("m1", True),
        *[(f"c{number}", False) for number in range(1, 5)],
    ]
    assert facts.directories[0].capacity > facts.directories[0].free > 0
    assert facts.has_master
    assert facts.descriptors["this shell"] > 0
    assert list(directory.iterdir()) == []
    measured = measure_sync(directory)
    assert measured is None or measured > 0
    assert measure_sync(tmp_path / "nowhere") is None


def test_a_hanging_disk_does_not_hang_its_measurement(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "probe.py").write_text("import signal; signal.pause()")
    monkeypatch.setattr("dfs.admin.local.sync_probe.__file__", str(tmp_path / "probe.py"))
    monkeypatch.setattr("dfs.admin.local.machine.SYNC_WAIT_S", 0.05)
    assert measure_sync(tmp_path) == float("inf")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can create a directory for another user")
def test_other_users_directory_is_foreign_except_to_root() -> None:
    config = config_of("....", "1122", masters=".")
    with TemporaryDirectory() as above:  # unlike tmp_path, reachable by other users
        directory = Path(above, "m1")
        directory.mkdir()
        os.chown(above, 1000, -1)
        config = replace(config, run_dir=directory, masters=(replace(config.masters[0], data_dir=directory),))
        assert not inspect_machine(config).directories[0].is_foreign
        os.seteuid(1001)
        try:
            assert inspect_machine(config).directories[0].is_foreign
        finally:
            os.seteuid(0)


def test_only_addresses_of_this_machine_are_local() -> None:
    assert is_own_address("127.0.0.1:7401")
    assert not is_own_address("192.0.2.1:7401")  # reserved for documentation
    assert not is_own_address("no.such.host.invalid:1")


def test_hanging_disk_is_not_blamed_on_its_owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = parse_config(DEFAULT_CONFIG.read_text("utf-8"), tmp_path / "cluster.ini")
    config.masters[0].data_dir.mkdir(parents=True)
    monkeypatch.setattr("dfs.admin.local.machine.measure_sync", lambda _: float("inf"))
    todo = next(diagnose_machine(inspect_machine(config), config)).todo
    assert "frozen" in todo
    assert "chown" not in todo


def test_world_writable_directory_is_detected(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    assert not is_writable_by_others(tmp_path)
    tmp_path.chmod(0o777)
    assert is_writable_by_others(tmp_path)
    tmp_path.chmod(0o1777)
    assert not is_writable_by_others(tmp_path), "with the sticky bit, only a file's owner can replace it"


# --- nodes --------------------------------------------------------------------------------------------


def diagnose_nodes(answers: dict[str, NodeAnswer], log_reasons: dict[str, str] | None = None) -> list[Finding]:
    seen = Observation(pings=answers, log_reasons=log_reasons or {})
    return [*node_checks.check_reachability(seen), *node_checks.check_versions(seen), *clocks.check_clocks(seen)]


def answer(name: str, *, version: str = __version__, offset_s: float = 0.0, node: str = "") -> NodeAnswer:
    return NodeAnswer(f"{name}:1", node or name, "chunk", version, offset_s, 0.001)


def unreachable(name: str, error: DfsError) -> NodeAnswer:
    return NodeAnswer(f"{name}:1", error=error)


def nodes(*answers: NodeAnswer) -> dict[str, NodeAnswer]:
    return {one.address.partition(":")[0]: one for one in answers}


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        (nodes(answer("m1"), answer("c1", offset_s=0.4)), []),
        (
            nodes(answer("m1"), unreachable("c1", ConnectionFailed("connection refused"))),
            ["FAIL ports: connection refused"],
        ),
        (nodes(unreachable("c1", AuthenticationFailed("wrong secret"))), ["FAIL ports: wrong secret"]),
        (nodes(answer("m1", node="m2")), ["FAIL ports: chunk m2 responds at this address"]),
        (
            nodes(answer("m1"), answer("c1", version="0.0.9")),
            [f"WARN versions: this client is {__version__}, nodes are 0.0.9: c1; {__version__}: m1"],
        ),
        (
            nodes(answer("m1"), answer("m2"), answer("c1", offset_s=-5.0)),
            ["WARN clocks: 5.0 s behind the others"],
        ),
        (
            nodes(answer("m1", offset_s=90.0), answer("m2"), answer("c1")),
            ["FAIL clocks: 90.0 s ahead of the others"],
        ),
        (
            nodes(answer("m1", offset_s=9.0), answer("m2", offset_s=9.0), answer("c1", offset_s=9.0)),
            ["WARN clocks: 9.0 s behind the others"],  # this machine's clock is the wrong one
        ),
        (
            nodes(unreachable("m1", NoRoute("no route")), unreachable("c1", NoRoute("no route"))),
            ["FAIL ports: no route from this machine"],
        ),
        ({}, []),
    ],
)
def test_node_findings(answers: dict[str, NodeAnswer], expected: list[str]) -> None:
    assert problems(diagnose_nodes(answers)) == expected


def test_exited_daemon_is_reported_with_its_reason() -> None:
    answers = nodes(
        unreachable("m1", ConnectionFailed("connection refused")),
        unreachable("m2", ConnectionFailed("connection refused")),
    )
    assert problems(diagnose_nodes(answers, {"m1": "exited: no room"})) == [
        "FAIL ports: exited: no room",
        "FAIL ports: connection refused",
    ]


def test_wrong_secret_takes_precedence_over_a_logged_reason() -> None:
    answers = nodes(unreachable("m1", AuthenticationFailed("wrong secret")))
    assert problems(diagnose_nodes(answers, {"m1": "its log says: start with an empty data_dir"})) == [
        "FAIL ports: wrong secret"
    ]


def test_unreachable_node_is_reported_with_its_start_command() -> None:
    refused = ConnectionFailed("connection refused")
    several = nodes(*(replace(unreachable(name, refused), role="master") for name in ("m1", "m2")))
    assert "`systemctl start dfs-master@m2`" in list(diagnose_nodes(several))[1].todo
    here = {name: NodeAnswer(f"127.0.0.1:{port}", error=refused) for name, port in (("m1", 7401), ("c1", 7421))}
    assert all("`dfs up`" in found.todo and "systemctl" not in found.todo for found in diagnose_nodes(here))


def test_advice_for_a_hung_process_is_to_kill_it_first() -> None:
    (found,) = diagnose_nodes(nodes(unreachable("m1", DeadlineExceeded("waited; allow more time with --timeout"))))
    assert "--timeout" not in found.what
    assert found.todo.index("kill it") < found.todo.index("`dfs up`")


def test_unresolvable_host_does_not_suggest_starting_the_node() -> None:
    error = connect_error("m1:1", socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution"))
    (found,) = diagnose_nodes(nodes(unreachable("m1", error)))
    assert "/etc/hosts" in found.todo
    assert "start" not in found.todo


def test_local_clock_skew_is_reported() -> None:
    answers = nodes(answer("m1", offset_s=9.0), answer("m2", offset_s=9.0))
    (bad,) = [finding for finding in diagnose_nodes(answers) if finding.level is not Level.OK]
    assert (bad.where, bad.what) == ("this machine", "9.0 s behind the others")


# --- masters ------------------------------------------------------------------------------------------


def diagnose_masters(
    masters: list[MasterStatus],
    down: dict[str, DfsError],
    rafts: dict[str, DfsError],
    log_reasons: dict[str, str] | None = None,
) -> list[Finding]:
    unresponsive = [UnresponsiveMaster(name, f"{name}:1", error) for name, error in down.items()]
    seen = Observation(masters, unresponsive, raft_errors=rafts, log_reasons=log_reasons or {})
    return [*check_masters(seen), *node_checks.check_reachability(seen), *node_checks.check_unexpected_errors(seen)]


def master(name: str, role: str = "follower", *, applied: int = 500, checkpoint: int = 0) -> MasterStatus:
    return MasterStatus(name, role, 3, applied, applied, "m1", "1.0", 60.0, checkpoint, level=LEVEL)


def test_full_quorum_is_ok() -> None:
    masters = [master("m1", "leader"), master("m2"), master("m3")]
    findings = list(diagnose_masters(masters, {}, {}))
    assert problems(findings) == []
    assert findings[0].what == "3 of 3 masters are voting, 2 are needed; m1 is the leader"


@pytest.mark.parametrize("name", ["m1", "m3"])
def test_master_whose_disk_hangs_is_named_and_has_no_vote(name: str) -> None:
    def masters(wait_ms: int) -> list[MasterStatus]:
        three = master("m1", "leader"), master("m2"), master("m3")
        return [msgspec.structs.replace(it, disk_wait_ms=wait_ms if it.name == name else 0) for it in three]

    assert problems(diagnose_masters(masters(12_000), {}, {})) == [], "a saturated hard disk"
    assert problems(diagnose_masters(masters(30_000), {}, {})) == [
        "FAIL disk: its disk hangs: a journal write has taken 30 s",
        "WARN quorum: 2 of 3 masters are voting, 2 are needed; m1 is the leader",
    ]
    diagnosis = diagnose(Observation(masters(30_000)))
    assert diagnosis.problems == [f"the disk of master {name} hangs"]
    assert (f"stop {name}" in diagnosis.select({Code.MASTER_DISK_HANGING})[0].todo) == (name == "m1")


def test_master_findings() -> None:
    down = ConnectionFailed("connection refused")
    two = [master("m1", "leader"), master("m2")]
    m3, quorum = [finding for finding in diagnose_masters(two, {"m3": down}, {}) if finding.level is not Level.OK]
    assert (m3.code, m3.node) == (Code.MASTER_DOWN, "m3")
    assert quorum.why == "one more failure stops all writes"
    assert problems(diagnose_masters([master("m2", "candidate")], {"m1": down, "m3": down}, {})) == [
        *["WARN quorum: does not answer"] * 2,
        "FAIL quorum: 1 of 3 masters is voting, 2 are needed; no leader",
    ]
    old = [msgspec.structs.replace(master(name), leader="") for name in ("m1", "m2", "m3")]
    assert problems(diagnose_masters(old, {}, {}, {"m1": "its log says: this disk was replaced"})) == [
        "FAIL quorum: 3 of 3 masters are voting, 2 are needed; no leader",
        "FAIL quorum: its log says: this disk was replaced",
    ]
    assert problems(diagnose_masters([*two, master("m3", "joining")], {}, {})) == [
        "WARN journal: the master is joining",
        "WARN quorum: 2 of 3 masters are voting, 2 are needed; m1 is the leader",
    ]
    joining = [*two, master("m3", "joining")]
    assert problems(diagnose_masters(joining, {}, {}, {"m3": "its log says: this disk was replaced"}))[:1] == [
        "WARN journal: the master is joining; its log says: this disk was replaced"
    ]
    lagging = [master("m1", "leader", applied=3_000_000, checkpoint=2_900_000), master("m2", applied=10), master("m3")]
    assert problems(diagnose_masters(lagging, {}, {})) == [
        "WARN journal: 2999990 log entries behind the leader",
        "WARN journal: 2999500 log entries behind the leader",
    ]
    stuck = [master("m1", "leader", applied=3_000_000), master("m2", applied=3_000_000, checkpoint=2_900_000)]
    assert problems(diagnose_masters(stuck, {}, {})) == ["WARN journal: 3000000 log entries since its last checkpoint"]
    assert problems(diagnose_masters(two, {}, {"m2": down})) == ["WARN ports: connection refused"]
    lost = msgspec.structs.replace(master("m3"), leader="")
    assert problems(diagnose_masters([*two, lost], {}, {})) == [
        "FAIL quorum: has no contact with the leader, m1",
        "WARN quorum: 2 of 3 masters are voting, 2 are needed; m1 is the leader",
    ]


# --- chunk servers ------------------------------------------------------------------------------------


def status(*servers: ServerStatus, missing: int = 0, under: int = 0) -> GetClusterStatusReply:
    space = SpaceStatus(0, 0, 0, 0, 0, 9, 0, 0, 0, under, under, missing)
    return GetClusterStatusReply(servers, space, 3, 64 << 20, level=LEVEL)


def chunk_server(number: int, state: str = "alive", disk: str = "ok", free: int = 1 << 30) -> ServerStatus:
    info = ServerInfo(ServerId(bytes([number]) * 16), f"c{number}", f"10.0.0.{number}:1", "r1", state != "dead")
    free = free if disk == "ok" else 0
    reports = (DiskReport("/d", 1 << 40, free, 1, disk, "why" if disk != "ok" else ""),)
    return ServerStatus(info, state, 31.0, 1 << 40, free, 1, reports, level=LEVEL)


@pytest.mark.parametrize(("other", "level"), [("alive", Level.WARN), ("dead", Level.FAIL)])
def test_nodes_that_are_down_are_a_warning_for_a_key_while_a_server_is_reachable(other: str, level: Level) -> None:
    seen = Observation(
        cluster=status(chunk_server(1, "dead"), chunk_server(2, other)),
        unresponsive=(UnresponsiveMaster("m1", "10.0.0.9:1", ConnectionFailed("refused")),),
    )
    found = [(finding.code, finding.level) for finding in check_reach(seen)]
    assert found[:2] == [(Code.NODE_UNREACHABLE, Level.WARN), (Code.NODE_UNREACHABLE, level)]


def diagnose_cluster(
    cluster: GetClusterStatusReply,
    loads: GetReportReply,
    config: ClusterConfig | None,
    log_reasons: dict[str, str] | None = None,
) -> list[Finding]:
    seen = Observation(cluster=cluster, report=loads, config=config, log_reasons=log_reasons or {})
    return [*check_servers(seen), *check_chunks(seen), *node_checks.check_unexpected_errors(seen)]


def report(*loads: ServerLoad) -> GetReportReply:
    return GetReportReply(0, 60.0, RULES, loads)


def test_server_and_chunk_findings() -> None:
    config = config_of("AB", "12", replication="2")
    assert problems(diagnose_cluster(status(chunk_server(1), chunk_server(2)), report(), config)) == []
    sick = status(chunk_server(1, "dead"), chunk_server(3, "late", "failed"), missing=2, under=3)
    assert problems(diagnose_cluster(sick, report(), config)) == [
        "WARN servers: listed in cluster.ini but never registered",
        "FAIL servers: dead: no heartbeat for 31 s",
        "WARN servers: late: no heartbeat for 31 s",
        "FAIL disk: failed: why",
        "FAIL chunks: 2 of 9 chunks have no live replica",
        "WARN chunks: 3 of 9 chunks are under-replicated",
    ]
    full = status(chunk_server(1, disk="full"), under=3)
    assert problems(diagnose_cluster(full, report(), None)) == [
        "WARN disk: full: why",
        "FAIL space: full: 0 of 1 chunk server has space for another chunk, so no file can be stored",
        "WARN chunks: 3 of 9 chunks are under-replicated",
    ]


def test_cluster_is_full_when_too_few_servers_fit_a_chunk() -> None:
    nearly_full = [chunk_server(number, free=60 << 20) for number in range(1, 4)]
    assert full_text(status(chunk_server(8), chunk_server(9), *nearly_full), None) == ""
    assert full_text(status(chunk_server(9), chunk_server(8, "dead"), *nearly_full), None).startswith("full: 1 of 4")
    assert full_text(status(), None) == ""
    single = config_of("ABC", "123", replicas_min="1")
    assert full_text(status(chunk_server(9), *nearly_full), single) == ""
    registered = msgspec.structs.replace(chunk_server(1), free=0, disks=())
    assert full_text(status(registered, chunk_server(2, disk="full")), None) == "", "c1 has not reported its space yet"


def test_a_cluster_that_is_stopped_is_one_finding() -> None:
    refused = ConnectionFailed("connection refused")
    here = {name: NodeAnswer(f"127.0.0.1:{port}", error=refused) for name, port in (("m1", 7401), ("c1", 7421))}
    (found,) = diagnose_nodes(here)
    assert (found.where, found.what) == ("c1, m1", "no node responds")


def test_rejected_server_is_reported_with_its_reason() -> None:
    words = {"c1": "its log says: no working data directory"}
    findings = diagnose_cluster(status(chunk_server(1, "dead"), chunk_server(2)), report(), None, words)
    (dead,) = [finding for finding in findings if finding.level is Level.FAIL]
    assert dead.what == "dead: no heartbeat for 31 s; its log says: no working data directory"
    assert dead.todo.startswith("fix the logged cause")


def test_chunks_with_one_replica_are_reported() -> None:
    known = status(chunk_server(1), chunk_server(2), under=3)
    single = msgspec.structs.replace(known, space=msgspec.structs.replace(known.space, single=2))
    assert problems(diagnose_cluster(single, report(), None)) == [
        "WARN chunks: 3 of 9 chunks are under-replicated",
        "WARN chunks: 2 of 9 chunks have only one replica",
    ]


def test_replicas_min_of_one_is_a_warning() -> None:
    (found,) = problems(diagnose_config(config_of("ABCD", "1122", replicas_min="1")))
    assert "a file may be stored on only one machine" in found


def test_findings_use_correct_singular_forms() -> None:
    config = config_of("A", "1", masters="M", replication="1")
    known = status(chunk_server(1), under=1)
    spaces = [
        msgspec.structs.replace(known.space, chunk_count=1, missing=missing, single=single, under_replicated_live=under)
        for missing, single, under in ((0, 0, 0), (0, 0, 1), (0, 1, 1), (1, 1, 1))
    ]
    blocked = HealingStatus(blocked_count=1, blocked_reason="no room")
    statuses = [msgspec.structs.replace(known, space=space, healing=blocked) for space in spaces]
    findings = [
        *diagnose_config(config),
        *diagnose_masters([master("m1", "leader", applied=2, checkpoint=1)], {}, {}),
        *diagnose_masters([], {"m1": ConnectionFailed("silent")}, {}),
        *(finding for cluster in statuses for finding in diagnose_cluster(cluster, report(), config)),
    ]
    texts = [finding.what for finding in findings]
    assert "1 master, 1 chunk server, replication 1" in texts
    assert "the only chunk is fully replicated" in texts
    assert [text for text in texts if re.search(r"\b1 (?:are|have|take|(?!is|has|takes)\w+s)\b", text)] == []


# --- the state of the masters ---------------------------------------------------------------------------


def state_findings(
    cluster: GetClusterStatusReply, masters: list[MasterStatus], config: ClusterConfig | None
) -> list[Finding]:
    seen = Observation(masters, cluster=cluster, config=config)
    found = [*state.check_metadata(seen), *node_checks.check_upgrade(seen)]
    problems(found)
    return found


def test_missing_master_state_fails_with_recovery_steps() -> None:
    three = [master("m1", "leader"), master("m2"), master("m3")]
    known = status(chunk_server(1))  # 9 chunks
    assert state_findings(known, three, None) == []
    (missing,) = state_findings(msgspec.structs.replace(known, stray_count=10), three, config_of())
    assert (missing.level, missing.topic) == (Level.FAIL, "state")
    assert "m1 in /m1, m2 in /m2, m3 in /m3" in missing.todo
    (some,) = state_findings(msgspec.structs.replace(known, stray_count=2), three, None)
    assert some.level is Level.WARN


def diagnose_empty_masters(masters: list[MasterStatus], config: ClusterConfig | None) -> Iterable[Finding]:
    return state.check_empty_masters(Observation(masters, config=config))


def test_empty_masters_are_reported_with_their_directories() -> None:
    alone = [master("m1"), master("m2", "joining"), master("m3", "joining")]
    (found,) = diagnose_empty_masters(alone, config_of())
    assert found.what == "m2 (/m2), m3 (/m3) found no state in data_dir"
    assert "mount the disk" in found.todo
    assert list(diagnose_empty_masters([master("m1", "leader"), *alone[1:]], None)) == [], (
        "they fetch it from the leader"
    )
    assert list(diagnose_empty_masters(alone[1:], None)) == [], "a new cluster"


def test_upgrade_findings_at_each_stage() -> None:
    def at(level: int, *masters: int, server: int) -> list[str]:
        three = [msgspec.structs.replace(master(f"m{number}"), level=known) for number, known in enumerate(masters, 1)]
        one = msgspec.structs.replace(chunk_server(1), level=server)
        return [
            f"{finding.where}: {finding.todo.rpartition('`dfs ')[2]}"
            for finding in state_findings(msgspec.structs.replace(status(one), level=level), three, None)
        ]

    assert at(1, 1, 1, 1, server=1) == []
    assert at(1, 2, 1, 2, server=1) == ["chunk server c1, master m2: admin finish-upgrade`"]
    (ready,) = at(1, 2, 2, 2, server=2)
    assert ready.startswith("cluster: admin finish-upgrade`")
    assert at(2, 2, 2, 2, server=2) == []


def test_clock_skew_is_reported_once_from_the_most_precise_measurement() -> None:
    off = msgspec.structs.replace(chunk_server(1), clock_ahead_ms=90_000)
    seen = Observation([master("m1", "leader")], cluster=status(off))
    assert [(found.code, found.node) for found in clocks.check_clocks(seen)] == [(Code.CLOCK_WRONG, "c1")]
    pinged = replace(seen, pings=nodes(answer("m1"), answer("c1", offset_s=88.0)))
    assert problems(clocks.check_clocks(pinged)) == ["FAIL clocks: 88.0 s ahead of the others"]


def test_delay_of_a_heartbeat_is_not_clock_skew() -> None:
    delayed = msgspec.structs.replace(chunk_server(1), clock_ahead_ms=-4_500)
    assert list(clocks.check_clocks(Observation(cluster=status(delayed)))) == []


def test_unexpected_errors_are_reported() -> None:
    odd = msgspec.structs.replace(chunk_server(1), unexpected_count=3)
    assert problems(diagnose_cluster(status(odd), report(), None)) == [
        "WARN errors: 3 unexpected errors since the daemon started"
    ]
    masters = [master("m1", "leader"), msgspec.structs.replace(master("m2"), unexpected_count=1), master("m3")]
    (found,) = [finding for finding in diagnose_masters(masters, {}, {}) if finding.level is not Level.OK]
    assert (found.where, found.topic) == ("m2", "errors")


def test_maintenance_warns_and_blocked_repair_fails() -> None:
    away = msgspec.structs.replace(chunk_server(1, "dead"), mode="maintenance")
    slow = msgspec.structs.replace(chunk_server(2, "slow"), disk_wait_ms=700)
    blocked = msgspec.structs.replace(
        status(away, slow), healing=HealingStatus(blocked_count=4, blocked_reason="no server has space")
    )
    assert problems(diagnose_cluster(blocked, report(), None)) == [
        "WARN servers: dead, as expected in mode maintenance",
        "WARN servers: slow: a small write with fsync takes 700 ms",
        "FAIL repair: 4 chunks cannot be re-replicated: no server has space",
    ]


def test_blocked_repair_names_the_full_server_and_the_deleted_data() -> None:
    def advice(disk: str = "full", **space: int) -> str:
        known = status(chunk_server(1, disk=disk, free=0), chunk_server(2))
        changes = {"space": msgspec.structs.replace(known.space, **space), "healing": HealingStatus(blocked_count=1)}
        seen = Observation(cluster=msgspec.structs.replace(known, **changes))
        return next(it.todo for it in check_chunks(seen) if it.code is Code.REPAIR_BLOCKED)

    assert advice(trash_size=GIB).startswith("c1 is full, and deleted data takes space: the trash holds 1.0 GiB")
    assert "`dfs snapshot du`" in advice(trash_size=0, snapshot_count=1)
    assert "deleted" not in advice(trash_size=0) + advice("failed", trash_size=GIB)


def test_a_hanging_disk_is_degraded_without_faster_servers() -> None:
    hanging = msgspec.structs.replace(chunk_server(1), disk_wait_ms=32_000)
    assert problems(diagnose_cluster(status(hanging), report(), None)) == [
        "FAIL disk: a disk hangs: a small write has taken 32 s"
    ]
    assert "a disk of chunk server c1 hangs" in diagnose(Observation(cluster=status(hanging))).problems


def test_slow_disks_and_corruption_are_reported() -> None:
    one = chunk_server(1)
    load = ServerLoad(one.info.server_id, 0, 900, 0, 0, ScrubStatus(corrupt_count=3))
    assert problems(diagnose_cluster(status(one), report(load), None)) == [
        "WARN disk: a small write with fsync takes 900 ms on its slowest disk",
        "WARN disk: 3 replicas were found corrupt since the server started",
    ]

"""The plan of `dfs install`, and its checks. Nothing here changes the machine; `make deployment` tests the effects."""

import os
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from dfs import config as configuration
from dfs.admin.local import install, install_plan
from dfs.admin.local.install_plan import (
    Entry,
    Installation,
    Machine,
    Put,
    Run,
    Service,
    plan_installation,
    select_nodes,
)
from dfs.admin.local.new_cluster import cluster_ini
from dfs.cli.group import cli
from dfs.config import parse_config
from dfs.errors import ConfigError, Conflict

DEPLOY = Path(__file__).parents[3] / "deploy"
CONFIG = Path("/etc/dfs/cluster.ini")
SECRET = Path("/etc/dfs/cluster.secret")
TEXT = cluster_ini("dfs", ["a", "b", "c"], ["a", "b", "c", "d"], 3)
WITH_DISK = TEXT.replace("/var/lib/dfs/c1", "/disk/dfs")
ROOT_OWNED = Entry("root", "root", 0o755, is_empty=True)
HAS_DISK = Machine(entries={Path("/disk"): ROOT_OWNED})


def wanted(text: str = TEXT, **changes) -> Installation:
    config = parse_config(text, CONFIG)
    nodes = select_nodes(config, (), {"a:7401", "a:7421"})
    program, units = ["/opt/x/dfs"], install.unit_templates()
    found = Installation(
        config=config, config_content=text.encode(), secret=b"s" * 64, nodes=nodes, program=program, units=units
    )
    return replace(found, **changes)


def after(machine: Machine, steps: list[Run | Put]) -> Machine:
    """Return the machine after these steps."""
    entries, services = dict(machine.entries), dict(machine.services)
    for step in steps:
        match step:
            case Put(path, entry):
                entries[path] = entry
            case Run(("groupadd", *_)):
                machine = replace(machine, has_group=True)
            case Run(("useradd", *_)):
                machine = replace(machine, has_user=True)
            case Run(("systemctl", "enable", unit)):
                services[unit] = replace(services.get(unit, Service()), is_enabled=True)
            case Run(("systemctl", "start", unit)):
                services[unit] = replace(services.get(unit, Service()), is_active=True)
    return replace(machine, entries=entries, services=services)


def installed(text: str = TEXT, machine: Machine = HAS_DISK) -> Machine:
    return after(machine, plan_installation(wanted(text), machine).steps)


def test_only_the_nodes_of_this_machine_are_started() -> None:
    assert [node.name for node in plan_installation(wanted(), Machine()).started] == ["m1", "c1"]
    assert not after(Machine(), plan_installation(wanted(), Machine(), start=False).steps).services


def test_name_overrides_the_addresses() -> None:
    config = parse_config(TEXT, CONFIG)
    assert [node.name for node in select_nodes(config, ["c4"], {"a:7401"})] == ["c4"]
    with pytest.raises(ConfigError, match="no node 'c9'"):
        select_nodes(config, ["c4", "c9"], ())
    with pytest.raises(ConfigError, match=r"has an address of this machine \(its hosts are a, b, c, d\)"):
        select_nodes(config, (), ())


@pytest.mark.guarantee("Installation is repeatable")
@pytest.mark.parametrize("text", [TEXT, WITH_DISK], ids=["default", "disk"])
def test_install_resumes_after_any_step_and_then_does_nothing(text: str) -> None:
    steps = plan_installation(wanted(text), HAS_DISK).steps
    for count in range(len(steps) + 1):
        resumed = installed(text, after(HAS_DISK, steps[:count]))
        assert resumed == installed(text)
        plan = plan_installation(wanted(text), resumed)
        assert (plan.steps, plan.warnings) == ([], [])


def test_adding_a_chunk_server_elsewhere_only_replaces_the_configuration() -> None:
    text = f"{TEXT}[chunk:c5]\naddress = e:7421\ndata_dirs = /var/lib/dfs/c5\n"
    (step,) = plan_installation(wanted(text), installed()).steps
    assert (step.path, step.action) == (CONFIG, "replace")


@pytest.mark.guarantee("Installation is repeatable")
def test_changed_units_are_reloaded_but_nothing_is_restarted() -> None:
    plan = plan_installation(wanted(program=["/opt/new 1%/dfs"]), installed())
    assert [step for step in plan.steps if isinstance(step, Run)] == [Run(("systemctl", "daemon-reload"))]
    units = [step.entry.content for step in plan.steps if isinstance(step, Put)]
    assert [b'\nExecStart="/opt/new 1%%/dfs" ' in unit for unit in units] == [True] * len(
        list(DEPLOY.glob("*.service"))
    )
    assert "systemctl restart dfs-master@m1" in plan.warnings[0]


def test_node_without_a_section_is_reported_and_not_stopped() -> None:
    plan = plan_installation(wanted(TEXT.replace("[master:m1]\naddress = a", "[master:m9]\naddress = z")), installed())
    assert len(plan.steps) == 1
    assert "systemctl disable --now dfs-master@m1" in plan.warnings[0]


@pytest.mark.guarantee("Installation is repeatable")
def test_different_secret_is_never_replaced() -> None:
    with pytest.raises(Conflict, match="different secret"):
        plan_installation(wanted(secret=b"t" * 64), installed())
    assert not plan_installation(wanted(secret=b"s" * 64 + b"\n"), installed()).steps


def test_copied_secret_becomes_readable_by_the_daemons_only() -> None:
    steps = plan_installation(wanted(), Machine(entries={SECRET: Entry("root", "root", 0o644, b"s" * 64)})).steps
    assert Put(SECRET, Entry("root", "dfs", 0o640, b"s" * 64), "set") in steps


def test_other_disks_become_writable_and_are_awaited() -> None:
    text = WITH_DISK.replace("/var/lib/dfs/m1", "/a-b/.m 1")
    machine = installed(text, Machine(entries={Path("/disk"): ROOT_OWNED, Path("/a-b"): ROOT_OWNED}))
    master, server = (machine.entries[install_plan.drop_in_path(node)].content for node in wanted(text).nodes)
    assert rb"After=a\x2db.mount a\x2db-.m\x201.mount" in master
    assert b'\nReadWritePaths="/a-b/.m 1"\n' in master
    assert b"\nReadWritePaths=-/disk/dfs\n" in server


@pytest.mark.guarantee("Installation is repeatable")
@pytest.mark.parametrize(
    ("machine", "reason"),
    [
        (Machine(), "/disk does not exist"),
        (replace(HAS_DISK, unmounted=[Path("/disk")]), "is not mounted"),
        (Machine(entries={Path("/disk/dfs"): Entry("ada", "ada", 0o700)}), "not empty and belongs to ada"),
        (Machine(entries={Path("/disk/dfs"): Entry("999", "999", 0o700)}), "run: dfs install --client && chown -R"),
        (Machine(entries={Path("/disk/dfs"): Entry("dfs", "dfs", 0o600, b"")}), "is a file"),
    ],
)
def test_unsafe_data_directory_is_refused(machine: Machine, reason: str) -> None:
    with pytest.raises(Conflict, match=reason):
        plan_installation(wanted(WITH_DISK), machine)


def test_data_directory_of_a_missing_disk_is_not_created_again() -> None:
    machine = installed(WITH_DISK)
    del machine.entries[Path("/disk/dfs")]
    plan = plan_installation(wanted(WITH_DISK), machine)
    assert not plan.steps
    assert "mount its disk" in plan.warnings[0]


def test_data_directory_that_the_units_hide_is_refused() -> None:
    with pytest.raises(ConfigError, match="hide /home"):
        plan_installation(wanted(TEXT.replace("/var/lib/dfs/c1", "/home/dfs")), Machine())


def test_unmounted_disks_are_read_from_fstab(tmp_path: Path) -> None:
    fstab = tmp_path / "fstab"
    fstab.write_text("# a /b\n\n/dev/a / ext4\nproc /proc proc\n/dev/b none swap\n/dev/c /no\\040disk ext4\n")
    assert set(install.unmounted_in(fstab)) - {Path("/proc")} == {Path("/no disk")}


@pytest.fixture
def sandbox(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory with the files of `dfs init`, on a machine without systemd whose system paths are in `tmp_path`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(configuration, "SYSTEM_CONFIG", tmp_path / "etc/cluster.ini")
    monkeypatch.setattr(install, "SYSTEMD_MARKER", tmp_path / "systemd")
    monkeypatch.setattr(install, "running_program", lambda: ["/usr/bin/true"])
    monkeypatch.setattr(install, "apply_step", lambda step: pytest.fail(f"applied {step}"))
    monkeypatch.setattr(install_plan, "HIDDEN_BY_UNITS", ())
    monkeypatch.setattr(install_plan, "UNIT_DIRECTORY", tmp_path / "units")
    monkeypatch.setattr(install_plan, "STATE_DIRECTORY", tmp_path / "state")
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    hosts = ["--masters", "127.0.0.1", "--chunk-servers", "127.0.0.1", "--replication", "1"]
    assert CliRunner().invoke(cli, ["init", *hosts]).exit_code == 0
    path = tmp_path / "cluster.ini"
    path.write_text(path.read_text().replace("/var/lib/dfs", str(tmp_path / "state")))
    return tmp_path


def run_install(*words: str) -> Result:
    return CliRunner().invoke(cli, ["install", *words])


def test_dry_run_prints_the_steps_and_the_obstacles(sandbox: Path) -> None:
    result = run_install("--dry-run")
    assert result.exit_code == 0, result.output
    assert f"would create {sandbox}/etc/cluster.secret (root:dfs 0640)" in result.stdout
    assert "would run systemctl start dfs-master@m1.service" in result.stdout
    assert "only root" in result.stderr
    assert "not running systemd" in result.stderr
    assert (sandbox / "cluster.secret").read_text().strip() not in result.output


@pytest.mark.usefixtures("sandbox")
def test_install_needs_root() -> None:
    result = run_install()
    assert (result.exit_code, "only root" in result.stderr) == (1, True)


def test_missing_secret_is_reported(sandbox: Path) -> None:
    (sandbox / "cluster.secret").unlink()
    assert "copy it from the first machine" in run_install("-n").stderr


def test_configuration_of_dfs_up_is_refused(sandbox: Path) -> None:
    (sandbox / "cluster.ini").write_text(configuration.DEFAULT_CONFIG.read_text())
    assert "relative path" in run_install("-n").stderr


def test_python_in_a_home_directory_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/root/python")
    assert install.program_problem(["/opt/dfs/bin/dfs"]) == "/root/python is in /root, which the systemd units hide"


def install_and_edit(sandbox: Path, *, newer: str) -> None:
    """Copy the files as `dfs install` does, edit both copies of cluster.ini, and date the one in `newer` later."""
    (sandbox / "etc").mkdir()
    for name in ("cluster.ini", "cluster.secret"):
        shutil.copy(sandbox / name, sandbox / "etc")
    for directory, rack in ((".", "west"), ("etc", "east")):
        path, time_s = sandbox / directory / "cluster.ini", 2000 if directory == newer else 1000
        path.write_text(f"{path.read_text()}rack = {rack}\n")
        os.utime(path, (time_s, time_s))


@pytest.mark.parametrize("variable", ["", "cluster.ini"])
def test_newer_installed_file_is_replaced_only_with_the_config_option(
    sandbox: Path, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    install_and_edit(sandbox, newer="etc")
    monkeypatch.setenv("DFS_CONFIG", variable)
    result = run_install("-n")
    assert result.exit_code == 0, result.output
    assert "would replace" not in result.stdout
    assert f"using {sandbox}/etc/cluster.ini instead of {sandbox}/cluster.ini" in result.stderr
    assert f"would replace {sandbox}/etc/cluster.ini" in run_install("-n", "--config", "cluster.ini").stdout


def test_file_that_was_edited_after_the_installation_is_installed(sandbox: Path) -> None:
    install_and_edit(sandbox, newer=".")
    assert f"would replace {sandbox}/etc/cluster.ini" in run_install("-n").stdout


@pytest.mark.parametrize("edit", ["name = other", "name"])
def test_newer_installed_file_that_cannot_be_matched_stops_the_installation(sandbox: Path, edit: str) -> None:
    install_and_edit(sandbox, newer="etc")
    path = sandbox / "etc/cluster.ini"
    path.write_text(path.read_text().replace("name = dfs", edit))
    result = run_install("-n")
    assert result.exit_code != 0
    assert f"{path} is newer than {sandbox}/cluster.ini" in result.stderr


@pytest.mark.parametrize(("newer", "reason"), [(".", "holds a different secret"), ("etc", "is newer than")])
def test_different_secret_stops_the_installation(sandbox: Path, newer: str, reason: str) -> None:
    install_and_edit(sandbox, newer=newer)
    (sandbox / "cluster.secret").write_text("0" * 64)
    assert reason in run_install("-n").stderr


def test_each_server_per_disk_gets_a_unit_that_can_write_only_its_own_disk() -> None:
    text = cluster_ini("dfs", ["b"], ["a", "b", "c"], 3, ["/disk/1", "/disk/2"], server_per_disk=True)
    nodes = select_nodes(parse_config(text, CONFIG), (), {"a:7421", "a:7422"})
    machine = after(HAS_DISK, plan_installation(wanted(text, nodes=nodes), HAS_DISK).steps)
    assert list(machine.services) == ["dfs-chunk@c1d1.service", "dfs-chunk@c1d2.service"]
    assert machine.entries[install_plan.drop_in_path(nodes[1])].content.endswith(b"]\nReadWritePaths=-/disk/2\n")

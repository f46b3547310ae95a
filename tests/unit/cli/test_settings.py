"""Cluster discovery, user settings, `up`, `status` and shell completion."""

import contextlib
import errno
import io
import json
import os
import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
from click.testing import Result

from dfs.admin.local.cluster import LocalCluster
from dfs.admin.local.ports import free_ports
from dfs.cli.cluster.local import _config_to_start, _remember
from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client import DfsClient, ReadRules
from dfs.client.plan import MASTERS_MAX
from dfs.client.rpc.outage import Outage
from dfs.client.settings import MASTERS_MAX as SETTINGS_MASTERS_MAX
from dfs.config import DEFAULT_CONFIG, load_config
from dfs.errors import AuthenticationFailed, ConfigError, ConnectionFailed
from dfs.net.parts import MasterStatus
from dfs.net.security.secret_file import make_secret
from dfs.net.sockets import listening_socket
from dfs.rules.addresses import split_address
from dfs.rules.feature_level import LEVEL
from dfs.testing.memory_client import MemoryClient

Run = Callable[..., Result]


def write_config(folder: Path, name: str) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / "cluster.ini"
    path.write_text(DEFAULT_CONFIG.read_text("utf-8").replace("name = dfs", f"name = {name}"), "utf-8")
    return path


def test_cluster_is_searched_in_the_documented_order(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    environ = {"DFS_SETTINGS": str(tmp_path / "metadata.json")}

    def found(**options: str) -> str:
        context = Cli(environ={**environ, **options})
        context.config = str(explicit) if "explicit" in options else None
        return context.access()[0].cluster

    explicit = write_config(tmp_path / "1", "explicit")
    from_environment = write_config(tmp_path / "2", "environment")
    run("config", "secret_file", "secret")
    run("config", "cluster", "bare")
    run("config", "masters", "127.0.0.1:1, 127.0.0.1:2")
    assert found() == "bare"
    run("config", "config", write_config(tmp_path / "3", "settings"))
    assert found() == "settings"
    (tmp_path / "4").mkdir()
    write_config(tmp_path / "4", "here")
    monkeypatch.chdir(tmp_path / "4")
    assert found() == "here"
    assert found(DFS_CONFIG=str(from_environment)) == "environment"
    assert found(DFS_CONFIG=str(from_environment), explicit="yes") == "explicit"


def test_without_a_cluster_the_error_says_how_to_get_one(run: Run) -> None:
    result = run("ls", connected=False)
    assert result.exit_code == 6
    assert "start one on this machine with `dfs up`, or name one with --config" in result.stderr
    run("config", "cluster", "half")
    assert "must be set together" in run("ls", connected=False).stderr


def test_unreachable_cluster_hints_at_the_system_cluster(run: Run, tmp_path: Path) -> None:
    tried = write_config(tmp_path / "tried", "tried")
    text = tried.read_text("utf-8")
    for port, free in zip((7401, 7402, 7403), free_ports(3), strict=True):
        text = text.replace(f":{port}", f":{free}")
    tried.write_text(text, "utf-8")
    secret = tmp_path / "tried" / "dfs-data" / "cluster.secret"
    secret.parent.mkdir()
    make_secret(secret)
    run("config", "config", tried)
    assert "--unset" not in run("--timeout", "0.1", "ls", connected=False).stderr
    own = write_config(tmp_path / "etc", "own")
    for command, code in (("ls", 4), ("status", 4), ("admin masters", 4), ("doctor", 1)):
        said = run("--timeout", "0.1", *command.split(), connected=False)
        assert said.exit_code == code
        assert f"({own}), run: dfs config --unset config" in said.output
    assert "--unset" not in run("--timeout", "0.1", "--config", tried, "ls", connected=False).stderr


def test_config_refuses_invalid_master_addresses(run: Run) -> None:
    for typed, why in (("10.0.0.1", "write host:port"), ("http://10.0.0.1:7401", "contains '/'")):
        refused = run("config", "masters", typed)
        assert refused.exit_code == 2
        assert why in refused.stderr
    assert run("config", "masters").stdout == "-\n"


def test_config_refuses_an_invalid_cluster_name(run: Run) -> None:
    refused = run("config", "cluster", " dfs ")
    assert refused.exit_code == 2
    assert "the name of a cluster" in refused.stderr


def test_config_shows_values_with_their_source(run: Run, tmp_path: Path) -> None:
    assert run("config", "replication", "2").exit_code == 0
    shown = run("config", "--timeout", "7").output.splitlines()
    assert shown[0].split() == ["SETTING", "VALUE", "FROM"]
    by_key = {line.split()[0]: line for line in shown[1:]}
    assert by_key["replication"].split()[1:3] == ["2", str(tmp_path / "metadata.json")]
    assert "--timeout" in by_key["timeout_s"]
    assert "default" in by_key["cwd"]
    value = json.loads(run("config", "--json").output)
    assert value["replication"] == {"value": 2, "source": str(tmp_path / "metadata.json")}
    assert run("config", "replication").output == "2\n"
    assert run("config", "--unset", "replication").exit_code == 0
    assert run("config", "replication").output == "0\n"


def test_config_refuses_invalid_values(run: Run, tmp_path: Path) -> None:
    impossible = run("config", "replication", "99")
    assert impossible.exit_code == 2
    assert "from 1 to 16" in impossible.stderr
    assert run("config", "replication").output == "0\n"
    assert run("config", "replication", "many").exit_code == 2
    assert run("config", "colour", "red").exit_code == 2
    assert "must be" in run("config", "output", "xml").stderr
    (tmp_path / "metadata.json").write_text("{broken", "utf-8")
    damaged = run("pwd")
    assert damaged.exit_code == 6
    assert "is damaged" in damaged.stderr
    assert damaged.stderr.count("\n") == 1


def test_json_can_be_the_default_output(client: MemoryClient, run: Run) -> None:
    client.touch("/f")
    run("config", "output", "json")
    assert json.loads(run("ls", "/").output)[0]["name"] == "f"


def test_replication_and_timeout_of_the_settings_reach_the_client(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: dict[str, object] = {}

    def make(access: object, **options: object) -> MemoryClient:
        seen.update(options)
        core = MemoryClient()
        core.masters = SimpleNamespace(outage=Outage())
        return core

    monkeypatch.setattr("dfs.cli.context.Core", make)
    monkeypatch.setattr("dfs.cli.context.NamespaceCalls", lambda core: core)
    run("config", "config", write_config(tmp_path / "1", "x"))
    run("config", "replication", "2")
    assert run("ls", "/", connected=False).exit_code == 0
    assert seen == {"timeout_s": 30.0, "replication": 2, "stale_s": 0.0, "reads": ReadRules(), "bandwidth_max": 0}
    for key, value in (("local_reads", "no"), ("hedged_reads", "no"), ("rack", "r7")):
        assert run("config", key, value).exit_code == 0
        assert run("config", key).output == f"{value}\n"
    run("ls", "/", connected=False)
    assert seen["reads"] == ReadRules(local=False, hedged=False, rack="r7")
    assert "yes or no" in run("config", "local_reads", "perhaps").stderr
    run("config", "local_reads", "yes")
    run("ls", "/", connected=False)
    assert seen["reads"] == ReadRules(local=True, hedged=False, rack="r7")
    run("config", "timeout_s", "11")
    run("ls", "/", connected=False)
    assert seen["timeout_s"] == 11.0
    run("ls", "--timeout", "5", "/", connected=False)
    assert seen["timeout_s"] == 5.0


def test_up_writes_a_default_configuration_only_when_there_is_none(
    run: Run, tmp_path: Path, isolated_home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    context = Cli(environ={"DFS_SETTINGS": str(tmp_path / "metadata.json")})
    path, is_new = _config_to_start(context)
    assert is_new
    assert path == isolated_home / ".local/share/dfs/cluster.ini"
    assert path.read_text("utf-8") == DEFAULT_CONFIG.read_text("utf-8")
    assert _config_to_start(context) == (path, False)
    own = write_config(tmp_path / "own", "own")
    context.config = str(own)
    assert _config_to_start(context) == (own, False)
    assert run("up", "--config", tmp_path / "absent.ini").exit_code == 6


def test_up_starts_no_new_cluster_when_the_saved_one_is_missing(
    tmp_path: Path, isolated_home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    context = Cli(environ={"DFS_SETTINGS": str(tmp_path / "metadata.json")})
    context.settings.config = str(tmp_path / "unmounted" / "cluster.ini")
    with pytest.raises(ConfigError, match="is its disk mounted"):
        _config_to_start(context)
    assert not list(isolated_home.rglob("cluster.ini"))


def test_local_cluster_ini_hint_comes_first_and_names_the_users_cluster(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    own = write_config(tmp_path / "own", "own")
    assert run("config", "config", own).exit_code == 0
    assert "using ./cluster.ini" not in run("ls", "/", connected=False).stderr
    clone = write_config(tmp_path / "clone", "dfs").parent
    monkeypatch.chdir(clone)
    for command in (("ls", "/"), ("down",), ("doctor",)):
        refused = run(*command, connected=False)
        assert f"using ./cluster.ini; to use your own cluster, add --config {own}" in refused.output
        if command == ("ls", "/"):
            assert refused.stderr.startswith("dfs: ls: using ./cluster.ini;")
    assert "using ./cluster.ini" not in run("ls", "--config", "cluster.ini", "/", connected=False).stderr
    _remember(Cli(environ={"DFS_SETTINGS": str(tmp_path / "metadata.json")}), clone / "cluster.ini")
    assert f"dfs config config {own}" in capsys.readouterr().err


def test_cluster_works_without_a_home_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(_name: str, **_options: object) -> str:
        raise RuntimeError("could not determine the home directory")

    monkeypatch.setattr("platformdirs.user_config_dir", refuse)
    monkeypatch.setattr("platformdirs.user_data_dir", refuse)
    monkeypatch.chdir(tmp_path)
    context = Cli(environ={})
    assert context.settings.cwd == "/"
    with pytest.raises(ConfigError, match="there is no home directory") as refused:
        _config_to_start(context)
    begin = re.search("cp .* cluster.ini", refused.value.message)
    assert begin is not None
    subprocess.run(begin[0].split(), check=True, timeout=60)
    assert _config_to_start(context) == (tmp_path / "cluster.ini", False)
    context.settings_path = tmp_path / "file" / "metadata.json"
    (tmp_path / "file").touch()
    _remember(context, tmp_path / "own.ini")
    warned = capsys.readouterr().err
    assert "cannot save this cluster as the default" in warned
    assert "DFS_SETTINGS=FILE" in warned
    assert f"DFS_CONFIG={tmp_path}/own.ini" in warned


def test_status_of_a_healthy_cluster_exits_with_0(client: MemoryClient, run: Run) -> None:
    result = run("status")
    assert result.exit_code == 0
    lines = result.output.splitlines()
    assert lines[0] == "healthy"
    assert lines[3].split() == ["m1", "leader", "7", "42", "m1", "1m01s", "-"]
    assert any(line.split()[:5] == ["c2", "alive", "0.4s", "ago", "12"] for line in lines)
    value = json.loads(run("status", "--json").output)
    assert value["health"] == "healthy"
    assert [server["name"] for server in value["chunk_servers"]] == ["c1", "c2", "c3", "c4"]


def test_status_shows_dead_masters_and_exits_with_1(client: MemoryClient, run: Run) -> None:
    client.masters[2] = ("127.0.0.1:7403", ConnectionFailed("refused"))
    result = run("status")
    assert result.exit_code == 1
    assert result.output.splitlines()[0] == "degraded: master 127.0.0.1:7403 does not answer"
    assert "unreachable" in result.output
    assert json.loads(run("status", "--json").output)["masters"][2]["error"] == "refused"


def test_status_works_without_a_quorum(client: MemoryClient, run: Run) -> None:
    client.masters = [
        MasterStatus("m1", "candidate", 9, 40, 40, "", "0.1.0", 3.0, level=LEVEL),
        ("127.0.0.1:7402", ConnectionFailed("refused")),
        ("127.0.0.1:7403", ConnectionFailed("refused")),
    ]
    result = run("status")
    assert result.exit_code == 4
    assert result.output.startswith("unreachable: ")
    assert "candidate" in result.output
    assert "1 of 3 masters answers and there is no leader" in result.output
    assert json.loads(run("status", "--json").output)["chunk_servers"] is None


def test_status_of_a_stopped_cluster_says_how_to_start_it(client: MemoryClient, run: Run) -> None:
    for host, way in (("127.0.0.{}", "dfs up"), ("10.0.0.{}", "systemctl start dfs-master@NAME")):
        client.masters = [(f"{host.format(number)}:7401", ConnectionFailed("refused")) for number in (1, 2, 3)]
        result = run("status")
        assert result.exit_code == 4
        assert result.output.splitlines()[0].startswith(f"unreachable: no master answers; are they running (`{way}`)?")


def test_status_distinguishes_a_wrong_secret_from_no_response(client: MemoryClient, run: Run) -> None:
    client.masters = [(f"127.0.0.1:740{number}", AuthenticationFailed("wrong secret")) for number in (1, 2, 3)]
    result = run("status")
    assert result.exit_code == 5
    assert result.output.splitlines()[0].count("refuses this client") == 3
    assert "no leader" not in result.output


def test_status_right_after_an_election_shows_the_new_leader(
    client: MemoryClient, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The masters are queried before the election ends, so their first responses are stale."""
    now = client.masters
    before = [
        msgspec.structs.replace(master, role="follower", leader="gone") for master in cast(list[MasterStatus], now)
    ]
    answers = iter([before, now])
    monkeypatch.setattr(client, "master_statuses", lambda: next(answers))
    reply = client.cluster_status()
    silent = msgspec.structs.replace(reply.servers[0], state="late", heartbeat_age_s=-1.0)
    client.status_reply = msgspec.structs.replace(reply, servers=(silent, *reply.servers[1:]))
    lines = run("status").output.splitlines()
    assert lines[0] == "degraded: chunk server c1 has not reported to the new leader yet"
    assert lines[3].split()[:5] == ["m1", "leader", "7", "42", "m1"]


def test_limits_of_settings_and_client_agree() -> None:
    assert SETTINGS_MASTERS_MAX == MASTERS_MAX


def completions(client: MemoryClient, words: str, monkeypatch: pytest.MonkeyPatch, settings: Path) -> list[str]:
    from click.shell_completion import BashComplete

    monkeypatch.setenv("COMP_WORDS", words)
    monkeypatch.setenv("COMP_CWORD", str(len(words.split(" ")) - 1))
    context = Cli(environ={"DFS_SETTINGS": str(settings)}, client=cast(DfsClient, client))
    answer = BashComplete(cli, {"obj": context}, "dfs", "_DFS_COMPLETE").complete()
    return [line.partition(",")[2] for line in answer.splitlines()]


def test_shell_completes_commands_options_and_remote_paths(
    client: MemoryClient, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    client.put(io.BytesIO(b""), "/docs/a b.txt", parents=True)
    client.put(io.BytesIO(b""), "/docs/line\nbreak")
    client.put(io.BytesIO(b""), "/dog")

    def complete(words: str) -> list[str]:
        return completions(client, words, monkeypatch, tmp_path / "m.json")

    assert complete("dfs mk") == ["mkdir"]
    assert complete("dfs copyTo") == ["copyToLocal"]
    assert complete("dfs ls /do") == ["/docs/", "/dog"]
    assert complete("dfs cd /do") == ["/docs/"]
    assert complete("dfs ls /docs/") == ["/docs/a b.txt"], "names with control characters are omitted"
    assert complete("dfs ls d") == ["docs/", "dog"]
    assert complete("dfs get /dog /do") == ["/do"], "then the shell completes local files"
    assert complete("dfs put x /do") == ["/docs/", "/dog"]
    assert "--sha256" in complete("dfs checksum --")
    assert complete("dfs config rep") == ["replication"]


def test_completion_is_empty_when_the_cluster_is_unreachable(
    client: MemoryClient, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    client.down = ConnectionFailed("refused")
    assert completions(client, "dfs ls /do", monkeypatch, tmp_path / "m.json") == []


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_scripts_are_printed_for_each_shell(run: Run, shell: str) -> None:
    script = run("completion", shell).output
    assert f"_DFS_COMPLETE={shell}_complete" in script


def test_bash_understands_the_completion_script(run: Run, tmp_path: Path) -> None:
    (tmp_path / "completion.bash").write_text(run("completion", "bash").output, "utf-8")
    fake = tmp_path / "dfs"
    fake.write_text('#!/bin/sh\nprintf "plain,/docs/\\nplain,/a b\\n"\n', "utf-8")
    fake.chmod(0o755)
    test = (
        f"source {tmp_path}/completion.bash; COMP_WORDS=(dfs ls /); COMP_CWORD=2; compopt() {{ :; }};"
        f' _dfs_completion {fake}; printf "%s|" "${{COMPREPLY[@]}}"'
    )
    result = subprocess.run(["bash", "-c", test], capture_output=True, check=True, env=dict(os.environ))
    assert result.stdout == b"/docs/|/a\\ b|", result.stderr


# --- the system-wide cluster


def test_system_cluster_is_the_last_fallback(run: Run, tmp_path: Path) -> None:
    system = tmp_path / "etc" / "cluster.ini"
    system.parent.mkdir()
    system.write_text(DEFAULT_CONFIG.read_text("utf-8"))
    cli_state = Cli()
    cli_state.settings_path = tmp_path / "metadata.json"
    assert cli_state.find_config() == system
    assert "this machine" in run("config").output
    refused = run("up")
    assert refused.exit_code == 1
    assert "which systemd manages" in refused.stderr
    assert not (tmp_path / "etc" / "dfs-data").exists()
    run("config", "masters", "127.0.0.1:1")
    again = Cli()
    again.settings_path = tmp_path / "metadata.json"
    assert again.find_config() is None, "the settings name another cluster"
    (tmp_path / "cluster.ini").write_text(DEFAULT_CONFIG.read_text("utf-8"))
    assert again.find_config() == tmp_path / "cluster.ini"


def test_settings_may_point_into_an_unreadable_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cli_state, look = Cli(), os.stat
    cli_state.settings_path = tmp_path / "metadata.json"
    cli_state.settings.config = str(tmp_path / "closed" / "cluster.ini")

    def refusing(path: Any, **options: Any) -> os.stat_result:
        if "closed" in str(path):
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return look(path, **options)

    monkeypatch.setattr(os, "stat", refusing)
    assert cli_state.local_config_hint() == ""
    _remember(cli_state, tmp_path / "cluster.ini")
    assert cli_state.settings.config == str(tmp_path / "cluster.ini")


def test_port_conflict_suggests_free_ports(tmp_path: Path) -> None:
    path = tmp_path / "its own" / "cluster.ini"
    path.parent.mkdir()
    taken: list[int] = []
    with contextlib.ExitStack() as others:
        for _ in range(3):
            path.write_text(DEFAULT_CONFIG.read_text("utf-8"))
            hint = LocalCluster(load_config(path))._own_ports_hint()
            subprocess.run(hint.partition("different ports: ")[2], shell=True, check=True)
            config = load_config(path)
            addresses = [node.address for node in (*config.masters, *config.chunk_servers)]
            ports = [split_address(address)[1] for address in addresses]
            assert not {7401, *taken} & set(ports)
            # One occupied port is enough for a conflict.
            others.enter_context(listening_socket(addresses[-1], is_bulk=False))
            taken += ports
        again = LocalCluster(config)._own_ports_hint()
        assert f"s/:{ports[0] // 100}/:" in again, "the hint also works after the ports were changed once"


def test_multi_machine_cluster_gets_no_port_change_hint(tmp_path: Path) -> None:
    path = tmp_path / "cluster.ini"
    path.write_text(DEFAULT_CONFIG.read_text("utf-8").replace("127.0.0.1:7424", "10.0.0.5:7424"))
    assert LocalCluster(load_config(path))._own_ports_hint() == ""
    path.write_text(DEFAULT_CONFIG.read_text("utf-8").replace("127.0.0.1:7424", "127.0.0.1:20424"))
    assert LocalCluster(load_config(path))._own_ports_hint() == ""

"""Leftover copies of cluster.ini and of the secret never take precedence over the installed files."""

import shutil
from pathlib import Path

import pytest

from dfs import config as configuration
from dfs.admin.local.new_cluster import cluster_ini
from dfs.cli.context import Cli
from dfs.client import DfsClient
from dfs.client.settings import Settings
from dfs.net.security.secret_file import Secret, SecretState, make_secret, replace_secrets

TEXT = cluster_ini("dfs", ["127.0.0.1"], ["127.0.0.1"], 1)
MOVED = TEXT.replace(":74", ":75")
MASTER_MOVED = TEXT.replace(":7401", ":7501")


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current directory, with the files of `dfs init`, after `dfs install` has copied them."""
    made = tmp_path / "home"
    made.mkdir()
    (made / "cluster.ini").write_text(TEXT)
    make_secret(made / "cluster.secret")
    shutil.copytree(made, tmp_path / "etc")
    monkeypatch.chdir(made)
    monkeypatch.setattr(configuration, "SYSTEM_CONFIG", tmp_path / "etc/cluster.ini")
    monkeypatch.setenv("DFS_SETTINGS", str(tmp_path / "metadata.json"))
    for name in ("DFS_CONFIG", "DFS_KEY_FILE"):
        monkeypatch.delenv(name, raising=False)
    return made


def chosen() -> str:
    cli = Cli()
    cli.command = "status"
    config = cli.cluster_config()
    assert cli.access()[0].secret_file == config.secret_file
    return config.secret_file.parent.name


def rotate() -> None:
    path = configuration.SYSTEM_CONFIG.with_name("cluster.secret")
    replace_secrets(path, [Secret(1, bytes(32), SecretState.CURRENT)])


def test_identical_copy_yields_silently(capsys: pytest.CaptureFixture[str]) -> None:
    assert (chosen(), capsys.readouterr().err) == ("etc", "")


@pytest.mark.parametrize("text", [f"{TEXT}rack = east\n", MASTER_MOVED])
def test_different_copy_is_named_once(home: Path, capsys: pytest.CaptureFixture[str], text: str) -> None:
    configuration.SYSTEM_CONFIG.write_text(text)
    assert chosen() == "etc"
    (line,) = capsys.readouterr().err.splitlines()
    assert f"using {configuration.SYSTEM_CONFIG} instead of {home}/cluster.ini" in line


def test_secret_from_before_a_rotation_is_named(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    rotate()
    assert chosen() == "etc"
    assert f"{home}/cluster.secret" in capsys.readouterr().err


def test_remembered_copy_yields_too(home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Settings(config=str(home / "cluster.ini")).save(tmp_path / "metadata.json")
    monkeypatch.chdir(tmp_path)
    assert chosen() == "etc"


def test_library_follows_the_same_rule(caplog: pytest.LogCaptureFixture) -> None:
    configuration.SYSTEM_CONFIG.write_text(MASTER_MOVED)
    with DfsClient.connect() as client:
        assert client.access.masters == ("127.0.0.1:7501",)
    assert "leftover_config" in caplog.text


def test_named_copy_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DFS_CONFIG", "cluster.ini")
    assert chosen() == "home"


@pytest.mark.parametrize("text", [MOVED, TEXT.replace("name = dfs", "name = other")])
def test_file_of_another_cluster_is_used(capsys: pytest.CaptureFixture[str], text: str) -> None:
    configuration.SYSTEM_CONFIG.write_text(text)
    rotate()
    assert (chosen(), capsys.readouterr().err) == ("home", "")


def test_file_that_shares_only_the_secret_is_used_with_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    """It may describe a clone of the installed cluster, and a command for the clone must not reach the original."""
    configuration.SYSTEM_CONFIG.write_text(MOVED)
    assert chosen() == "home"
    assert f"no address in common with {configuration.SYSTEM_CONFIG}" in capsys.readouterr().err


def test_file_with_relative_data_directories_is_used(home: Path) -> None:
    """Its copy in /etc/dfs can serve mounts, but names other directories than those that hold the data."""
    for path in (home / "cluster.ini", configuration.SYSTEM_CONFIG):
        path.write_text(TEXT.replace("/var/lib/dfs/", ""))
    assert chosen() == "home"


def test_copy_is_used_if_the_installed_secret_cannot_be_read() -> None:
    configuration.SYSTEM_CONFIG.with_name("cluster.secret").unlink()
    assert chosen() == "home"


def test_invalid_installed_file_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    configuration.SYSTEM_CONFIG.write_text("[cluster")
    assert chosen() == "home"
    assert f"{configuration.SYSTEM_CONFIG}: line 1" in capsys.readouterr().err

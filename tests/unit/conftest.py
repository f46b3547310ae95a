"""Unit test fixtures: fsync is disabled, and `run` executes a CLI command against the in-memory `client`."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import cast

import pytest
from click.testing import CliRunner, Result

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client import DfsClient
from dfs.testing.memory_client import MemoryClient


@pytest.fixture(autouse=True)
def quick_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make fsync and fdatasync no-ops. Tests of durability install their own replacements."""
    monkeypatch.setattr(os, "fsync", lambda _fd: None)
    monkeypatch.setattr(os, "fdatasync", lambda _fd: None)


@pytest.fixture
def client() -> MemoryClient:
    return MemoryClient()


@pytest.fixture
def run(client: MemoryClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Result]:
    """Return a function that runs one command. Only the settings file persists between commands."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dfs.config.SYSTEM_CONFIG", tmp_path / "etc" / "cluster.ini")  # ignore the host's configuration
    runner = CliRunner(env={"DFS_SETTINGS": str(tmp_path / "metadata.json")})

    def run_command(*arguments: str | Path, stdin: bytes = b"", connected: bool = True) -> Result:
        context = Cli(client=cast(DfsClient, client) if connected else None)
        result = runner.invoke(cli, [str(argument) for argument in arguments], input=stdin, obj=context)
        if result.exception is not None and not isinstance(result.exception, SystemExit):
            raise result.exception
        return result

    return run_command

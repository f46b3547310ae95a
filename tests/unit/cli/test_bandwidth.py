"""`--bwlimit` limits put, get and sync."""

import os

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.config import KIB
from dfs.net.blocking.pacing import Pacer
from tests.support.in_process.cluster import MemoryCluster

SIZES = (1, 3 * KIB, 40 * KIB, 1100 * KIB)


@pytest.mark.parametrize(
    "words", ["put -r tree /copy", "get -r /tree copy", "sync tree dfs:/copy", "sync dfs:/tree copy"]
)
def test_the_limit_covers_small_and_large_files(tmp_path, monkeypatch, words):
    counted = []
    monkeypatch.setattr(Pacer, "consume", lambda pacer, size: counted.append((pacer._rate, size)) or size)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tree").mkdir()
    for size in SIZES:
        (tmp_path / "tree" / str(size)).write_bytes(os.urandom(size))
    with MemoryCluster(tmp_path) as cluster:
        monkeypatch.setattr(Cli, "access", lambda _: (cluster.access(), 60.0))
        for command in ("put -r tree /tree --bwlimit 0", f"{words} --bwlimit 500"):
            assert not counted
            context = Cli(environ={"DFS_SETTINGS": str(tmp_path / "metadata.json")})
            result = CliRunner().invoke(cli, command.split(), obj=context, catch_exceptions=False)
            assert result.exit_code == 0, result.output
    assert {rate for rate, _ in counted} == {500 * KIB}
    assert sum(size for _, size in counted) > sum(SIZES)

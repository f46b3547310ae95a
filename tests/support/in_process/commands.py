"""Run `dfs` commands in this process against an in-process cluster, at any feature level."""

from pathlib import Path

from click.testing import CliRunner, Result

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client import DfsClient
from tests.support.in_process.cluster import MemoryCluster


class Dfs:
    """The `dfs` command, bound to a client."""

    def __init__(self, client: DfsClient) -> None:
        self._client = client

    def __call__(self, *arguments: str) -> bytes:
        """Run a command that must succeed, and return its stdout."""
        result = self._run(arguments)
        assert result.exit_code == 0, result.stderr
        return result.stdout_bytes

    def warnings(self, *arguments: str) -> str:
        """Run a command that must succeed, and return its stderr."""
        result = self._run(arguments)
        assert result.exit_code == 0, result.stderr
        return result.stderr

    def error(self, *arguments: str) -> str:
        """Run a command that must fail, and return its stderr."""
        result = self._run(arguments)
        assert result.exit_code != 0, result.output
        return result.stderr

    def _run(self, arguments: tuple[str, ...]) -> Result:
        return CliRunner().invoke(cli, arguments, obj=Cli(client=self._client), catch_exceptions=False)


def cluster_at_level(directory: Path, level: int) -> MemoryCluster:
    """Start a cluster whose upgrade has stopped at a feature level."""
    return MemoryCluster(directory, level=level)

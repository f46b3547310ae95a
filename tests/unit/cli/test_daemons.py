"""The options of `dfs chunk` reach the daemon."""

import pytest
from click.testing import CliRunner

from dfs.cli.exit_codes import EXIT_CONFIG
from dfs.cli.group import cli
from dfs.config import DEFAULT_CONFIG


@pytest.mark.parametrize(("rack", "exit_code"), [("node-7.example", 0), ("", EXIT_CONFIG), ("a b", EXIT_CONFIG)])
def test_rack_option_replaces_the_rack_of_the_section(rack, exit_code, monkeypatch):
    started = []
    monkeypatch.setattr("dfs.cli.cluster.daemons._prepare", lambda _: None)  # it changes the umask
    monkeypatch.setattr(
        "dfs.cli.cluster.daemons.run_chunk_server", lambda config, name: started.append(config.chunk_server(name).rack)
    )
    result = CliRunner().invoke(cli, ["chunk", "--config", str(DEFAULT_CONFIG), "--name", "c2", "--rack", rack])
    assert (result.exit_code, started) == (exit_code, [] if exit_code else [rack]), result.output

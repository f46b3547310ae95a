"""A recovery step on the wrong machine names the right one."""

from click.testing import CliRunner

from dfs.admin.local.new_cluster import cluster_ini
from dfs.cli.group import cli


def test_export_of_another_machines_directory_names_that_machine(tmp_path, monkeypatch):
    monkeypatch.setattr("dfs.admin.recovery.exports.is_own_address", lambda address: address.startswith("host1:"))
    config, hosts = tmp_path / "cluster.ini", ["host1", "host2", "host3"]
    config.write_text(cluster_ini("dfs", hosts, hosts, 3).replace("/var/lib/dfs", str(tmp_path)))
    for name, reason in ("m3", "master m3 is on host3"), ("m1", "is not the data directory of a master"):
        result = CliRunner().invoke(cli, ["--config", str(config), "admin", "export", "--folder", f"{tmp_path}/{name}"])
        assert (result.exit_code, reason in result.stderr) == (3, True), result.output

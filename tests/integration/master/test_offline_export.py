"""A master's state can be exported from its data directory while no master is running."""

import io
import json
from pathlib import Path

import pytest

from dfs.master.backup.offline_exports import REQUEST_FILE
from dfs.testing.cluster import ClusterUnderTest, wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]


def records(export: bytes) -> list[bytes]:
    """Return an export's records without the header, trailer, and the records that change in an idle cluster."""
    # An export's own pin follows its checkpoint.
    volatile = {"session", "writer", "backups", "kept_copies", "history", "clock"}
    return [line for line in export.splitlines()[1:-1] if json.loads(line)["type"] not in volatile]


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_offline_export_of_a_killed_leader_has_everything_acknowledged(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, chunk_servers=2, settings={"replication": "2"}) as cluster:
        with cluster.client() as client:
            client.put(io.BytesIO(b"first"), "/before/file", parents=True)
            assert cluster.run_cli("admin", "checkpoint", "--all").returncode == 0
            client.put(io.BytesIO(b"second"), "/after/file", parents=True)
        leader = cluster.config.master(cluster.leader())
        wait_until(
            lambda: any("options_set" in cluster.log_of(master.name) for master in cluster.config.masters),
            30,
            "the leader has applied the options of cluster.ini",
        )
        for server in cluster.config.chunk_servers:
            cluster.stop(server.name)  # nothing changes the state from here on
        running = cluster.run_cli("admin", "export")
        assert running.returncode == 0, running.stderr
        in_use = cluster.run_cli("admin", "export", "--folder", str(leader.data_dir))
        assert (in_use.returncode, b"stop its master first" in in_use.stderr) == (6, True), in_use.stderr
        for master in cluster.config.masters:
            cluster.kill(master.name)
        before = contents(leader.data_dir)
        saved = cluster.run_cli("admin", "export", "--folder", str(leader.data_dir), str(tmp_path / "state.jsonl"))
        assert saved.returncode == 0, saved.stderr
        assert records((tmp_path / "state.jsonl").read_bytes()) == records(running.stdout)
        after = contents(leader.data_dir)
        assert after.pop(leader.data_dir / REQUEST_FILE), "the export asks the master to pin its chunks"
        assert after == before, "the export modifies nothing else"
        elsewhere = cluster.run_cli("admin", "export", "--folder", str(tmp_path))
        assert elsewhere.returncode == 3
        for master in cluster.config.masters:
            master.data_dir.rename(master.data_dir.with_suffix(".old"))
        assert cluster.run_cli("admin", "import", str(tmp_path / "state.jsonl")).returncode == 0
        cluster.up()
        with cluster.client() as client:
            assert b"".join(client.read("/after/file")) == b"second"

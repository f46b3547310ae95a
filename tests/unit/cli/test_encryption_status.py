"""`status` and `key create` report the nodes that accept plaintext."""

import json
from collections.abc import Callable

from click.testing import Result

from dfs.errors import ConnectionFailed
from dfs.net.messages import TransportStatus
from dfs.testing.memory_client import MemoryClient

Run = Callable[..., Result]
ENCRYPTED = TransportStatus(True, False, ((0, b""),), 0, ())


def encrypt_all_but(client: MemoryClient, *plaintext: str) -> None:
    reply = client.cluster_status()
    names = [*client.access.masters, "m1", "m2", "m3", *(server.info.name for server in reply.servers)]
    client.inspection.transports = {name: ENCRYPTED for name in names if name not in plaintext}


def test_status_says_whether_any_node_accepts_plaintext(client: MemoryClient, run: Run) -> None:
    encrypt_all_but(client)
    assert run("status").output.endswith("\nencryption: TLS is required by all nodes\n")
    encrypt_all_but(client, "c2")
    assert run("status").output.endswith("\nencryption: plaintext is accepted by c2\n")
    client.inspection.transports = {**client.inspection.transports, "c2": ConnectionFailed("refused")}
    found = json.loads(run("status", "--json").output)["encryption"]
    assert found == {"accepts_plaintext": None, "plaintext_nodes": [], "unknown_nodes": ["c2"]}


def test_key_is_not_created_while_a_remote_node_accepts_plaintext(client: MemoryClient, run: Run) -> None:
    encrypt_all_but(client, "m2:7400")
    result = run("key", "create", "alice", "--path", "/data", "--rights", "read")
    assert result.exit_code == 1
    assert "plaintext is accepted by m2:7400; set encrypt = yes" in result.output

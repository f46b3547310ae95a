"""The HTTP server follows its host name, unless that would expose plaintext to the network."""

import socket
from unittest import mock

import pytest

from dfs.http import server
from dfs.net import sockets
from dfs.net.resolver import ResolvedAddress


@pytest.mark.parametrize(
    ("new", "expected"), [("127.0.0.3", ["127.0.0.1", "127.0.0.3"]), ("198.18.0.1", ["127.0.0.1"])]
)
def test_workers_restart_on_the_new_address(monkeypatch: pytest.MonkeyPatch, new: str, expected: list[str]) -> None:
    hosts, bound = ["127.0.0.1"], list[tuple[str, int]]()

    def resolve(_host: str, _wait_s: float) -> tuple[ResolvedAddress]:
        return (ResolvedAddress(socket.AF_INET, socket.SOCK_STREAM, 6, (hosts[-1], 0)),)

    def start_worker(_factory: object, _options: object, listener: socket.socket, _number: int) -> mock.Mock:
        bound.append(listener.getsockname())
        return mock.Mock()

    def wait(*_: object) -> list[object]:
        hosts.append(new)
        if len(hosts) > 2 * sockets.STABLE_CHECKS:
            raise KeyboardInterrupt
        return []

    monkeypatch.setattr(sockets.NAMES, "resolve", resolve)
    monkeypatch.setattr(sockets, "_is_local", lambda _: True)
    monkeypatch.setattr(server, "_Worker", start_worker)
    monkeypatch.setattr(server, "wait", wait)
    server.serve(mock.Mock(), server.ServerOptions(role="s3", address="node1:0"), lambda _: None)
    assert [host for host, _ in bound] == expected
    assert len({port for _, port in bound}) == 1

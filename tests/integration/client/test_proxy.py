"""A client reaches a private cluster through a SOCKS5 proxy."""

import json
import os
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace

import pytest

from dfs.admin.local.ports import free_ports
from dfs.client import ClusterAccess, DfsClient
from dfs.client.settings import Settings
from dfs.config import MIB
from dfs.errors import ConfigError, ConnectionFailed
from dfs.net.blocking.proxy import connect_through
from dfs.rules.addresses import split_address
from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until
from tests.support import ssh
from tests.support.chaos.namespaces import Namespaces, is_permitted
from tests.support.in_process.cluster import MemoryCluster
from tests.support.slow_proxy import SlowProxy

pytestmark = pytest.mark.long

DATA = os.urandom(3 * MIB)


def test_all_connections_use_the_proxy_also_after_pickling_and_with_a_key(tmp_path):
    with (
        MemoryCluster(tmp_path) as cluster,
        SlowProxy() as proxy,
        DfsClient(replace(cluster.access(), proxy=proxy.url)) as client,
        pickle.loads(pickle.dumps(client)) as copy,
        client.as_key(client.keys.create("pc", "/", "read,list,write")) as user,
    ):
        for each in (client, copy, user):
            proxy.accepted.clear()
            each.put(DATA, "/file", overwrite=True)
            assert each.read_file("/file")[1] == DATA
            assert min(proxy.accepted["up"], proxy.accepted["down"]) > len(DATA)


def test_the_proxy_resolves_host_names(tmp_path):
    with MemoryCluster(tmp_path) as cluster, SlowProxy() as proxy, cluster.client() as admin:
        address = f"master.invalid:{split_address(admin.access.masters[0])[1]}"
        key = admin.keys.key_file(admin.keys.create("pc", "/", "read,list")).key
        with DfsClient(ClusterAccess(key.cluster, (address,), key=key, proxy=proxy.url)) as client:
            assert client.exists("/")
        assert proxy.targets[0] == address


def test_errors_tell_a_missing_proxy_from_a_missing_node(tmp_path, monkeypatch):
    unused = f"127.0.0.1:{free_ports(1)[0]}"
    with MemoryCluster(tmp_path) as cluster, SlowProxy() as proxy:
        for url, text in ((f"socks5://{unused}", "is not reachable"), (proxy.url, "cannot reach it")):
            with DfsClient(replace(cluster.access(), masters=(unused,), proxy=url)) as client:
                monkeypatch.setattr(client._core.masters, "_unreachable_grace_s", 0.0)
                with pytest.raises(ConnectionFailed, match=f"the proxy {url} {text}"):
                    client.stat("/")


def test_a_client_that_has_used_the_proxy_waits_for_its_restart(tmp_path, monkeypatch):
    (port,), refusals = free_ports(1), []

    def count_refusal(*arguments):
        try:
            return connect_through(*arguments)
        except ConnectionFailed:
            refusals.append(arguments)
            raise

    monkeypatch.setattr("dfs.net.blocking.stream.connect_through", count_refusal)
    with (
        MemoryCluster(tmp_path) as cluster,
        DfsClient(replace(cluster.access(), proxy=f"socks5://127.0.0.1:{port}"), timeout_s=WAIT_S) as client,
        ThreadPoolExecutor(1) as pool,
    ):
        monkeypatch.setattr(client._core.masters, "_unreachable_grace_s", 0.0)
        with SlowProxy(port=port):
            client.stat("/")
        stat = pool.submit(client.stat, "/")
        wait_until(lambda: len(refusals) > 3 or stat.done(), WAIT_S, "the client has tried several times")
        with SlowProxy(port=port):
            assert stat.result(WAIT_S).path == "/"


@pytest.mark.parametrize("url", ["127.0.0.1:1080", "http://a:1", "socks5://a", "socks5://me:secret@a:1"])
def test_an_invalid_proxy_is_refused(url, tmp_path):
    with pytest.raises(ConfigError, match="socks5://"):
        Settings(proxy=url)
    with pytest.raises(ConfigError):
        ClusterAccess("test", ("a:1",), tmp_path, proxy=url)


def test_doctor_with_a_key_reports_a_chunk_server_that_only_this_machine_cannot_reach(tmp_path):
    with MemoryCluster(tmp_path) as cluster, cluster.client() as admin:
        admin.keys.key_file(admin.keys.create("pc", "/", "read")).write(tmp_path / "pc.key")
        command = [sys.executable, "-P", "-m", "dfs", "--key-file", str(tmp_path / "pc.key"), "doctor", "--json"]
        environ = {**os.environ, "DFS_SETTINGS": str(tmp_path / "metadata.json")}
        for stopped, failed in ((None, []), ("c2", ["server_unreachable_from_client"])):
            if stopped:
                cluster.chunk_server(stopped).stop()  # the leader does not notice
            done = subprocess.run(command, env=environ, capture_output=True, check=False)
            findings = json.loads(done.stdout)["findings"]
            assert [it["code"] for it in findings if it["level"] == "FAIL"] == failed
            assert findings[-1]["what"] == f"reaches {3 - len(failed)} of 3 chunk servers"
            assert done.returncode == len(failed)


@pytest.mark.full
@pytest.mark.timeout(300)
def test_put_get_failover_and_doctor_through_real_ssh(tmp_path):
    if not (ssh.is_available() and is_permitted()):
        pytest.skip("needs root, network namespaces, and the client and server of OpenSSH")
    nodes = ("m1", "m2", "m3", "c1", "c2", "c3", "c4")
    with ExitStack() as stack:
        spaces = stack.enter_context(Namespaces(["servers", "gateway", "pc"]))
        hosts, launchers = (
            dict.fromkeys(nodes, spaces.address("servers")),
            dict.fromkeys(nodes, spaces.launcher("servers")),
        )
        cluster = ClusterUnderTest(tmp_path, settings={"encrypt": "yes"}, hosts=hosts, launchers=launchers)
        with stack.enter_context(cluster).client() as admin:
            admin.keys.key_file(admin.keys.create("pc", "/", "read,list,write")).write(tmp_path / "pc.key")
            admin.put(DATA, "/first")  # without any file, a new leader waits for every chunk server
        pc, gateway = spaces.network_launcher("pc"), spaces.address("gateway")
        subprocess.run([*pc, "ip", "route", "add", "unreachable", spaces.address("servers")], check=True)
        stack.enter_context(ssh.ssh_server(tmp_path, spaces.network_launcher("gateway"), gateway))
        stack.enter_context(ssh.ssh_tunnel(tmp_path, pc, gateway))
        command, environ = [*pc, sys.executable, "-m", "dfs"], {"DFS_SETTINGS": str(tmp_path / "metadata.json")}
        environ["PATH"] = os.environ["PATH"]

        def dfs(*words, code=0):
            done = subprocess.run([*command, *words], env=environ, cwd=tmp_path, capture_output=True, check=False)
            assert done.returncode == code, done
            return done.stdout

        dfs("--timeout", "1", "login", "pc.key", code=4)
        dfs("config", "proxy", ssh.PROXY)
        dfs("login", "pc.key")
        assert b"reaches 4 of 4 chunk servers" in dfs("doctor")
        with subprocess.Popen([*command, "put", "-", "/file"], env=environ, stdin=subprocess.PIPE) as put:
            put.stdin.write(DATA)
            cluster.kill(cluster.leader())
            cluster.kill("c1")
            put.stdin.write(DATA)
            put.stdin.close()
            assert put.wait(WAIT_S) == 0
        dfs("get", "/file", "copy")
        assert (tmp_path / "copy").read_bytes() == 2 * DATA
        assert "c1" in str(json.loads(dfs("doctor", "--strict", "--json", code=1))["findings"])

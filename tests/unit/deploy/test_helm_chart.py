"""The Helm chart renders a configuration and commands that dfs accepts. `make kubernetes` runs it on a real cluster."""

import base64
import json
import os
import subprocess
from pathlib import Path

import click
import pytest
import yaml

import dfs
from dfs.cli.group import MainGroup
from dfs.config import parse_config
from dfs.csi.__main__ import roles
from dfs.net.security.secret_file import secret_mode_for
from dfs.s3.credentials import parse_credentials
from tests.support.kubernetes.api_server import running_api_server
from tests.support.kubernetes.chart import CHART, helm, needs_helm, pods_of, render

pytestmark = needs_helm

EVERY_OPTION = {
    "clusterSecret": {"existingSecret": "own"},
    "config": {"chunk_size": "16 MiB", "balance": False, "disk_reserve": 10 << 30, "repair_rate": 2 << 20},
    "network": {"bindAddress": "[::]", "clusterDomain": "k8s.example"},
    "paused": ["dfs-master-4"],
    "masters": {"replicas": 5, "antiAffinity": "preferred", "podLabels": {"app.kubernetes.io/name": "other"}},
    "chunkServers": {"persistence": {"storageClass": "-"}, "tolerations": [{"operator": "Exists"}]},
    "s3": {
        "root": "/it's: a `dir`",
        "buckets": ["photos", {"name": "a.b", "policy": "download"}],
        "credentials": {"accessKeyId": "admin", "secretAccessKey": "a \"b\": 'c' $(d)"},
        "tlsSecret": "s3-tls",
        "extraArgs": ["--domain=s3.example.com"],
        "users": [
            {
                "name": "app",
                "accessKeyId": "app",
                "secretAccessKey": "a#b;c=d'e",
                "rights": "read,write",
                "bucket": "a.b",
            },
            {"name": "viewer", "accessKeyId": "viewer", "secretAccessKey": "12345678", "rights": "read", "bucket": "*"},
        ],
        "ingress": {"host": "files.example.com", "className": "nginx", "tlsSecret": "public-tls"},
        "extraEnv": [{"name": "TZ", "value": "UTC"}],
        "extraVolumes": [{"name": "extra", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "extra", "mountPath": "/extra"}],
    },
    "web": {"url": "https://dfs.example.com", "tlsSecret": "web-tls"},
    "exports": {"existingClaim": "exports"},
    "serviceMonitor": {"enabled": True, "interval": "30s", "labels": {"release": "prometheus"}},
}
CSI = {"csi": {"enabled": True}}
CRITICAL, NO_CLASS = "system-cluster-critical", {"priorityClassName": ""}
OWN_SECRET = {"clusterSecret": {"existingSecret": "own"}}


def config_of(objects):
    return parse_config(objects["ConfigMap/dfs-config"]["data"]["cluster.ini"], Path("/etc/dfs/config/cluster.ini"))


def commands_of(container, directory, **variables):
    """Run a container's command with stubs of `dfs` and `sleep`, and return their command lines.

    `sleep` ends every pause.
    """
    record = f'{{ printf "%s\\t" "${{0##*/}}" "$@"; echo; }} >>{directory}/calls'
    for name, action in {"dfs": "true", "sleep": f"rm {directory}/*.paused"}.items():
        (directory / name).write_text(f"#!/bin/sh\n{record}\n{action}\n")
        (directory / name).chmod(0o755)
    (directory / "calls").write_text("")
    environment = {"PATH": f"{directory}:{os.environ['PATH']}", "DFS_CONFIG": f"{directory}/cluster.ini", **variables}
    subprocess.run([*container["command"], *container.get("args", ())], env=environment, check=True, timeout=30)
    return [line.split("\t")[:-1] for line in (directory / "calls").read_text().splitlines()]


def parsed(line):
    """Return the parameters that the real command reads from a command line."""
    command, arguments = MainGroup(), line[1:]
    while isinstance(command, click.Group):
        command = command.get_command(click.Context(command), arguments.pop(0))
    return command.make_context("dfs", arguments).params


@pytest.fixture(scope="module")
def default():
    return render({})


@pytest.fixture(scope="module")
def custom():
    return render(EVERY_OPTION)


@pytest.mark.parametrize("values", [{}, EVERY_OPTION], ids=["default", "custom"])
def test_helm_lint_passes(values):
    result = helm("lint", "--strict", values=values)
    assert result.returncode == 0, result.stdout + result.stderr


def test_chart_has_the_version_of_dfs():
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == dfs.__version__


def test_cluster_ini_is_valid_and_names_the_pods(default, custom):
    for objects, domain in ((default, "cluster.local"), (custom, "k8s.example")):
        config, addresses = config_of(objects), {}
        assert (config.encrypt, config.warnings) == (True, ())
        for name in ("dfs-master", "dfs-chunk"):
            spec = objects[f"StatefulSet/{name}"]["spec"]
            service = objects[f"Service/{spec['serviceName']}"]["spec"]
            assert (service["clusterIP"], service["publishNotReadyAddresses"]) == ("None", True)
            ports = {it["name"]: it["containerPort"] for it in spec["template"]["spec"]["containers"][0]["ports"]}
            for pod in (f"{name}-{number}" for number in range(spec["replicas"])):
                addresses[pod] = f"{pod}.{spec['serviceName']}.storage.svc.{domain}:{ports['rpc']}"
                assert config.nodes[pod].metrics_address.endswith(f":{ports['metrics']}")
        assert {name: node.address for name, node in config.nodes.items()} == addresses
    assert (config.chunk_size, config.balance, config.disk_reserve) == (16 << 20, False, 10 << 30)
    assert config.repair_rate == 2 << 20


def test_dfs_accepts_the_commands_of_the_containers(default, custom, tmp_path):
    pods = pods_of(default)
    (line,) = commands_of(pods["chunk"]["spec"]["containers"][0], tmp_path, POD_NAME="dfs-chunk-1", RACK="n" * 253)
    assert parsed(line) == {"name": "dfs-chunk-1", "rack": "n" * 64}
    for component in ("s3", "web"):
        (line,) = commands_of(pods[component]["spec"]["containers"][0], tmp_path)
        assert parsed(line)["plain"]
    pods = pods_of(custom)
    wait, create = map(parsed, commands_of(pods["s3"]["spec"]["initContainers"][0], tmp_path))
    assert wait["paths"] == ("/",)
    assert create["paths"] == ("/it's: a `dir`", "/it's: a `dir`/photos", "/it's: a `dir`/a.b")
    (line,) = commands_of(pods["export"]["spec"]["containers"][0], tmp_path)
    assert parsed(line)["force"]


def test_paused_pod_waits_before_it_starts_its_daemon(custom, tmp_path):
    for name in custom["ConfigMap/dfs-config"]["data"]:
        (tmp_path / name).touch()
    container = pods_of(custom)["master"]["spec"]["containers"][0]
    assert commands_of(container, tmp_path, POD_NAME="dfs-master-0") == [["dfs", "master", "--name", "dfs-master-0"]]
    assert [line[0] for line in commands_of(container, tmp_path, POD_NAME="dfs-master-4")] == ["sleep", "dfs"]


def test_only_settings_restart_pods(default):
    before = pods_of(default)
    assert (
        pods_of(render({"chunkServers": {"replicas": 4}, "masters": {"replicas": 5}, "paused": ["dfs-chunk-0"]}))
        == before
    )
    after = pods_of(render({"config": {"trash_keep": "1 d"}}))
    assert [component for component in before if after[component] == before[component]] == []


def test_only_readiness_depends_on_other_pods(default):
    for component, pod in pods_of(default).items():
        probes = {key: it["httpGet"]["path"] for key, it in pod["spec"]["containers"][0].items() if "Probe" in key}
        assert probes.pop("readinessProbe", None) == (None if component == "web" else "/-/ready")
        assert probes == {"startupProbe": "/-/live", "livenessProbe": "/-/live"}


def test_dfs_accepts_the_mode_of_the_mounted_secret(custom):
    for pod in pods_of(custom).values():
        (volume,) = (it["secret"] for it in pod["spec"]["volumes"] if it["name"] == "cluster-secret")
        assert volume["secretName"] == "own"
        assert secret_mode_for(volume["defaultMode"], 0, pod["spec"]["securityContext"]["runAsUser"]) is None
    assert "Secret/dfs-cluster-secret" not in custom


def test_generated_secret_is_neither_deleted_nor_replaced(default):
    secret = default["Secret/dfs-cluster-secret"]
    assert (secret["metadata"]["annotations"]["helm.sh/resource-policy"], secret["immutable"]) == ("keep", True)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"masters": {"replicas": 2}}, "/masters/replicas"),
        ({"chunkServers": {"replicas": 2}}, "less than config.replication"),
        ({"chunkServer": {"replicas": 4}}, "chunkServer"),
        ({"config": {"encrypt": False}}, "encrypt"),
        ({"config": {"trash_keep": "1 d\nfsync = no"}}, "/config/trash_keep"),
        ({"s3": {"buckets": ["../etc"]}}, "/s3/buckets/0"),
        ({"s3": {"buckets": [{"name": "../etc"}]}}, "/s3/buckets/0/name"),
        ({"s3": {"buckets": [{"policy": "public"}]}}, "missing property 'name'"),
        ({"s3": {"buckets": [{"name": "abc", "policy": "custom"}]}}, "/s3/buckets/0/policy"),
        ({"s3": {"buckets": [{"name": "abc", "purge": True}]}}, "purge"),
        ({"s3": {"buckets": [{"name": "abc"}, {"name": "abc", "policy": "public"}]}}, "two policies for abc"),
        ({"s3": {"buckets": [{"name": "abc", "policy": "public"}, {"name": "abc"}]}}, "two policies for abc"),
        ({"s3": {"credentials": {"accessKeyId": "admin"}}}, "set both"),
        ({"csi": {"bytesPerInode": "16Ki"}}, "/csi/bytesPerInode"),
        ({"paused": ["dfs-chunk-3"]}, "not a master or chunk server pod"),
    ],
)
def test_invalid_values_are_refused(values, message):
    result = helm("template", "dfs", values=values)
    assert result.returncode != 0
    assert message in result.stderr


@pytest.mark.parametrize("key", ["wait_for_chunk_servers", "hard_mounts", "compliance_consent"])
def test_a_protection_is_on_unless_the_values_turn_it_off(key):
    values = {"clusterSecret": {"existingSecret": "own"}}, {"config": {key: False}}
    assert [getattr(config_of(render(one)), key) for one in values] == [True, False]


def test_users_become_a_credentials_file_of_the_gateways_and_the_dashboard(custom):
    choices = parse_credentials(base64.b64decode(custom["Secret/dfs-s3-users"]["data"]["credentials"]), "file")
    assert [(it.key, it.secret, it.path) for it in choices] == [
        ("app", "a#b;c=d'e", "/it's: a `dir`/a.b"),
        ("viewer", "12345678", "/it's: a `dir`"),
    ]
    for component in ("s3", "web"):
        (container,) = pods_of(custom)[component]["spec"]["containers"]
        assert "--credentials=/etc/dfs/users/credentials" in container["args"]
        assert {"name": "users", "mountPath": "/etc/dfs/users", "readOnly": True} in container["volumeMounts"]


def test_extra_volumes_and_variables_reach_only_their_pods(custom):
    for component, pod in pods_of(custom).items():
        (container,) = pod["spec"]["containers"]
        lists = pod["spec"]["volumes"], container["volumeMounts"], container["env"]
        assert [any(it["name"] in ("extra", "TZ") for it in one) for one in lists] == [component == "s3"] * 3


def test_ingress_and_service_monitor_are_optional_and_name_existing_services(default, custom):
    assert not [name for name in default if name.startswith(("Ingress/", "ServiceMonitor/"))]
    (rule,) = custom["Ingress/dfs-s3"]["spec"]["rules"]
    assert rule["http"]["paths"][0]["backend"]["service"] == {"name": "dfs-s3", "port": {"number": 9000}}
    assert f"--server-name={rule['host']}" in pods_of(custom)["s3"]["spec"]["containers"][0]["args"]
    web = pods_of(render({"web": {"ingress": {"host": "dfs.example.com", "tlsSecret": "tls"}}}))["web"]
    assert "--url=https://dfs.example.com" in web["spec"]["containers"][0]["args"]
    monitor = custom["ServiceMonitor/dfs-metrics"]
    scraped = [
        name
        for name, it in custom.items()
        if it["kind"] == "Service"
        and monitor["spec"]["selector"]["matchLabels"].items() <= it["metadata"]["labels"].items()
        and any(port["name"] == monitor["spec"]["endpoints"][0]["port"] for port in it["spec"]["ports"])
    ]
    assert sorted(scraped) == ["Service/dfs-chunk", "Service/dfs-master", "Service/dfs-s3-metrics"]
    assert monitor["metadata"]["labels"]["release"] == "prometheus"
    (relabeling,) = monitor["spec"]["endpoints"][0]["relabelings"]
    assert (relabeling["targetLabel"], relabeling["replacement"]) == ("dfs_cluster", "storage/dfs")


def test_values_of_the_first_chart_render_the_same_objects(default):
    """`helm upgrade --reuse-values` gives the templates none of the newer defaults."""
    missing = dict.fromkeys(("extraEnv", "extraVolumes", "extraVolumeMounts"))
    values = dict.fromkeys(("masters", "chunkServers", "exports"), missing) | {"serviceMonitor": None, "csi": None}
    values |= {"s3": missing | dict.fromkeys(("users", "usersSecret", "ingress")), "web": missing | {"ingress": None}}
    assert pods_of(render(values)) == pods_of(default)


def test_one_value_adds_the_driver_and_only_its_controller_has_the_cluster_secret(default):
    objects = render(CSI | dict.fromkeys(("masters", "chunkServers"), NO_CLASS))
    assert objects["StorageClass/dfs"]["provisioner"] == objects["CSIDriver/dfs.csi"]["metadata"]["name"]
    pods = pods_of(objects)
    assert {name: pods.pop(name) for name in pods_of(default)} == pods_of(default)
    containers = {it["name"]: it for pod in pods.values() for it in pod["spec"]["containers"]}
    assert containers.keys() == {"controller", "provisioner", "resizer", "node", "mounts"}
    assert [name for name, it in containers.items() if "cluster-secret" in json.dumps(it)] == ["controller"]
    assert [name for name, pod in pods.items() if "cluster-secret" in json.dumps(pod)] == ["csi-controller"]
    assert "secrets" not in json.dumps(objects["ClusterRole/dfs-csi-controller"]["rules"])
    assert objects["DaemonSet/dfs-csi-mounts"]["spec"]["updateStrategy"] == {"type": "OnDelete"}
    given = {}
    for name, command in roles.commands.items():
        role, *arguments = containers[name]["args"]
        given[role] = command.make_context(role, arguments).params
    assert given["controller"]["masters"] == tuple(it.address for it in config_of(objects).masters)
    assert given["node"]["state"] == given["mounts"]["state"]


def test_an_external_cluster_gets_only_the_driver():
    csi = {"enabled": True, "externalCluster": {"name": "far", "masters": ["a:1", "[::1]:2"]}}
    pods = pods_of(render({"csi": csi, "clusterSecret": {"existingSecret": "own"}}))
    assert pods.keys() == {"csi-controller", "csi-mounts", "csi-node"}
    arguments = pods["csi-controller"]["spec"]["containers"][0]["args"]
    assert arguments[-3:] == ["--cluster=far", "--master=a:1", "--master=[::1]:2"]
    assert "needs csi.enabled" in helm("template", "dfs", values={"csi": csi}).stderr


@pytest.fixture(scope="module")
def with_driver():
    return render(CSI)


@pytest.fixture
def server(with_driver, tmp_path):
    """A Kubernetes cluster without the release."""
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "kube-system"}}
    with running_api_server(tmp_path) as server:
        server.declare_kinds([namespace, *with_driver.values()])
        server.store(namespace)
        yield server


def new_defaults_of(objects):
    """Return the priority classes of the masters and the chunk servers, and the parameters of the StorageClass."""
    classes = [pods_of(objects)[name]["spec"].get("priorityClassName") for name in ("master", "chunk")]
    return *classes, objects["StorageClass/dfs"].get("parameters")


@pytest.mark.parametrize("values", [CSI, CSI | OWN_SECRET], ids=["generated", "own"])
def test_a_new_installation_has_critical_servers_and_a_file_limit_which_upgrades_keep(server, values):
    for _ in ("install", "upgrade"):
        objects = render(values, server)
        assert new_defaults_of(objects) == (CRITICAL, CRITICAL, {"bytesPerInode": "16384"})
        server.store(*objects.values())


def test_an_upgrade_adds_neither_a_priority_nor_a_parameter(server):
    server.store(*render(CSI | dict.fromkeys(("masters", "chunkServers"), NO_CLASS)).values())
    assert new_defaults_of(render(CSI, server)) == (None, None, None)
    reused = {"csi": {"enabled": True, "bytesPerInode": None, "createResourceQuota": None}}
    assert new_defaults_of(render(reused, server)) == (None, None, None)
    result = helm("template", "dfs", values={"csi": {"enabled": True, "bytesPerInode": 4096}}, server=server)
    assert "first run `kubectl delete storageclass dfs`" in result.stderr


def test_a_change_of_the_policies_restarts_the_gateways():
    private, public = (render({"s3": {"buckets": [{"name": "abc", "policy": it}]}}) for it in ("none", "download"))
    assert pods_of(private)["s3"] != pods_of(public)["s3"]


def test_adding_the_driver_restarts_no_pod(server, default):
    server.store(*default.values())
    assert pods_of(default).items() <= pods_of(render(CSI, server)).items()


def test_without_lookup_an_upgrade_is_not_taken_for_an_installation(with_driver):
    assert new_defaults_of(render(CSI | OWN_SECRET)) == (None, None, None)
    assert new_defaults_of(with_driver) == (CRITICAL, CRITICAL, None)


@pytest.mark.parametrize(("value", "text"), [(0, "0"), ("0", "0"), (4 << 20, "4194304")])
def test_values_replace_the_defaults_of_a_new_installation(server, value, text):
    values = {"masters": NO_CLASS, "chunkServers": {"priorityClassName": "own"}}
    objects = render(values | {"csi": {"enabled": True, "bytesPerInode": value}}, server)
    assert new_defaults_of(objects) == (None, "own", {"bytesPerInode": text})


def test_a_quota_without_limits_selects_the_critical_classes(default, with_driver):
    spec = with_driver["ResourceQuota/dfs-critical-pods"]["spec"]
    (scope,) = spec.pop("scopeSelector")["matchExpressions"]
    used = {pod["spec"].get("priorityClassName") for pod in pods_of(with_driver).values()} - {None}
    assert (set(scope["values"]), spec) == (used, {})
    assert "ResourceQuota/dfs-critical-pods" not in render({"csi": {"enabled": True, "createResourceQuota": False}})
    assert "ResourceQuota/dfs-critical-pods" not in default  # the administrator of a namespace may not create one
    assert "priorityClassName" not in json.dumps(default)


def test_the_autoscaler_does_not_evict_the_node_pods_by_default(with_driver):
    key = "cluster-autoscaler.kubernetes.io/enable-ds-eviction"
    own = {key: "true", "other": ""}
    changed = render({"csi": {"enabled": True, "nodes": {"podAnnotations": own}}})
    for name in ("csi-node", "csi-mounts"):
        assert pods_of(with_driver)[name]["metadata"]["annotations"] == {key: "false"}
        assert pods_of(changed)[name]["metadata"]["annotations"] == own


def test_the_node_plugin_may_only_read_volumes_and_create_events(with_driver):
    plugin, mounts = (pods_of(with_driver)[name]["spec"] for name in ("csi-node", "csi-mounts"))
    binding = with_driver["ClusterRoleBinding/dfs-csi-node"]
    assert [it["name"] for it in binding["subjects"]] == [plugin["serviceAccountName"]]
    rules = with_driver[f"ClusterRole/{binding['roleRef']['name']}"]["rules"]
    assert [(*it["verbs"], *it["resources"]) for it in rules] == [("get", "persistentvolumes"), ("create", "events")]
    assert (plugin["automountServiceAccountToken"], mounts["automountServiceAccountToken"]) == (True, False)


def test_the_provisioner_passes_the_name_of_the_claim(with_driver):
    containers = pods_of(with_driver)["csi-controller"]["spec"]["containers"]
    assert [it["name"] for it in containers if "--extra-create-metadata" in it["args"]] == ["provisioner"]

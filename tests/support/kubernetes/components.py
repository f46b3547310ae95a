"""The configuration files and command lines of the Kubernetes components."""

import json
import secrets
import subprocess
from pathlib import Path

from tests.support.kubernetes.programs import CNI_PLUGINS

NODE_NAME = "node"
NODE_ADDRESS = "10.240.0.1"
POD_NETWORK = "10.244.0.0/16"
SERVICE_NETWORK = "10.96.0.0/16"
SANDBOX_IMAGE = "localhost/sandbox:test"
ETCD_URL = "http://127.0.0.1:2379"
RESTART_IF_KILLED = 'while "$@"; [ $? = 137 ]; do :; done'  # a scenario kills the kubelet
# DNS answers are cached for 30 seconds, as in many clusters, so a pod's name resolves to its old address for that long.
COREFILE = """.:53 {{
    bind {address}
    errors
    kubernetes cluster.local in-addr.arpa {{
        kubeconfig {kubeconfig} test
        ttl 30
    }}
    cache 30
}}
"""
CONTAINERD = """version = 2
root = "{directory}/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{sandbox_image}"
restrict_oom_score_adj = true
disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{cni_plugins}"
conf_dir = "{directory}/config/cni"
"""


def kubeconfig(directory: Path) -> Path:
    return directory / "config/kubeconfig"


def control_plane(directory: Path) -> dict[str, list[str]]:
    """Write the credentials, and return the commands that must run before the API server is ready."""
    certificate, key, tokens = _credentials(directory)
    return {
        "containerd": _containerd(directory),
        "etcd": [
            "etcd",
            f"--data-dir={directory}/etcd",
            f"--listen-client-urls={ETCD_URL}",
            f"--advertise-client-urls={ETCD_URL}",
        ],
        "kube-apiserver": [
            "kube-apiserver",
            f"--etcd-servers={ETCD_URL}",
            f"--advertise-address={NODE_ADDRESS}",
            f"--service-cluster-ip-range={SERVICE_NETWORK}",
            f"--tls-cert-file={certificate}",
            f"--tls-private-key-file={key}",
            f"--token-auth-file={tokens}",
            "--authorization-mode=RBAC",
            f"--admission-control-config-file={_admission_config(directory)}",
            "--allow-privileged",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--kubelet-preferred-address-types=InternalIP",
        ],
    }


def api_clients(directory: Path) -> dict[str, list[str]]:
    """Return the commands of the components that connect to the API server."""
    access = f"--kubeconfig={kubeconfig(directory)}"
    corefile = COREFILE.format(address=NODE_ADDRESS, kubeconfig=kubeconfig(directory))
    return {
        "kube-controller-manager": [
            "kube-controller-manager",
            access,
            "--leader-elect=false",
            f"--root-ca-file={directory}/config/api.crt",
            f"--flex-volume-plugin-dir={directory}/volume-plugins",
        ],
        "kube-scheduler": ["kube-scheduler", access, "--leader-elect=false"],
        "kube-proxy": [
            "kube-proxy",
            access,
            f"--cluster-cidr={POD_NETWORK}",
            "--conntrack-max-per-core=0",  # the size of the table belongs to the host
            "--oom-score-adj=0",
        ],
        "coredns": ["coredns", "-conf", str(_write(directory, "Corefile", corefile))],
        "kubelet": [
            *("sh", "-c", RESTART_IF_KILLED, "sh"),
            "kubelet",
            access,
            f"--config={_kubelet_config(directory)}",
            f"--node-ip={NODE_ADDRESS}",
            f"--root-dir={directory}/kubelet",
        ],
    }


def _credentials(directory: Path) -> tuple[Path, Path, Path]:
    """Create one certificate for the API server, and one administrator's token for all its clients."""
    token = secrets.token_hex(16)
    tokens = _write(directory, "tokens.csv", f"{token},admin,admin,system:masters\n")
    certificate, key = directory / "config/api.crt", directory / "config/api.key"
    names = f"subjectAltName=IP:{NODE_ADDRESS},IP:10.96.0.1,DNS:kubernetes.default.svc"
    request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=kubernetes", "-addext", names]
    subprocess.run([*request, "-keyout", key, "-out", certificate], check=True, capture_output=True)
    cluster = {"server": f"https://{NODE_ADDRESS}:6443", "certificate-authority": str(certificate)}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    _write(directory, kubeconfig(directory).name, json.dumps(config)).chmod(0o600)
    return certificate, key, tokens


def _admission_config(directory: Path) -> Path:
    """As on GKE, a pod may have a critical priority class only if a ResourceQuota of its namespace selects that."""
    classes = ["system-node-critical", "system-cluster-critical"]
    scope = {"scopeName": "PriorityClass", "operator": "In", "values": classes}
    version = {"apiVersion": "apiserver.config.k8s.io/v1"}
    limited = [{"resource": "pods", "matchScopes": [scope]}]
    quota = version | {"kind": "ResourceQuotaConfiguration", "limitedResources": limited}
    config = version | {
        "kind": "AdmissionConfiguration",
        "plugins": [{"name": "ResourceQuota", "configuration": quota}],
    }
    return _write(directory, "admission.json", json.dumps(config))


def _containerd(directory: Path) -> list[str]:
    addresses = {"type": "host-local", "subnet": POD_NETWORK, "routes": [{"dst": "0.0.0.0/0"}]}
    network = {"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": addresses}]}
    _write(directory, "cni/pods.conflist", json.dumps(network))
    config = CONTAINERD.format(directory=directory, sandbox_image=SANDBOX_IMAGE, cni_plugins=CNI_PLUGINS)
    return ["containerd", f"--config={_write(directory, 'containerd.toml', config)}"]


def _kubelet_config(directory: Path) -> Path:
    config = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [NODE_ADDRESS],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        "cgroupsPerQOS": False,
        "enforceNodeAllocatable": [],
        "failSwapOn": False,
        "oomScoreAdj": 0,
        "evictionHard": {"nodefs.available": "200Mi"},
        "imageGCHighThresholdPercent": 100,  # a removed image could not be pulled again
        "volumePluginDir": f"{directory}/volume-plugins",
    }
    return _write(directory, "kubelet.json", json.dumps(config))


def _write(directory: Path, name: str, text: str) -> Path:
    path = directory / "config" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path

"""A Kubernetes API server in this process, with just enough for the driver's requests and for Helm's `lookup`."""

import contextlib
import json
import ssl
import threading
from collections.abc import Iterable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from dfs.csi.kubernetes_api import KubernetesApi
from tests.support.frontends.certificate import write_certificate

TOKEN = "token-of-the-test"


class ApiServer(ThreadingHTTPServer):
    """`objects` has them by path. With `failure`, each request gets that status."""

    def __init__(self, directory: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.objects: dict[str, dict] = {}
        self.failure = 0
        certificate, key = write_certificate(directory)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate, key)
        self.socket = context.wrap_socket(self.socket, server_side=True)
        for name, text in {"ca.crt": certificate.read_text(), "token": TOKEN, "namespace": "storage"}.items():
            (directory / name).write_text(text)
        self.client = KubernetesApi("127.0.0.1", self.server_port, directory)

    def declare_kinds(self, examples: Iterable[dict]) -> None:
        """Add the discovery documents for the kinds of these objects."""
        groups = set()
        for example in examples:
            version, kind = example["apiVersion"], example["kind"]
            resource = {"name": _plural(kind), "kind": kind, "namespaced": "namespace" in example["metadata"]}
            document = self.objects.setdefault(_prefix(version), {"groupVersion": version, "resources": []})
            document["resources"] += [resource] if resource not in document["resources"] else []
            groups |= {version} - {"v1"}
        listed = [{"name": one.split("/")[0], "versions": [{"groupVersion": one, "version": "v1"}]} for one in groups]
        self.objects |= {
            "/version": {"gitVersion": "v1.34.0"},
            "/api": {"versions": ["v1"]},
            "/apis": {"groups": listed},
        }

    def store(self, *objects: dict) -> None:
        for one in objects:
            metadata = one["metadata"]
            scope = f"/namespaces/{metadata['namespace']}" if "namespace" in metadata else ""
            self.objects[f"{_prefix(one['apiVersion'])}{scope}/{_plural(one['kind'])}/{metadata['name']}"] = one

    def write_kubeconfig(self) -> Path:
        authority, path = self.client.account / "ca.crt", self.client.account / "kubeconfig"
        cluster = {"server": f"https://127.0.0.1:{self.server_port}", "certificate-authority": str(authority)}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        path.write_text(json.dumps(config))
        return path

    def answer(self, method: str, path: str, body: dict) -> tuple[int, dict]:
        if method == "POST":
            path = f"{path}/{body['metadata']['name']}"
            return (201, body) if self.objects.setdefault(path, body) is body else (409, {})
        if path not in self.objects:
            return 404, {"apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404}
        self.objects[path] |= body
        return 200, self.objects[path]


def _prefix(version: str) -> str:
    return "/api/v1" if version == "v1" else f"/apis/{version}"


def _plural(kind: str) -> str:
    return f"{kind.lower()}{'es' if kind.endswith('s') else 's'}"


class _Handler(BaseHTTPRequestHandler):
    server: ApiServer

    def do_GET(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        failure = self.server.failure if self.headers["Authorization"] == f"Bearer {TOKEN}" else 401
        status, answer = (failure, {}) if failure else self.server.answer(self.command, self.path.split("?")[0], body)
        content = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_POST = do_PATCH = do_GET  # noqa: N815

    def log_message(self, *_arguments: object) -> None:
        pass


@contextlib.contextmanager
def running_api_server(directory: Path) -> Iterator[ApiServer]:
    """`directory` gets the files of a service account."""
    with ApiServer(directory) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()

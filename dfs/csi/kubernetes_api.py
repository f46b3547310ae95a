"""Requests to the Kubernetes API, with the service account of this pod."""

import http.client
import json
import os
import ssl
from contextlib import closing
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

from dfs.errors import AlreadyExists, ConfigError, ConnectionFailed, NotFound
from dfs.system import presence

SERVICE_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_S: Final = 10.0
_ERRORS: Final[dict[int, type[NotFound | AlreadyExists]]] = {
    HTTPStatus.NOT_FOUND: NotFound,
    HTTPStatus.CONFLICT: AlreadyExists,
}


@dataclass(frozen=True, slots=True)
class KubernetesApi:
    host: str
    port: int
    account: Path  # its files are read for each request, because the kubelet renews the token

    @classmethod
    def of_pod(cls) -> KubernetesApi | None:
        """Return None outside Kubernetes, and in a pod without a service account."""
        host, port = (os.environ.get(f"KUBERNETES_SERVICE_{name}") for name in ("HOST", "PORT"))
        return cls(host, int(port), SERVICE_ACCOUNT) if host and port and presence.exists(SERVICE_ACCOUNT) else None

    @property
    def namespace(self) -> str:
        return self._read("namespace")

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Return the object in the response. `path` is below /api/v1, and a PATCH is a JSON merge patch.

        Raise `ConnectionFailed`, `NotFound`, `AlreadyExists`, or `ConfigError` for any other refusal.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # the default context refuses the CA of many clusters
        context.load_verify_locations(self.account / "ca.crt")
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._read('token')}", "Content-Type": content_type}
        try:
            with closing(http.client.HTTPSConnection(self.host, self.port, timeout=TIMEOUT_S, context=context)) as api:
                api.request(method, f"/api/v1/{path}", None if body is None else json.dumps(body), headers)
                response = api.getresponse()
                if response.status in (HTTPStatus.OK, HTTPStatus.CREATED):
                    return json.load(response)
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise ConnectionFailed(f"cannot reach the Kubernetes API for {method} {path}: {error}") from None
        refusal = f"the Kubernetes API refused {method} {path}: {response.status} {response.reason}"
        raise _ERRORS.get(response.status, ConfigError)(refusal)

    def _read(self, name: str) -> str:
        return (self.account / name).read_text(encoding="ascii").strip()

"""Two PersistentVolumes with one handle and path share a mount only if they name the same Secret."""

from pathlib import Path

import pytest

from dfs.csi import publications, spec
from dfs.csi.state import NodeState, Staging, name_for
from dfs.errors import ConfigError, NotPermitted
from tests.support.csi.client import capability, pairs
from tests.support.kubernetes.api_server import running_api_server

STAGING = Staging("site", "/staged", "/site", "", has_own_key=True)


def target_of(volume):
    return f"/var/lib/kubelet/pods/1234/volumes/kubernetes.io~csi/{volume}/mount"


def test_a_copy_with_another_secret_is_refused_although_its_request_has_none(tmp_path):
    state, name = NodeState(tmp_path / "state", tmp_path / "key"), name_for(STAGING.mount_point)
    state.home(name).mkdir(parents=True)

    def publish(volume, api):
        fields = {"volume_capability": capability(), "volume_context": pairs({"path": "/site"})}
        request = spec.classes_of("NodePublishVolume")[0](target_path=target_of(volume), **fields)
        publications.require_match(state, STAGING, request, api)
        publications.record(state, name, Path(request.target_path))

    with running_api_server(tmp_path) as server:
        for volume, secret in {"original": "writers", "twin": "writers", "copy": "readers"}.items():
            source = {"nodeStageSecretRef": {"name": secret, "namespace": "dfs"}}
            server.objects[f"/api/v1/persistentvolumes/{volume}"] = {"spec": {"csi": source}}
        for _ in range(2):
            publish("original", None)
        for volume, api in ("copy", server.client), ("deleted", server.client), ("twin", None):
            with pytest.raises(NotPermitted, match="with the Secret of the PersistentVolume original"):
                publish(volume, api)
        server.failure = 403
        with pytest.raises(ConfigError, match="403"):
            publish("twin", server.client)
        server.failure = 0
        publish("twin", server.client)
    assert state.persistent_volume(name) == "twin"

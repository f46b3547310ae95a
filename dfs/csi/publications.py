"""Verifies that a publication matches the staging of its volume.

The kubelet stages a `volumeHandle` once on a node, even if several PersistentVolumes have it. Without these checks, the
pod of a copied PersistentVolume would get the directory, the key and the options of the original.
"""

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from dfs import paths
from dfs.csi import arguments
from dfs.csi.arguments import SECRET_KEY
from dfs.csi.kubernetes_api import KubernetesApi
from dfs.csi.state import NodeState, Staging, name_for
from dfs.errors import ConfigError, InvalidArgument, NotFound, NotPermitted
from dfs.net.key_file import KeyFile
from dfs.system.files import Sync, publish_file


def require_match(state: NodeState, staging: Staging, request: Any, api: KubernetesApi | None) -> None:
    """Raise `NotPermitted` unless a NodePublishVolume request is for the staged path, key and options."""
    static = arguments.settings(request.volume_context, ["path"]).get("path")
    if bool(static) != staging.has_own_key or (static and paths.normalise(static) != staging.directory):
        raise _mismatch(staging, "for another path")
    options = arguments.option_text(request.volume_capability)
    if arguments.mount_options(options) != arguments.mount_options(staging.options):
        raise _mismatch(staging, f"with the mount options {staging.options!r}, not {options!r}")
    if static and any(pair.key == SECRET_KEY for pair in request.secrets):
        require_key(state, staging, own_key(request.secrets))
    elif static:  # the kubelet passes the Secret of nodeStageSecretRef only when it stages
        staged, wanted = state.persistent_volume(name_for(staging.mount_point)), _name_in(Path(request.target_path))
        if staged and wanted and staged != wanted and not _have_one_secret(api, staged, wanted):
            raise _mismatch(staging, f"with the Secret of the PersistentVolume {staged}")


def require_key(state: NodeState, staging: Staging, key: KeyFile) -> None:
    """Raise `NotPermitted` unless a static volume is staged with this key. A rotation keeps the key's ID."""
    if (staged := state.access(staging).key) is None or staged.id != key.key.id:
        raise _mismatch(staging, "with another access key")


def own_key(secrets: Iterable[Any]) -> KeyFile:
    """Return the key in the secrets of a request; raise `InvalidArgument`."""
    if (text := {pair.key: pair.value for pair in secrets}.get(SECRET_KEY)) is None:
        raise InvalidArgument(f"the Secret of nodeStageSecretRef needs the entry `{SECRET_KEY}`, with a dfs key file")
    try:
        return KeyFile.parse(text.encode(), "of nodeStageSecretRef")
    except ConfigError as error:
        raise InvalidArgument(error.message) from None


def record(state: NodeState, name: str, target: Path) -> None:
    """Record the PersistentVolume of a matching publication."""
    if (volume := _name_in(target)) and volume != state.persistent_volume(name):
        publish_file(state.persistent_volume_file(name), os.fsencode(volume), Sync.FULL)


def _name_in(target: Path) -> str:
    """Return the PersistentVolume that the kubelet publishes on `…/kubernetes.io~csi/NAME/mount`, or ""."""
    return target.parent.name if target.parent.parent.name == "kubernetes.io~csi" else ""


def _have_one_secret(api: KubernetesApi | None, *volumes: str) -> bool:
    """Return False if in doubt."""
    if api is None:
        return False
    try:
        first, second = (api.request("GET", f"persistentvolumes/{one}")["spec"]["csi"] for one in volumes)
    except NotFound:
        return False
    return bool(first.get("nodeStageSecretRef") == second.get("nodeStageSecretRef"))


def _mismatch(staging: Staging, difference: str) -> NotPermitted:
    return NotPermitted(
        f"the volumeHandle {staging.volume_id!r} is mounted on this node {difference}; give each PersistentVolume its "
        "own volumeHandle, or delete the pods on this node that use the earlier settings"
    )

"""The access key of the nodes. The controller creates it and keeps a Kubernetes Secret up to date with it.

The nodes mount that Secret. The kubelet passes a CSI secret only when it stages a volume, so a rotation would break
running mounts.
"""

import base64
from typing import Final

from msgspec.structs import replace

from dfs import paths
from dfs.client import DfsClient
from dfs.client.api.keys import parse_rights
from dfs.csi.arguments import SECRET_KEY, key_name
from dfs.csi.kubernetes_api import KubernetesApi
from dfs.errors import ConfigError
from dfs.net.messages import KeyState
from dfs.rules.formatting import shell_quote
from dfs.runtime.log import get_logger

RIGHTS: Final = "read,list,append,write"

log = get_logger(__name__)


def key_text(client: DfsClient, root: str) -> str:
    """Return the key file for `root`. Create the key if it is missing or revoked, but never enable a disabled one."""
    name = key_name(root)
    key = next((one for one in client.keys.list() if one.name == name and one.state is not KeyState.REVOKED), None)
    if key is None:
        key = client.keys.create(name, root, RIGHTS)
        log.info("csi_key_created", key=name, path=key.root)
    real_root = client.realpath(root)
    if key.grants.get(real_root) is None:
        raise ConfigError(f"access key {name!r} is for {paths.shown(key.root)}; revoke it, or choose another root")
    if parse_rights(RIGHTS) & ~key.grants.rights_at(real_root):
        remedy = f"dfs key grant {name} {shell_quote(real_root)} --rights {RIGHTS}"
        raise ConfigError(f"access key {name!r} lacks rights that the volumes need; run `{remedy}`")
    if key.state is not KeyState.ACTIVE:
        raise ConfigError(f"access key {name!r} is disabled, so no volume works; run `dfs key enable {name}`")
    return client.keys.key_file(replace(key, root=real_root)).to_text()  # the nodes find the volumes by `root`


def store(secret: str, text: str) -> None:
    """Write a key file to an existing Secret in the namespace of this pod. Writing the same text changes nothing."""
    if (api := KubernetesApi.of_pod()) is None:
        raise ConfigError(f"cannot update the Secret {secret}: this process has no Kubernetes service account")
    data = {SECRET_KEY: base64.b64encode(text.encode()).decode()}
    api.request("PATCH", f"namespaces/{api.namespace}/secrets/{secret}", {"data": data})

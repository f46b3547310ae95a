"""Ties each chosen S3 secret to one generation of its access key, so that a rotation ends it for good.

Gateways keep no state, so the first one that starts with a secret records the key's generation in an extended attribute
of `/`, which access keys can neither see nor change. A record is never removed, because a gateway may start with an old
secret at any time. A secret without a record is valid only until the first rotation of its key.
"""

import hashlib
from typing import Final

from dfs import paths
from dfs.client import DfsClient
from dfs.client.status import entry_status
from dfs.errors import DfsError
from dfs.net.messages import KeyRecord
from dfs.net.parts import BUCKET_XATTRS
from dfs.runtime.log import get_logger

SECRETS_MAX: Final = 400  # records; about 12 of the 16 KiB that all attributes of `/` may have
_PREFIX: Final = BUCKET_XATTRS + "k."
_UNROTATED: Final = 1  # the generation of a new key

log = get_logger(__name__)


class ChosenSecrets:
    """The records as they were when this object was created. `node` holds the cluster secret."""

    def __init__(self, node: DfsClient) -> None:
        self._node = node
        xattrs = entry_status(node, paths.ROOT, with_xattrs=True).xattrs
        self._generations = {name: int(value) for name, value in xattrs if name.startswith(_PREFIX)}

    def generation_of(self, secret: str, key: KeyRecord) -> int:
        """Return the only generation of the key for which the secret is valid."""
        return self._generations.get(_record_name(secret, key.key_id), _UNROTATED)

    def is_recorded(self, secret: str, key_id: bytes) -> bool:
        return _record_name(secret, key_id) in self._generations

    def record(self, secret: str, key: KeyRecord) -> None:
        """Tie a new secret to the key's current generation. A failure does not keep the gateway from serving."""
        name = _record_name(secret, key.key_id)
        if name in self._generations:
            return
        action = "after a rotation of this key, use a new key"
        if len(self._generations) >= SECRETS_MAX:
            log.warning("secret_not_recorded", key=key.name, reason=f"{SECRETS_MAX} are recorded", action=action)
            return
        try:
            self._node.setxattr(paths.ROOT, name, b"%d" % key.generation)
        except DfsError as error:
            log.warning("secret_not_recorded", key=key.name, reason=error.message, action="restart the gateway")
        else:
            self._generations[name] = key.generation


def _record_name(secret: str, key_id: bytes) -> str:
    """The digest does not depend on the cluster secret, or rotating that would make every leaked secret look new."""
    return _PREFIX + hashlib.pbkdf2_hmac("sha256", secret.encode(), key_id, iterations=10_000, dklen=6).hex()

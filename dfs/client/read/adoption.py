"""Continue with the cluster secret a read that an access key has begun, without a second lookup.

A gateway holds both credentials. Unlike a key, the cluster secret can read local replicas directly, and uses TLS only
if the cluster requires it. Chunk servers do not notice a revocation of the key during such reads, so the caller must
check for it.
"""

from typing import Final

from msgspec.structs import replace

from dfs.client.plan import Located
from dfs.client.read.download import Download
from dfs.client.read.open_file import DfsFile, known_extents
from dfs.net.security.auth import ClusterKey
from dfs.net.security.key_tokens import exchange_read_token

TOKEN_EXTENSION_MS: Final = 3_600_000  # the default lifetime of a node's token; that of a key's token is minutes


def adopt(file: DfsFile, download: Download, secret: ClusterKey) -> DfsFile:
    """Return a reader for the revision that a key has opened, which must be sealed. The other arguments are a node's.

    The masters are asked only for extents that the key has not located, or that are part of a larger chunk. Such a
    request names the revision, so it cannot reach another file that has taken the path.
    """
    known = []
    for located in known_extents(file):
        extent = located.extent
        if extent.token:  # inline data and holes need none
            if (token := exchange_read_token(secret, extent.token, extent.handle, TOKEN_EXTENSION_MS)) is None:
                continue
            extent = replace(extent, token=token)
        known.append(Located(located.index, located.offset, extent, located.replicas))
    return download.assume(file.name, file.status, known, retain=True)

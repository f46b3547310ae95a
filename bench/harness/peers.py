"""The file systems that `python -m bench mounts` compares dfs with, by name."""

from typing import Final

from bench.harness.cephfs import CephFs
from bench.harness.glusterfs import GlusterFs
from bench.harness.moosefs import MooseFs
from bench.harness.peer import Peer

PEERS: Final[dict[str, type[Peer]]] = {peer.NAME: peer for peer in (MooseFs, CephFs, GlusterFs)}

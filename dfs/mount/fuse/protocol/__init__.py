"""FUSE protocol 7, in which the kernel talks to the daemon. No I/O. The mount imports this package as `k`, for kernel.

| Module | Contents |
| --- | --- |
| `constants` | Limits, the features that INIT negotiates, and the flags of single messages |
| `opcodes` | The number of each request |
| `requests` | The header, and one class for the body of each request |
| `parsing` | Turns the bytes of a request into those classes |
| `replies` | Encodes the replies |
| `notifications` | Encodes the messages that the daemon sends without a request |

The layouts are those of linux/fuse.h, in the host's byte order. Later kernels only append fields and add flags, which
INIT negotiates. Names are converted with `dfs.paths.decode_name`, so they can hold any bytes.

Libfuse is not used: this package needs nothing compiled, and the Python bindings take several times as much CPU time.
Big-endian machines are untested.
"""

# ruff: noqa: F403 - the package offers the public names of its modules

from dfs.mount.fuse.protocol.constants import *
from dfs.mount.fuse.protocol.notifications import *
from dfs.mount.fuse.protocol.parsing import *
from dfs.mount.fuse.protocol.replies import *
from dfs.mount.fuse.protocol.requests import *

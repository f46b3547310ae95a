"""The client API for erasure policies."""

import builtins

from dfs import paths
from dfs.client.rpc.masters import Caller
from dfs.errors import InvalidArgument
from dfs.net import messages as m
from dfs.rules.erasure import AFTER_DEFAULT_S, Code
from dfs.rules.quantities import DURATION_MAX_S


class Erasure(Caller):
    """Erasure policies, available as `DfsClient.erasure`. They need the cluster secret.

    The leader converts the files under a policy in the background. The nearest policy above a file applies to it.
    """

    def set(self, path: str, code: str, *, after_s: float = AFTER_DEFAULT_S) -> None:
        """Store the files under a directory with a code such as "4+2", from `after_s` seconds after they were written.

        Replaces the directory's policy. Raise `Conflict` if the chunk servers and their racks cannot hold the code.
        """
        path, code = paths.normalise(path), str(Code.parse(code))
        if not 0 <= after_s <= DURATION_MAX_S:
            raise InvalidArgument(f"after_s must be between 0 and {DURATION_MAX_S:.0f} seconds, got {after_s}")
        self._change(lambda call: m.SetErasure(call, path, code, round(after_s * 1000)), m.Done)

    def unset(self, path: str) -> None:
        """Remove the policy of a path; raise `NotFound` if it has none of its own.

        Its files return to replication, unless they inherit another policy.
        """
        path = paths.normalise(path)
        self._change(lambda call: m.UnsetErasure(call, path), m.Done)

    def list(self, path: str = "/") -> builtins.list[m.ErasurePolicy]:
        """Return the policies at and below a path, and the one that it inherits, sorted by path."""
        return [*self._ask(m.ListErasure(paths.normalise(path)), m.ListErasureReply).policies]

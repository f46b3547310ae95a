"""Watch the swarm's tree throughout a run, and compare the copy that its events give with the cluster."""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

from dfs.client import DfsClient
from tests.support.swarm import configuration as c
from tests.support.swarm import history
from tests.support.swarm.history import Error, Operation
from tests.support.swarm.worker import key_file
from tests.support.watching import copying

FEATURE = "watch"  # also the interface of its operation, and the holder of its key
CREDENTIAL = c.Credential(True, ("read", "list"))
WAIT_S = 120.0  # a tail that the watch has missed is sealed after a minute


@contextlib.contextmanager
def watching(admin: DfsClient, configuration: c.Configuration, directory: Path) -> Iterator[None]:
    """Compare at the end of the block. Do nothing unless the seed has the feature."""
    if FEATURE not in configuration.features:
        yield
        return
    if configuration.actors[0].is_key and not configuration.loss_count:  # a loss disables the key, and ends the watch
        client = DfsClient.connect(key_file=key_file(directory, FEATURE), timeout_s=c.TIMEOUT_S)
    else:
        client = DfsClient(admin.access, timeout_s=c.TIMEOUT_S)
    with copying(client, c.ROOT) as copy:
        yield
        operation = Operation(name="compare copy", via=FEATURE, begun_s=time.monotonic())
        try:
            copy.wait_equal(admin, WAIT_S)
        except AssertionError as error:
            operation.error, operation.message = Error.WRONG, str(error)
    operation.ended_s, operation.detail = time.monotonic(), f"{len(copy.events)} events"
    (directory / "watch.history").write_bytes(history.encode(operation))

"""Silence a mount that has unsent changes until its delegations are revoked, and check what becomes of the changes.

The mount is a separate one, which sends a batch only when it must. All changes come from one session, so all that
follow a conflict are rejected. `coordination.py` has the late changes that are independent.
"""

import contextlib
import errno
import random
import stat
import time
from collections.abc import Iterator
from pathlib import Path

from dfs.client import DfsClient
from dfs.net.parts import NewAttributes
from dfs.testing.cluster import ClusterUnderTest
from tests.support.chaos.mounts import Mount
from tests.support.swarm import configuration as c
from tests.support.swarm import history, patches, sequences
from tests.support.swarm.actor import expect
from tests.support.swarm.history import Error, Operation
from tests.support.swarm.interfaces import Failure
from tests.support.swarm.probes import SHORT_RECALL_S, MountProbe, short_recalls
from tests.support.swarm.report import FAST_FORWARD
from tests.support.swarm.sequences import Change, Entry, Tree

NAME = "revoked"  # of the mount and its key
ROOT = f"/{NAME}"
WAIT_S = 180.0
ATTEMPTS_MAX = 10  # to leave changes unsent; small limits make the mount send them early
THRESHOLDS = {"dfs.mount WRITE_BACK_AFTER_S": WAIT_S, "dfs.mount RETURN_AFTER_S": WAIT_S}
OTHER_CONTENT, OTHER_MODE = b"of another client", stat.S_IFREG | 0o755  # no sequence has these


def perform(cluster: ClusterUnderTest, admin: DfsClient, configuration: c.Configuration, directory: Path) -> None:
    """Record each of the configuration's revocations as an operation, up to the first that fails."""
    if not configuration.revocations:
        return
    rng = random.Random(f"swarm {configuration.seed} revocation choices")
    with (
        _mounted(cluster, admin, configuration, directory) as mount,
        (directory / f"{NAME}.history").open("ab") as file,
    ):
        rounds = _Rounds(admin, mount, rng)
        for silence, intrusion in configuration.revocations:
            style = f"{silence}, {intrusion}"
            operation = Operation(name="revoke", via=history.EVENT, style=style, begun_s=time.monotonic())
            try:
                rounds.run(silence, intrusion, operation)
            except (AssertionError, Failure, OSError) as error:
                operation.error, operation.message = Error.WRONG, str(error)
            operation.ended_s = time.monotonic()
            file.write(history.encode(operation))
            if operation.error:
                return


@contextlib.contextmanager
def _mounted(
    cluster: ClusterUnderTest, admin: DfsClient, configuration: c.Configuration, directory: Path
) -> Iterator[Mount]:
    admin.make_directory(ROOT)
    point, site, key = directory / NAME, directory / f"{NAME}-site", None
    if any(credential.is_key for credential in configuration.actors):
        admin.keys.key_file(admin.keys.create(NAME, ROOT, c.ALL_RIGHTS)).write(key := directory / f"{NAME}.key")
    site.mkdir()
    shared = {name: value for name, value in configuration.thresholds.items() if "dfs.mount" not in name}
    environ = patches.environment(site, shared | THRESHOLDS, configuration.delays, directory / FAST_FORWARD)
    launcher = (*MountProbe(point).launcher, f"PYTHONPATH={environ['PYTHONPATH']}")
    mount = Mount(cluster, point, launcher, key, ROOT, f"timeout={c.TIMEOUT_S:g}s,close=async")
    try:
        mount.wait_started(wait_s=WAIT_S)
        yield mount
    finally:
        mount.abort()
        with short_recalls(directory, ROOT, SHORT_RECALL_S):
            admin.stat(ROOT)  # revokes the delegations that it still had


class _Rounds:
    def __init__(self, admin: DfsClient, mount: Mount, rng: random.Random) -> None:
        self._admin, self._mount, self._rng = admin, mount, rng
        self._probe = MountProbe(mount.point)

    def run(self, silence: str, intrusion: str, operation: Operation) -> None:
        name, changes = self._defer()
        path, trees = f"{ROOT}/{name}", [Tree(), *(change.tree for change in changes)]
        with self._silenced(silence):
            if not self._admin.exists(path):  # even its creation is unsent
                found, intrusion = Tree(), "read"
            else:
                found = sequences.stored_tree(self._admin, path)
            sent = sequences.applied_count(changes, found)
            assert sent is not None, f"{path} has {found}, which is not the result of a prefix of {changes}"
            theirs = self._intrude(intrusion, path, found, changes[sent:])
        end = next((n for n in range(sent, len(changes)) if theirs.keys() & set(changes[n].names)), len(changes))
        operation.detail = f"{path}: another client made {theirs}; late {changes[sent:end]}; rejected {changes[end:]}"
        if silence == "abort":
            return
        errors = [self._sync(), self._sync()]
        assert errors == ["EIO" if changes[end:] else "", ""], f"two calls of fsync had the errors {errors}"
        expected = {name: entry for name, entry in (trees[end] | theirs).items() if entry is not None}
        expect(lambda: sequences.stored_tree(self._admin, path), lambda: expected, 0)
        expect(lambda: self._mounted_tree(name), lambda: expected)
        self._check_trash(path, changes[end:])

    def _defer(self) -> tuple[str, list[Change]]:
        for _ in range(ATTEMPTS_MAX):
            changes = sequences.generate(seed := self._rng.getrandbits(48))
            sequences.call(sequences.perform, self._mount.point / str(seed), changes)
            if self._probe.unsent.exists():
                break
        return str(seed), changes

    @contextlib.contextmanager
    def _silenced(self, silence: str) -> Iterator[None]:
        mount = self._mount
        with contextlib.ExitStack() as stack:
            if silence == "abort":
                mount.abort()
            else:
                stack.enter_context(self._probe.cut_off() if silence == "cut" else mount.paused())
            if silence == "kill" and mount.can_restart:
                stack.callback(mount.crash)  # the successor finds the delegations revoked
            stack.enter_context(short_recalls(mount.point.parent, ROOT, SHORT_RECALL_S))
            yield

    def _intrude(self, intrusion: str, directory: str, tree: Tree, unsent: list[Change]) -> dict[str, Entry | None]:
        """Change a file, if possible one that an unsent change names, and return what it is afterwards."""
        if intrusion == "read":
            return {}
        first = {name: change for change in reversed(unsent) for name in change.names if name in sequences.FILES}
        named = sorted(
            name for name, it in first.items() if it.action != "append" or intrusion == "delete"
        )  # or merged
        name = self._rng.choice(named) if named and intrusion != "unrelated" else "unrelated"
        path = f"{directory}/{name}"
        if name in tree and intrusion == "delete":
            self._admin.delete(path)
            return {name: None}
        if name in tree and intrusion == "chmod":
            self._admin.set_attributes(path, NewAttributes(mode=stat.S_IMODE(OTHER_MODE)))
            return {name: tree[name]._replace(mode=OTHER_MODE)}
        return {name: Entry(self._admin.put(OTHER_CONTENT, path, overwrite=True).mode, OTHER_CONTENT)}

    def _sync(self) -> str:
        try:
            sequences.call(sequences.sync, self._mount.point)
        except OSError as error:
            return errno.errorcode[error.errno]
        return ""

    def _mounted_tree(self, name: str) -> Tree | str:
        try:
            return sequences.call(sequences.mounted_tree, self._mount.point / name)
        except OSError as error:  # the kernel may still have a rejected name
            return str(error)

    def _check_trash(self, directory: str, rejected: list[Change]) -> None:
        saved = []
        for entry in list(self._admin.list_trash()):
            name, is_rejected, _ = entry.path.removeprefix(f"{directory}/").partition(".rejected-")
            if is_rejected and "/" not in name:
                self._admin.undelete(entry.path)
                saved.append((name, bytes(self._admin.read_file(entry.path)[1])))
        expected = [(change.names[0], change.data) for change in rejected if change.data]
        assert saved == expected, f"the trash has {[(name, len(data)) for name, data in saved]}"

"""Unix users who share a mount and a gateway during the faults, and who must neither hurt nor read each other.

Each member has a home and an access key for it. The offender's quota is full, and her key may be revoked. A member is a
thread with its own file system UID. Each content names who may read it, so any read can be judged by itself.
"""

import contextlib
import ctypes
import itertools
import os
import random
import stat
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from dfs.client import DfsClient
from dfs.errors import DfsError
from dfs.net.parts import Kind, NewAttributes
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.chaos.mounts import Mount
from tests.support.frontends.s3 import Gateway, running_gateway
from tests.support.resuming import interrupt
from tests.support.swarm import configuration as c
from tests.support.swarm import history
from tests.support.swarm.checks import ISOLATION, PRIVACY, Violation
from tests.support.swarm.history import Error, Operation
from tests.support.swarm.interfaces import S3, Failure, as_failure, s3_credentials

NAME = "group"  # of the mount, and in place of the interface of an operation
ROOT = f"/{NAME}"
OFFENDER = 2003
PROJECT, PROJECT_GID = "project", 5000  # a setgid directory that only its group can enter
GIDS = {OFFENDER: OFFENDER, 2001: PROJECT_GID, 2002: PROJECT_GID}  # by UID
EVERYONE = 0  # in place of the UID or GID that may read a content
QUOTA_SIZE = 3_000_000
REFUSED_SIZE = 900_000  # of each file of the offender; it is small enough for no check before the upload
REFUSED_COUNT = 50  # files per round; two rounds exceed the overdraft of a mount with `memory=1MiB`
PUT_SIZE = 3 << 20  # several steps of a resumable put
THINK_S = 0.2
WAIT_S = 300.0
_LIBC = ctypes.CDLL(None)


def content_for(reader: int, size: int) -> bytes:
    """Return a content for a UID, a GID or `EVERYONE`, of which any larger piece says so."""
    line = b"[for %d]\n" % reader
    return line * (size // len(line) + 1)


@contextlib.contextmanager
def sharing(
    cluster: ClusterUnderTest, admin: DfsClient, configuration: c.Configuration, directory: Path
) -> Iterator[list[Violation]]:
    """Let the members work during the block, and for one more round. The list is complete afterwards."""
    violations: list[Violation] = []
    if (setup := configuration.group) is None:
        yield violations
        return
    directory.chmod(0o711)
    admin.make_directory(f"{ROOT}/{PROJECT}", parents=True)
    admin.set_attributes(f"{ROOT}/{PROJECT}", NewAttributes(mode=stat.S_ISGID | 0o770, gid=PROJECT_GID))
    stop, to_log = threading.Event(), ("/bin/sh", "-c", 'exec "$@" 2>"$0"', str(directory / f"{NAME}-s3.log"))
    with ThreadPoolExecutor(len(GIDS)) as threads, contextlib.ExitStack() as stack:
        options = ",".join((f"timeout={c.TIMEOUT_S:g}s", *setup.mount_options))
        mount = Mount(cluster, directory / NAME, (), None, ROOT, options)
        stack.callback(mount.abort)
        gateway = stack.enter_context(running_gateway(cluster, "--root", ROOT, launcher=to_log))
        members = [_Member(uid, admin, mount.point, gateway, configuration) for uid in GIDS]
        for member in members:
            stack.enter_context(member.client)
        mount.wait_started(wait_s=WAIT_S)
        stack.callback(stop.set)
        results = [threads.submit(member.work, stop) for member in members]
        yield violations
        stop.set()
        violations += filter(None, (result.result(WAIT_S) for result in results))
        for member in () if violations else members:  # each meets all that the offender and the others have left
            violations += filter(None, [threads.submit(member.run_round).result(WAIT_S)])
        violations += _misattributed(admin)
        admin.quotas.clear(f"{ROOT}/{OFFENDER}")  # so that the mount can store its changes, and end
        mount.process.terminate()
        wait_until(lambda: mount.process.poll() is not None, WAIT_S, "the group's mount ends")
    admin.delete(ROOT, recursive=True, skip_trash=True)
    operations = (operation for member in members for operation in member.operations)
    (directory / f"{NAME}.history").write_bytes(b"".join(map(history.encode, operations)))


def _misattributed(admin: DfsClient) -> Iterator[Violation]:
    """Only its member deletes in a home: on the mount, or with the key."""
    for uid in GIDS.keys() - {OFFENDER}:
        for entry in admin.list_trash():
            is_own = (entry.key, entry.uid) in ((None, uid), (f"member-{uid}", None))
            if entry.path.startswith(f"{ROOT}/{uid}/") and not is_own:
                yield Violation(ISOLATION, f"the trash blames key {entry.key} and UID {entry.uid} for {entry.path}")


class _Member:
    """One user. Paths are relative to `ROOT`. Only the directory `private` of a home is closed to the others."""

    def __init__(self, uid: int, admin: DfsClient, point: Path, gateway: Gateway, configuration: c.Configuration):
        self._uid, self._admin, self._point, self._setup = uid, admin, point, configuration.group
        self._rng, self._numbers = random.Random(f"swarm {configuration.seed} member {uid}"), itertools.count()
        self.operations: list[Operation] = []
        self._round = 0
        owner = uid, GIDS[uid]
        key = admin.keys.create(f"member-{uid}", f"{ROOT}/{uid}", c.ALL_RIGHTS, owner=self._rng.choice((None, owner)))
        admin.make_directory(f"{ROOT}/{uid}/private")
        for path, mode in (f"{ROOT}/{uid}", 0o755), (f"{ROOT}/{uid}/private", 0o700):
            admin.set_attributes(path, NewAttributes(mode, *owner))
        if uid == OFFENDER:
            admin.quotas.set(f"{ROOT}/{uid}", stored_size=QUOTA_SIZE)
        self.client = admin.as_key(key)
        self._s3 = S3("s3", c.ALL_RIGHTS, gateway, s3_credentials(admin.keys.key_file(key)))

    def work(self, stop: threading.Event) -> Violation | None:
        """Run rounds until the first violation, and return it."""
        while (violation := self.run_round()) is None and not stop.wait(THINK_S):
            pass
        return violation

    def run_round(self) -> Violation | None:
        """Make all steps in random order."""
        steps = [self.save, self.receive, self.begin_upload, self.interrupt_put]
        steps = [*([self.exceed_quota] if self._uid == OFFENDER else steps), self.snoop]
        for step in self._rng.sample(steps, len(steps)):
            operation = Operation(name=step.__name__, via=NAME, actor=self._uid, begun_s=time.monotonic())
            try:
                step()
            except (AssertionError, Failure, DfsError, OSError) as error:
                check = PRIVACY if step == self.snoop else ISOLATION
                return Violation(check, f"user {self._uid}: {step.__name__}: {type(error).__name__}: {error}")
            operation.ended_s = time.monotonic()
            self.operations.append(operation)
        self._round += 1
        return None

    @contextlib.contextmanager
    def _as_user(self) -> Iterator[None]:
        _LIBC.setfsgid(GIDS[self._uid])
        _LIBC.setfsuid(self._uid)
        try:
            yield
        finally:
            _LIBC.setfsuid(0)
            _LIBC.setfsgid(0)

    def _new_path(self, directory: object) -> str:
        return f"{directory}/{self._uid}-{next(self._numbers)}"

    def _write(self, path: str, content: bytes, mode: int) -> None:
        with self._as_user(), open(self._point / path, "wb", opener=lambda *given: os.open(*given, mode)) as file:
            file.write(content)

    def _read(self, path: str) -> bytes:
        with self._as_user():
            return (self._point / path).read_bytes()

    # --- steps that must succeed

    def save(self) -> None:
        """Create and rewrite a file on the mount, with each way to restrict its readers."""
        uid = self._uid
        places = (
            (uid, 0o644, EVERYONE),
            (uid, 0o600, uid),
            (f"{uid}/private", 0o644, uid),
            (PROJECT, 0o664, PROJECT_GID),
        )
        for directory, mode, reader in places:
            path = self._new_path(directory)
            for size in self._rng.sample((10, 5000, 200_000), 2):
                self._write(path, content := content_for(reader, size), mode)
            assert self._read(path) == content == self._admin.read_file(f"{ROOT}/{path}")[1], path

    def receive(self) -> None:
        """Upload into a new directory through S3. The member must be able to use it on the mount."""
        directory = self._new_path(f"{self._uid}/private")
        paths, content = [f"{directory}/{name}" for name in ("a", "b", "c")], content_for(self._uid, 20_000)
        for path in paths:
            self._s3.put(self._rng.choice(("signed", "multipart")), path, content, exists=False)
        assert self._read(paths[0]) == content, paths[0]
        self._write(paths[0], content, 0o644)
        self._s3.delete("", paths[1])
        with self._as_user():
            (self._point / paths[2]).unlink()

    def begin_upload(self) -> None:
        upload = self._s3.begin_upload(path := self._new_path(f"{self._uid}/private"))
        self._s3.request("PUT", path, f"partNumber=1&uploadId={upload}", content_for(self._uid, 5000))

    def interrupt_put(self) -> None:
        """Leave the partial file of a put whose result would have mode 0600. It is large, so once is enough."""
        if self._round:
            return
        source, target = self._point.with_name(f"source-{self._uid}"), f"{ROOT}/{self._new_path(self._uid)}"
        source.write_bytes(content_for(self._uid, PUT_SIZE))
        interrupt(self.client, "upload", source, target, after=PUT_SIZE // 2, attributes=NewAttributes(mode=0o600))

    # --- steps that must fail

    def exceed_quota(self) -> None:
        """Go on after each refusal, as `cp -r` does."""
        content, errors = content_for(EVERYONE, REFUSED_SIZE), Counter[Error]()
        if self._setup.revokes_key and self._round == 1:
            self._admin.keys.revoke(f"member-{self._uid}")
        for number in range(REFUSED_COUNT):
            try:
                if number % 10:
                    self._write(self._new_path(self._uid), content, 0o644)
                else:
                    self._s3.put("signed", self._new_path(self._uid), content, exists=False)
            except (Failure, OSError) as error:
                errors[as_failure(error).error] += 1
        assert errors[Error.QUOTA] > REFUSED_COUNT // 2, f"the quota was not enforced: {errors}"

    def snoop(self) -> None:
        """Try to read each file of the others, including unfinished transfers, on the mount and with the key."""
        secrets = {b"[for %d]" % one for one in (*GIDS, PROJECT_GID) if one not in (self._uid, GIDS[self._uid])}
        files = [path.removeprefix(f"{ROOT}/") for path, status in self._admin.walk(ROOT) if status.kind is Kind.FILE]
        foreign = [path for path in files if not path.startswith(f"{self._uid}/")]
        for path in foreign:
            with contextlib.suppress(PermissionError, FileNotFoundError):
                content = self._read(path)
                assert not any(secret in content for secret in secrets), f"read {path} on the mount"
        for path in self._rng.sample(foreign, min(3, len(foreign))):
            with contextlib.suppress(Failure):
                self._s3.read("", path)
                raise AssertionError(f"read {path} through S3")
            with contextlib.suppress(DfsError):
                self.client.read_file(f"{ROOT}/{path}")
                raise AssertionError(f"read {path} with the key")

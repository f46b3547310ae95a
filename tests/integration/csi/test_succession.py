"""What a departed pod could not store never arrives after its successor has started (dfs.mount.succession)."""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from dfs.testing.cluster import wait_until
from tests.support.csi.client import MIB, pairs
from tests.support.csi.driver import ROOT, WAIT_S, running_driver
from tests.support.mount.fuse_mounts import why_not_mountable

REASON = "bind mounts need root" if os.geteuid() else why_not_mountable()
pytestmark = [pytest.mark.long, pytest.mark.skipif(bool(REASON), reason=REASON)]
FULL = pytest.mark.full
# Both writes precede the first commit, after which the mount would refuse them at once.
WRITE_BOTH = """
import errno, os
log, page = os.open("log", os.O_WRONLY | os.O_APPEND), os.open("page", os.O_WRONLY)
os.write(log, b"2\\n")
os.write(page, b"old\\n")
for descriptor in log, page:
    try:
        os.fsync(descriptor)
    except OSError as error:
        print(errno.errorcode[error.errno])
"""


@pytest.fixture
def new_node(cluster):
    with contextlib.ExitStack() as stack:
        yield lambda: stack.enter_context(running_driver(cluster.access, "node", "mounts"))


class Volume:
    """A volume of 1 MiB. With `rights`, it is a static one."""

    def __init__(self, client, name, *flags, rights=""):
        self.client, self.id, self.flags = client, name, flags
        self.path = f"/static/{name}" if rights else f"{ROOT}/{name}/data"
        client.make_directory(self.path, parents=True)
        client.quotas.set(self.path, stored_size=MIB)
        self.context, self.secrets = {}, {}
        if rights:
            key = client.keys.key_file(client.keys.create(name[-32:].strip("_"), self.path, rights))
            self.context = {"volume_context": pairs({"path": self.path})}
            self.secrets = {"secrets": pairs({"key": key.to_text()})}

    def start(self, node, pod, **fields):
        node.stage(self.id, *self.flags, **self.context, **self.secrets)
        return node.publish(self.id, pod, *self.flags, **self.context, **fields)

    def leave(self, node, pod, *, is_last=True):
        node.unpublish(self.id, pod)
        if is_last:
            node.unstage(self.id)

    def expand(self):
        self.client.quotas.set(self.path, stored_size=8 * MIB)

    @contextlib.contextmanager
    def expanded_behind(self, node):
        """Expand the volume, and pause a node's mounts during the block."""
        with self.client.lock(self.path, shared=True):  # so that no sender is paused in the middle of an attempt
            os.killpg(node.pid("mounts"), signal.SIGSTOP)
        self.expand()
        yield
        os.killpg(node.pid("mounts"), signal.SIGCONT)

    def read(self, name):
        return self.client.read_file(f"{self.path}/{name}")[1]

    def fill(self, pod):
        assert append(pod, "log", "1")
        assert shell(pod, f"touch page && head -c {MIB - 2} /dev/zero >filler")

    def refuse(self, pod):
        """Fill the volume, and leave a record of `log` and the content of `page` unstored."""
        self.fill(pod)
        done = subprocess.run(
            [sys.executable, "-c", WRITE_BOTH], cwd=pod, capture_output=True, timeout=WAIT_S, check=True
        )
        assert done.stdout.split() == [b"EDQUOT", b"EDQUOT"]

    def recover(self, node):
        """Return the content of the copies that the node's report names, by the name of their file."""
        found = {}
        for path, saved_as in re.findall(r"mount_changes_superseded path=(\S+) saved_as=(/\S+)", report_of(node)):
            self.client.undelete(saved_as)
            found[path.rpartition("/")[2]] = self.client.read_file(saved_as)[1]
        return found


def shell(directory, script):
    command = ["sh", "-c", f'cd "$1" && {script}', "sh", directory]
    return not subprocess.run(command, timeout=WAIT_S, check=False).returncode


@contextlib.contextmanager
def running(directory, script, *launcher, then="true"):
    """Run a script in a session that lasts until the end of the block, and then runs a command that must succeed."""
    command = [*launcher, "sh", "-c", f'cd "$1"; {script}; echo; read _; {then}', "sh", directory]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as process:
        process.stdout.readline()
        yield
    assert process.returncode == 0


def shown(file):
    return subprocess.run(["cat", file], capture_output=True, timeout=WAIT_S, check=True).stdout


def append(pod, name, line):
    return shell(pod, f"echo {line} | dd of={name} oflag=append conv=notrunc,fsync status=none")


def report_of(node):
    return "".join(file.read_text() for file in node.state.glob("volumes/*/dfs/unsent/*/not-applied.log"))


def wait_for_report(node, count, event="mount_changes_superseded"):
    wait_until(lambda: report_of(node).count(event) >= count, WAIT_S, f"the report has {event} {count} times")


@pytest.mark.parametrize(
    ("is_same_node", "has_peer"),
    [(True, False), (False, False), pytest.param(False, True, marks=FULL)],
    ids=["same node", "other node", "other node, and the first mount stays"],
)
def test_refused_changes_go_to_the_trash_once_a_successor_has_started(
    is_same_node, has_peer, new_node, client, tmp_path
):
    volume, first = Volume(client, tmp_path.name), new_node()
    second = first if is_same_node else new_node()
    if has_peer:
        volume.start(first, "peer")
    volume.refuse(volume.start(first, "old"))
    volume.leave(first, "old", is_last=not has_peer)
    new = volume.start(second, "new")
    if is_same_node:
        wait_for_report(first, 2)  # although the volume is still full
    volume.expand()
    assert append(new, "log", "3")
    wait_for_report(first, 2)
    first.wait_metric("saved_changes", 0)
    assert (volume.read("log"), volume.read("page")) == (b"1\n3\n", b"")
    assert (sorted(entry.name for entry in new.iterdir()), os.listxattr(new)) == (["filler", "log", "page"], [])
    assert volume.recover(first) == {"log": b"2\n", "page": b"old\n"}


@FULL
def test_changes_that_fit_by_then_are_stored_before_the_successor_starts(new_node, client, tmp_path):
    volume, node = Volume(client, tmp_path.name), new_node()
    volume.refuse(volume.start(node, "old"))
    volume.leave(node, "old")
    volume.expand()
    assert append(volume.start(node, "new"), "log", "3")
    assert (volume.read("log"), volume.read("page"), report_of(node)) == (b"1\n2\n3\n", b"old\n", "")


@FULL
def test_a_successor_on_the_same_mount_continues_after_the_refused_changes(new_node, client, tmp_path):
    volume, node = Volume(client, tmp_path.name), new_node()
    volume.refuse(volume.start(node, "old"))
    volume.leave(node, "old", is_last=False)
    new = volume.start(node, "new")
    volume.expand()
    assert append(new, "log", "3")
    assert (volume.read("log"), report_of(node)) == (b"1\n2\n3\n", "")


@FULL
def test_a_pod_that_is_still_running_keeps_its_refused_changes(new_node, client, tmp_path):
    volume, first = Volume(client, tmp_path.name), new_node()
    volume.start(first, "earlier")
    volume.start(first, "reader", readonly=True)
    pod = volume.start(first, "running")
    volume.leave(first, "earlier", is_last=False)
    volume.refuse(pod)
    volume.leave(first, "reader", is_last=False)
    volume.start(new_node(), "other")
    volume.expand()
    assert shell(pod, "sync log page")
    assert (volume.read("log"), volume.read("page"), report_of(first)) == (b"1\n2\n", b"old\n", "")


@FULL
def test_a_running_container_keeps_its_refused_changes_while_other_pods_come_and_go(new_node, client, tmp_path):
    volume, first = Volume(client, tmp_path.name), new_node()
    volume.start(first, "job")
    pod = volume.start(first, "running")
    volume.fill(pod)
    script = f"{shlex.join([sys.executable, '-c', WRITE_BOTH])} >/dev/null"
    with running(pod, script, "unshare", "--pid", "--fork", "setsid"):
        assert volume.read("log") == b"1\n"
        volume.leave(first, "job", is_last=False)
        volume.start(new_node(), "other")
        volume.expand()
        assert shell(pod, "sync log")
    assert volume.read("log") == b"1\n2\n"


@FULL
def test_a_peer_that_has_the_file_open_does_not_keep_the_changes_and_gets_one_error(new_node, client, tmp_path):
    volume, first = Volume(client, tmp_path.name), new_node()
    then = "! dd conv=fsync </dev/null >&3 && echo 4 | dd conv=fsync status=none >&3"
    with running(volume.start(first, "peer"), "exec 3>>log", then=then):
        volume.refuse(volume.start(first, "old"))
        volume.leave(first, "old", is_last=False)
        new = volume.start(new_node(), "new")
        volume.expand()
        assert append(new, "log", "3")
        wait_for_report(first, 2)
    assert volume.read("log") == shown(first.base / "peer/log") == b"1\n3\n4\n"


@FULL
@pytest.mark.parametrize("rights", ["", "read,list,append"])
def test_changes_are_stored_if_no_pod_has_started_since_they_were_made(rights, new_node, client, tmp_path):
    volume, first, second = Volume(client, tmp_path.name, rights=rights), new_node(), new_node()
    old = volume.start(first, "old")
    volume.start(second, "job")
    volume.refuse(old)
    volume.leave(first, "old")
    first.wait_metric("saved_changes", 1)
    volume.expand()
    first.wait_metric("saved_changes", 0)
    assert (volume.read("log"), volume.read("page"), report_of(first)) == (b"1\n2\n", b"old\n", "")


@FULL
@pytest.mark.parametrize("has_peer", [False, True])
@pytest.mark.parametrize("rights", ["", "read,list,append"])
def test_a_file_that_a_running_pod_has_changed_gets_nothing_of_a_departed_one(
    rights, has_peer, new_node, client, tmp_path
):
    """The other pod has started first, as a standby does."""
    volume, first = Volume(client, tmp_path.name, rights=rights), new_node()
    standby = volume.start(new_node(), "standby")
    if has_peer:
        volume.start(first, "peer")
    volume.refuse(volume.start(first, "old"))
    # A mount that keeps running takes no lock for its commits, so it could be paused in those that follow the close.
    wait_until(lambda: first.log_of("mounts").count("mount_commit_failed") >= 2, WAIT_S, "both files are released")
    volume.leave(first, "old", is_last=not has_peer)
    with volume.expanded_behind(first):
        assert append(standby, "log", "3")
        assert append(standby, "page", "new")
    wait_for_report(first, 2)
    assert (volume.read("log"), volume.read("page")) == (b"1\n3\n", b"new\n")


@FULL
def test_a_rewrite_of_the_same_size_supersedes_an_append(new_node, client, tmp_path):
    volume, first = Volume(client, tmp_path.name), new_node()
    standby = volume.start(new_node(), "standby")
    volume.refuse(volume.start(first, "old"))
    volume.leave(first, "old")
    with volume.expanded_behind(first):
        assert shell(standby, "echo 3 >log")
    wait_for_report(first, 1)
    assert volume.read("log") == b"3\n"


@FULL
@pytest.mark.parametrize("is_overtaken", [False, True])
def test_the_last_record_of_a_long_journal_is_stored_once_or_superseded(is_overtaken, new_node, client, tmp_path):
    """The mount sends such a journal by record append, and does not know whether the refused record is stored."""
    volume, first = Volume(client, tmp_path.name), new_node()
    standby = volume.start(new_node(), "standby")
    fill = "dd if=/dev/zero of=log bs=4000 oflag=append,sync conv=notrunc status=none"
    assert not shell(volume.start(first, "old"), fill)
    volume.leave(first, "old")
    stored = volume.read("log")
    with volume.expanded_behind(first):
        assert not is_overtaken or append(standby, "log", "3")
    first.wait_metric("saved_changes", 0)
    assert volume.read("log") == stored + (b"3\n" if is_overtaken else bytes(4000))


@FULL
def test_a_full_static_volume_leaves_the_copies_on_the_node(new_node, client, tmp_path):
    """Its key reaches no directory outside the quota."""
    volume, node = Volume(client, tmp_path.name, rights="read,list,write"), new_node()
    volume.refuse(volume.start(node, "old"))
    volume.leave(node, "old")
    new = volume.start(node, "new")
    wait_for_report(node, 2)
    volume.expand()
    assert append(new, "log", "3")
    node.wait_metric("saved_changes", 0)
    copies = re.findall(r"local_file=(\S+)", report_of(node))
    assert sorted(Path(copy).read_bytes() for copy in copies) == [b"2\n", b"old\n"]
    assert volume.read("log") == b"1\n3\n"


UNSYNCED = {  # each prints a line when it is ready for the outage, and another when it has written
    "close=sync": """
import fcntl, os
fcntl.flock(os.open("lock", os.O_CREAT | os.O_RDWR), fcntl.LOCK_EX)
page = os.open("page", os.O_CREAT | os.O_WRONLY)
os.write(page, b"o")
input("\\n")
os.write(page, b"ld")
input("\\n")
""",
    "close=async": """
import os, select, sys
def create(name):
    with open(name, "w") as file:
        file.write("old")
for number in range(10**6):  # a busy mount gets a delegation, and keeps it
    create(f"file-{number}")
    if number == 200:
        print(flush=True)
    if select.select([sys.stdin], [], [], 0.005)[0]:
        break
input()
create("page")
input("\\n")
""",
}


@FULL
@pytest.mark.parametrize("option", UNSYNCED)
def test_a_node_that_returns_after_a_shutdown_writes_nothing_behind_the_successor(
    option, new_node, cluster, client, tmp_path
):
    """The successor does not touch the file, so no conflict shows the order. It takes the old pod's lock."""
    volume, first, second = Volume(client, tmp_path.name, option), new_node(), new_node()
    volume.expand()
    command = [sys.executable, "-c", UNSYNCED[option]]
    with subprocess.Popen(command, cwd=volume.start(first, "old"), stdin=-1, stdout=-1, bufsize=0) as pod:
        pod.stdout.readline()
        cluster.kill("m1")
        try:
            pod.stdin.write(b"\n")
            pod.stdout.readline()
            first.stop("mounts", signal.SIGTERM)
            first.stop("node", signal.SIGTERM)
        finally:
            pod.kill()
            cluster.up()
            cluster.wait_settled()
    assert shell(volume.start(second, "new"), "flock lock touch other && sync .")
    before = {entry.path: entry.size for entry in client.list(volume.path)}
    first.start("mounts", "node")
    wait_for_report(first, 1, "/page")
    first.wait_metric("saved_changes", 0)
    assert {entry.path: entry.size for entry in client.list(volume.path)} == before
    assert [
        entry.size for entry in client.list_trash() if f"/{volume.id}/" in entry.path and "/page." in entry.path
    ] == [3]

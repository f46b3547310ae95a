"""The backup methods, by the commands of the documentation.

Each is a context manager that backs up the source, and yields a new cluster into which it has restored the backup.
`scratch` is an empty directory for the backup.
"""

import os
import re
import shutil
from contextlib import contextmanager
from functools import partial

from tests.support.deployment.guide import (
    BACKUP_GUIDE,
    BACKUP_REFERENCE,
    DOCS,
    PUSH_CHANGES,
    blocks,
    push_changes_examples,
)
from tests.support.frontends.s3 import new_credentials, running_gateway
from tests.support.frontends.serve import CHOSEN
from tests.support.mount.fuse_mounts import cut
from tests.support.restore.sites import memory_site, served_site

GATEWAY_REMOTE = """
[dfs]
type = s3
provider = Other
access_key_id = KEY_ID
secret_access_key = SECRET
endpoint = GATEWAY
"""
PROGRAMS = {"rsync": ("rsync",), "cp": ("getfattr", "cp"), "tar": ("mkdir", "tar")}  # that begin each tool's lines


def confirmed(lines):
    return [f"{line} --yes" if " apply " in line and "--plan" not in line else line for line in lines]


@contextmanager
def archive(source, scratch):
    back_up, (*extract, start) = blocks("back-up-move-and-restore", DOCS / "admin/one-machine.md")
    assert source.serve.stop() == 0
    source.shell(*back_up, *extract, cwd=scratch)
    with served_site(scratch / start.removeprefix("dfs serve ")) as target:
        yield target


@contextmanager
def mirror(source, scratch):
    at_source, at_target = blocks("mirror-to-a-second-site", BACKUP_GUIDE)
    once, regularly, pull_settings = blocks("mirror-the-settings", BACKUP_GUIDE)
    source.run(*at_source, *once, *regularly)
    source.run("dfs snapshot create /projects newest", "dfs snapshot create /settings newest")  # as the schedules will
    with memory_site(scratch / "new") as target:
        for name in "mirror.key", "mirror-settings.key":
            shutil.copy(source.folder / name, target.folder)
        target.run(*at_target, *pull_settings)
        target.run(*blocks("fail-over-to-the-mirror")[0])
        yield target


def finish_failover(_source, target):
    for lines in blocks("fail-over-to-the-mirror")[1:]:
        target.run(*confirmed(lines))


def copy_settings(source, target):
    _, save = blocks("back-up-the-whole-cluster", BACKUP_GUIDE)
    _, plan, apply = blocks("restore-into-a-new-cluster", BACKUP_GUIDE)
    source.shell(*save)
    shutil.copy(source.folder / "site.json", target.folder)
    target.run(*plan, *confirmed(apply))


def sync(source, scratch):
    back_up = blocks("back-up-the-whole-cluster", BACKUP_GUIDE)[0]
    restore = blocks("restore-into-a-new-cluster", BACKUP_GUIDE)[0]
    return _local_copy(back_up, restore, source, scratch)


def tool_commands(tool):
    """Return the lines that back up with a tool, and those that restore."""
    found = blocks("back-up-with-rsync-cp-or-tar", BACKUP_REFERENCE)
    return [[line for line in lines if line.startswith(PROGRAMS[tool])] for lines in found]


def tool_on_a_mount(tool, source, scratch):
    return _local_copy(*tool_commands(tool), source, scratch)


@contextmanager
def _local_copy(back_up, restore, source, scratch):
    source.shell(*back_up, cwd=scratch)
    with memory_site(scratch / "new") as target:
        target.shell(*restore, cwd=scratch)
        yield target


@contextmanager
def restic(source, scratch):
    _, back_up, _ = blocks("back-up-to-s3-with-restic", BACKUP_GUIDE)
    restore, move = blocks("restore-from-restic", BACKUP_GUIDE)
    environ = {**os.environ, "RESTIC_REPOSITORY": scratch / "repository", "RESTIC_PASSWORD": "password"}
    (scratch / "backup").mkdir()
    try:
        source.shell("restic init", *back_up, cwd=scratch, environ=environ)
    finally:
        cut(scratch)
    with memory_site(scratch / "new") as target:
        target.shell(*restore, *move, cwd=scratch, environ=environ)
        yield target


@contextmanager
def _gateway(site):
    with running_gateway(site) as gateway:
        yield gateway, new_credentials(site.client, "rclone")


@contextmanager
def _rclone_store(scratch):
    """Run an S3 store, and yield a function that returns rclone's environment for a gateway and its credentials."""
    remotes = push_changes_examples()[0] + GATEWAY_REMOTE
    with memory_site(scratch / "store", is_mounted=False) as site, _gateway(site) as (store, store_credentials):

        def environment(gateway=store, credentials=store_credentials):
            urls = iter([store.url, gateway.url])  # every endpoint is replaced, so rclone reaches only these
            text = re.sub(r"(?m)(?<=^endpoint = ).*", lambda _: next(urls), remotes)
            text = text.replace("KEY_ID", credentials.access_key).replace("SECRET", credentials.secret_key)
            (scratch / "rclone.conf").write_text(text, "utf-8")
            return {**store.environment(store_credentials), "RCLONE_CONFIG": scratch / "rclone.conf"}

        yield environment


@contextmanager
def rclone_on_a_mount(source, scratch):
    _, first, later, restore, move = (block.splitlines() for block in push_changes_examples())
    script = PUSH_CHANGES.read_text("utf-8")
    (source.folder / "push-changes.sh").write_text(script.replace("/srv/dfs", str(source.mount_point)), "utf-8")
    with _rclone_store(scratch) as environment, memory_site(scratch / "new") as target:
        source.shell(*first, environ=environment())
        source.client.put(b"later", "/projects/later/file", parents=True)
        source.client.put(b"a part", "/projects/later/.s3-uploads/00001", parents=True)
        source.shell(*later, environ=environment())
        target.shell(*restore, *move, environ=environment())
        assert [it.path for it in target.client.list("/projects/later")] == ["file"]
        yield target


@contextmanager
def rclone_through_s3(source, scratch):
    back_up, restore = blocks("back-up-to-s3-with-rclone", BACKUP_REFERENCE)
    with _rclone_store(scratch) as environment, memory_site(scratch / "new") as target:
        source.shell(*back_up, environ=environment(source.serve.gateway, CHOSEN))
        with _gateway(target) as (gateway, credentials):
            target.shell(*restore, environ=environment(gateway, credentials))
        yield target


# By the names in the manual: the method, and the programs that it needs. The archive stops the source, so it is last.
METHODS = {
    "Mirror": (mirror, ()),
    "`dfs sync`": (sync, ()),
    "rsync": (partial(tool_on_a_mount, "rsync"), ("rsync",)),
    "cp": (partial(tool_on_a_mount, "cp"), ("cp", "getfattr", "setfattr")),
    "tar": (partial(tool_on_a_mount, "tar"), ("tar",)),
    "restic": (restic, ("restic", "getfattr", "setfattr")),
    "rclone on a mount": (rclone_on_a_mount, ("rclone",)),
    "rclone through S3": (rclone_through_s3, ("rclone",)),
    "Archive": (archive, ("tar",)),
}
# How the settings follow. `copy_settings` does not depend on the method, so one suffices.
SETTINGS = {"Mirror": finish_failover, "`dfs sync`": copy_settings}

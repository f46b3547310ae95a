"""Each documented backup method restores into a new cluster exactly what docs/reference/backup.md says.

The table was established with rsync 3.2, GNU tar 1.34, restic 0.14 and rclone 1.60.
"""

import os
import re
import shutil
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.deployment.guide import BACKUP_REFERENCE
from tests.support.in_process.site import public_policy
from tests.support.mount.fuse_mounts import require_permission, why_not_mountable
from tests.support.restore.methods import METHODS, SETTINGS, tool_commands
from tests.support.restore.samples import PART, complete, fill, observe
from tests.support.restore.sites import create_serve_directory, memory_site, served_site

pytestmark = pytest.mark.full

# The samples that each term of the table stands for.
TERMS = {
    "earlier snapshots": {"Earlier snapshots"},
    "the trash": {"The trash"},
    "replication factors": {"Replication factors"},
    "`trusted.*` attributes": {"`trusted.*` attributes"},
    "old versions": {"Old versions, delete markers and version IDs", "Retention and legal holds of versions"},
    "unfinished uploads": {"Unfinished uploads"},
    "devices": {"Devices"},
    "sockets": {"Sockets"},
    "holes": {"Holes"},
    "non-UTF-8 link targets": {"Link targets that are not UTF-8"},
}
# The page describes these in sentences.
IN_SETTINGS_FILE = {"Bucket settings", "Access keys", "Quotas", "Snapshot schedules", "Erasure policies"}
KEPT_BY_RCLONE = {
    "rclone on a mount": {"Content", "Names of any bytes", "Times of files"},
    "rclone through S3": {
        "Content",
        "Names of any bytes",
        "S3 headers and user metadata",
        "ETags of single-part objects",
    },
}


def table() -> dict[str, set[str]]:
    """Return the samples that each method of the table does not restore."""
    section = BACKUP_REFERENCE.read_text("utf-8").split("| Method | Does not restore |\n")[1].split("\n\n")[0]
    rows = ([cell.strip().split(", ") for cell in line.split("|")[1:-1]] for line in section.splitlines()[1:])
    lost = {method: {row for term in terms for row in TERMS[term]} for methods, terms in rows for method in methods}
    common = lost.pop("All of them")
    return {method: rows | common for method, rows in lost.items()}


def documented_cell(method: str, row: str) -> str:
    """Return whether a method restores a sample: "yes", "no", or "settings" if that takes the settings file."""
    if method == "Archive":
        return "yes"
    if row in IN_SETTINGS_FILE or (row == "Versioning settings" and method != "Mirror"):
        return "settings"
    is_kept = row in KEPT_BY_RCLONE[method] if method in KEPT_BY_RCLONE else row not in table()[method]
    return "yes" if is_kept else "no"


def require(*programs):
    for program in programs:
        if not shutil.which(program):
            pytest.skip(f"{program} is not installed")


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    if reason := why_not_mountable():
        pytest.skip(reason)
    if os.geteuid():
        pytest.skip("only root can create devices, and set owners and trusted.* attributes")
    base = tmp_path_factory.mktemp("drill").resolve()
    require_permission(base / "try")
    return base


@pytest.fixture(scope="module")
def filled(base):
    require("setfacl")
    create_serve_directory(base / "dfs-data")
    with ExitStack() as stack:
        site = stack.enter_context(served_site(base / "dfs-data"))
        upload_id = fill(site)
        samples = observe(site, upload_id)
        assert not [row for row, values in samples.items() if None in values]
        yield SimpleNamespace(site=site, upload_id=upload_id, samples=samples, stack=stack)


@pytest.fixture
def source(filled, base):
    """The filled cluster, which is started again if a test has stopped it."""
    if filled.site.serve.process.poll() is not None:
        filled.stack.close()
        filled.site = filled.stack.enter_context(served_site(base / "dfs-data"))
    return filled


def check(source, target, cells, with_settings):
    """Require that all samples of a row have come back, or none."""
    found, differences = observe(target, source.upload_id), {}
    assert list(found) == list(cells)
    for row, cell in cells.items():
        is_kept = {"yes": True, "no": False, "settings": with_settings}[cell]
        if {new == old for new, old in zip(found[row], source.samples[row], strict=True)} != {is_kept}:
            differences[row] = f"documented: {cell}; original: {source.samples[row]}; restored: {found[row]}"
    assert not differences, "\n".join(f"{row}: {text}" for row, text in differences.items())


def test_the_page_describes_each_method():
    assert {"Archive", *table(), *KEPT_BY_RCLONE} == METHODS.keys()


@pytest.mark.parametrize("name", METHODS, ids=lambda name: name.strip("`"))
def test_a_method_restores_what_the_table_says(source, tmp_path, name):
    method, programs = METHODS[name]
    require(*programs)
    assert set().union(*TERMS.values()) <= source.samples.keys()
    cells = {row: documented_cell(name, row) for row in source.samples}
    with method(source.site, tmp_path.resolve()) as target:
        check(source, target, cells, with_settings=False)
        if name in SETTINGS:
            SETTINGS[name](source.site, target)
            check(source, target, cells, with_settings=True)
        completed = complete(target, "observer.key", "unfinished", source.upload_id)
        assert completed == (PART if cells["Unfinished uploads"] == "yes" else None)


def set_policy(site, document):
    """Set or delete the policy, and wait until the mount shows that."""
    assert site.s3("app.key", "PUT" if document else "DELETE", "/projects?policy", document)[0] == 204
    bucket = site.mount_point / "projects"
    wait_until(lambda: bucket.exists() and bool(os.listxattr(bucket)) == bool(document), WAIT_S, "the mount is current")


@pytest.mark.parametrize("tool", ["rsync", "cp", "tar"])
def test_a_restore_in_place_does_not_bring_back_a_deleted_policy(base, tmp_path, tool):
    require(*METHODS[tool][1])
    documented = ["\n".join(lines) for lines in tool_commands(tool)]
    unguarded = [re.sub(r"getfattr .*|--(filter|xattrs-exclude)='.*?'", "", script) for script in documented]
    with memory_site(tmp_path.resolve() / "site") as site:
        site.run("dfs key create app --path /projects --rights read,list,write -o app.key")
        site.client.put(b"private", "/projects/file")
        for (back_up, restore), status in (documented, 403), (unguarded, 200):
            set_policy(site, public_policy("projects"))
            site.shell(back_up)
            set_policy(site, b"")
            site.shell(restore)
            assert site.s3(None, "GET", "/projects/file")[0] == status

"""The calls that list, search or test for existence in each interface, and the names that do none of this.

A call takes a `World` and returns its whole answer. Its name begins with the interface and with the method, command,
operation or route that it covers.
"""

import base64
import hashlib
import re
import shlex
from collections.abc import Callable, Iterator, KeysView
from typing import NamedTuple

import fsspec
from fsspec.implementations.dirfs import DirFileSystem

from dfs.web import shares
from tests.support.outages.world import Unavailable, World


class Call(NamedTuple):
    """For a call that writes, `reset` prepares each run, and `state` returns the entries that it may change."""

    run: Callable[[World], object]
    reset: Callable[[World], None] = lambda _: None
    state: Callable[[World], dict] = lambda _: {}


def _lines(text):
    return [line.strip() for line in text.strip().splitlines()]


def _call(run, text):
    """A call writes if it names /w or the local directory."""
    return Call(run, World.reset, World.state) if re.search(r"/w\b|local", text) else Call(run)


# --- Python: each line is an expression. `c` is a `DfsClient`, and `fs` a `DfsFileSystem`.

LIBRARY = """
    c.exists("/t/d/b")
    c.exists("/t/missing")
    c.stat("/t/link")
    c.lstat("/t/link")
    c.realpath("/t/dlink/b")
    c.readlink("/t/link")
    c.getxattr("/t/a", "user.tag")
    c.listxattr("/t/a")
    c.list("/t")
    c.list("/t/.snapshot")
    c.walk("/t")
    [event for _, event in zip(range(2), c.watch("/t/d", initial=True))]
    c.list_directories("/t")
    c.list_trash()
    c.versions("/t/gone1", with_absent=True)
    c.versions("/t/dlink/b")
    c.locate_many("/t")
    c.read_file("/t/big")
    c.read_many(["/t/a", "/t/big", "/t/link", "/t/missing"])
    c.get_many(["/t/a", "/t/big", "/t/link"])
    c.get_files({"/t/big": local / "big", "/t/d": local / "new", "/t/link": local / "link"})
    c.make_directory("/t/dlink", parents=True)
    c.copy("/t/d", "/w/new", recursive=True).size
    c.objects("/t").list_keys()
    c.objects("/t").list_keys("d/", delimiter="/")
    c.objects("/t").head("d/b")
    c.objects("/t").stat("d/")
    c.objects("/t").open("big").read()
    c.snapshots.list("/t")
    c.snapshots.schedules("/t")
    c.snapshots.changes("/t", "s2")
    c.snapshots.changed_paths("/t", "s0", "s2")
    c.snapshots.changed_ranges("/t/big", "/t/d/e/big")
    c.snapshots.mirrors("/t")
    c.quotas.list("/t")
    c.quotas.effective("/t/d/e")
    c.erasure.list("/t")
    c.versioning.find("/t/gone1")
    c.objects("/t").list_versions("d/")
    c.keys.list()
    c.inspection.survey("/t")
"""
FSSPEC = """
    fs.exists("/t/a")
    fs.lexists("/t/link")
    fs.isdir("/t/d")
    fs.isfile("/t/a")
    fs.islink("/t/link")
    fs.info("/t/link")
    fs.stat("/t/a")
    fs.size("/t/a")
    fs.sizes(["/t/a", "/t/big"])
    fs.ls("/t")
    fs.ls("/t/a")
    fs.listdir("/t", detail=False)
    fs.walk("/t")
    fs.walk("/t", topdown=False, detail=True, maxdepth=2)
    fs.walk("/t", on_error="raise")
    fs.walk("/t", on_error=unavailable)
    fs.find("/t", withdirs=True, detail=True)
    fs.find("/t", maxdepth=2)
    fs.find("/t/d", on_error="omit")
    fs.glob("/t/*/*")
    fs.glob("/t/**/big")
    fs.glob("/t/a")
    fs.du("/t/d")
    fs.disk_usage("/t/d", maxdepth=1, total=False)
    fs.tree("/t/d", display_size=True)
    fs.expand_path("/t/d/*", recursive=True)
    fs.expand_path("/t/d", recursive=True, maxdepth=2)
    fs.cat("/t/d/*/*")
    fs.cat("/t/d", recursive=True, on_error="omit")
    fs.cat(["/t/a", "/t/big", "/t/missing"], on_error="omit")
    fs.cat(["/t/a", "/t/big", "/t/missing"], on_error="omit", start=1)
    fs.cat(["/t/a", "/t/big", "/t/missing"], on_error="return")
    fs.cat_ranges(["/t/a", "/t/big", "/t/missing"], 0, 9)
    fs.cat_file("/t/big")
    fs.copy("/t/d", "/w/new", recursive=True)
    fs.copy("/t/d/", "/w/new", recursive=True, maxdepth=2)
    fs.cp("/t/d/*/*", "/w/d", on_error="ignore")
    fs.cp_file("/t/a", "/w/new")
    fs.get("/t/d", f"{local}/new", recursive=True)
    fs.download("/t/d/*/*", f"{local}/new/")
    fs.put(f"{local}/only", "/w/d", recursive=True)
    fs.upload(f"{local}/a", "/w/d")
    fs.rm("/w/d/*", recursive=True, trash=False)
    fs.mv("/w/d/*/*", "/w/d")
    fs.makedirs("/t/dlink", exist_ok=True)
    fs.get_mapper("/t/d").keys()
    fs.get_mapper("/t/d").__len__()
    fs.get_mapper("/t").__contains__("a")
    fs.get_mapper("/t").get("big")
    fs.get_mapper("/t").getitems(["a", "big", "missing"], on_error="omit")
    fs.get_mapper("/t").getitems(["a", "big", "missing"], on_error="return")
    fs.get_mapper("/w").__delitem__("a")
    fs.get_mapper("/w").pop("a", None)
    fs.get_mapper("/w").clear()
    fsspec.FSMap("/t", fs).getitems(["a", "big", "missing"], on_error="omit")
    [file.path for file in fsspec.open_files("dfs:///t/d/*/*")]
    DirFileSystem("/t", fs).walk("d")
    DirFileSystem("/t", fs).isdir("d")
    [it.path for it in arrow().get_file_info(selector("/t", allow_not_found=True))]
    [it.type for it in arrow().get_file_info(["/t/a", "/t/missing"])]
    arrow().delete_dir_contents("/w/d", missing_dir_ok=True)
"""


TOKEN = re.compile(r"""token=b(['"])(\\.|(?!\1).)*\1""")  # differs in each reply


def _python(expression):
    code = compile(expression, expression, "eval")

    def run(world):
        names = {"c": world.client, "fs": world.fs, "local": world.local, "unavailable": _unavailable}
        names |= {"fsspec": fsspec, "DirFileSystem": DirFileSystem}
        names |= {"arrow": lambda: _arrow().PyFileSystem(_arrow().FSSpecHandler(world.fs))}
        names |= {"selector": lambda *arguments, **options: _arrow().FileSelector(*arguments, **options)}
        return _plain(eval(code, names))

    return _call(run, expression)


def _arrow():
    import pyarrow.fs

    return pyarrow.fs


def _unavailable(error):
    raise Unavailable from error


def _plain(answer):
    """Return a comparable answer. An error in the place of a file's content is an error report, and is raised."""
    if isinstance(answer, FileNotFoundError | KeyError):
        return "missing"
    if isinstance(answer, Exception):
        raise answer
    if isinstance(answer, dict):
        return {key: _plain(value) for key, value in answer.items()}
    if isinstance(answer, Iterator | KeysView | list | tuple):
        return [_plain(item) for item in answer]
    return TOKEN.sub("", repr(answer))


# --- the command line

COMMANDS = """
    ls /t
    ls -lR /t/d /t/link
    ls -R --json /t/d
    ls /t/*/b /t/missing
    ls /t/.snapshot
    tree /t
    tree --json /t/d
    find /t -name big
    find /t -maxdepth 2 -empty --json
    find /w -name big -delete
    stat /t/d /t/link
    du /t
    du -s --json /t/d /t/a
    count /t/d /t/a
    test -e /t/a
    test -d /t/missing
    checksum /t/d/*/*
    getfattr /t/a
    cd /t/d
    cat /t/d/*/*
    head /t/d/*/*
    tail /t/d/*/*
    get -r /t/d local/new
    get -rn /t/d local
    getmerge /t/d/e local/merged
    put -r local/only /w/d
    put -rn local/d /w
    put local/a /w/d
    mkdir -p /t/dlink
    rm -f /w/d/*/* /w/missing
    rm -r /w/d
    cp -r /t/d/e /w
    cp /t/d/*/* /w/d
    mv /w/a /w/d
    mv -n /w/big /w/d/e
    ln -s /t/a /w/d
    touch -c /w/a /w/missing
    chmod -R 700 /w/d
    snapshot ls /t
    snapshot ls /t/gone1
    snapshot diff /t s2
    snapshot diff /t s0 s2 --json
    snapshot schedule ls /t
    snapshot mirrors
    quota ls /t
    erasure ls
    trash ls
    versions ls /t/gone1
    undelete /t/missing
    fsck /t
    key ls
    sync --delete dfs:/t local
    sync --delete -c dfs:/t/d local/d
    sync --delete local dfs:/w
    sync --delete -aHX local/d dfs:/w/d
    sync --delete -n dfs:/t local
"""


VOLATILE = re.compile(rb" in [\d.]+ ?m?s.*|[-\d]{10}[T ][\d:.]+")  # durations and times


def _command(line):
    def run(world):
        code, output = world.dfs(*shlex.split(line))
        return code, sorted(VOLATILE.sub(b"", output).splitlines())

    return _call(run, line)


# --- HTTP

S3 = """
    ListBuckets GET /
    HeadBucket HEAD /t
    GetBucketLocation GET /t?location
    GetBucketTagging GET /t?tagging
    GetBucketCors GET /t?cors
    GetBucketLifecycle GET /t?lifecycle
    GetBucketPolicy GET /t?policy
    GetBucketPolicyStatus GET /t?policyStatus
    GetBucketVersioning GET /t?versioning
    GetObjectLockConfiguration GET /t?object-lock
    GetBucketAcl GET /t?acl
    GetBucketConfiguration GET /t?website
    ListObjects GET /t
    ListObjectsV2 GET /t?list-type=2&delimiter=%2F
    ListObjectsV2 GET /t?list-type=2&prefix=missing%2F
    ListObjectVersions GET /t?versions
    ListMultipartUploads GET /uploads?uploads
    ListParts GET /uploads/k?uploadId=UPLOAD
    HeadObject HEAD /t/d/b
    HeadObject HEAD /t/missing
    GetObject GET /t/big
    GetObject GET /t/missing
    GetObjectAcl GET /t/a?acl
    GetObjectAttributes GET /t/a?attributes
    GetObjectTagging GET /t/a?tagging
    GetObjectLegalHold GET /t/a?legal-hold
    GetObjectRetention GET /t/a?retention
    DeleteObject DELETE /w/a
    DeleteObjects POST /w?delete
    DeleteBucket DELETE /w
"""
DASHBOARD = """
    /api/stat?path=/t/a
    /api/list?path=/t
    /api/list?path=/t&sort=size
    /api/list?path=/t&filter=A
    /api/marks?path=/t/d
    /api/object?path=/t/a
    /api/bucket?path=/t
    /api/file?path=/t/big
    /api/preview?path=/t/big
    /api/media?path=/t/big
    /api/archive?path=/t
    /api/archive?path=/t/.snapshot/s0/d
    /api/versions?path=/t/gone1
    /api/versions/history?path=/t/gone1
    /api/versions/history/deleted?path=/t/d
    /api/trash
    /api/space
    /api/keys
    /api/keys/settings?name=s3
    /api/snapshots?path=/t
    /api/schedules?path=/t
    /api/quotas?path=/t
"""


def _s3(line):
    _, method, target = line.split()
    headers, body = {"x-amz-object-attributes": "ObjectSize"}, b""
    if method == "POST":
        body = b"<Delete><Object><Key>a</Key><ETag>*</ETag></Object><Object><Key>d/b</Key></Object></Delete>"
        headers["content-md5"] = base64.b64encode(hashlib.md5(body).digest()).decode()

    def run(world):
        status, content = world.s3(method, target.replace("UPLOAD", world.upload_id), body, headers)
        if re.search(rb"<Code>(SlowDown|ServiceUnavailable)<", content):  # the result of one key in DeleteObjects
            raise Unavailable
        return status, content

    return _call(run, line)


def _dashboard(target):
    def run(world):
        return world.web(world.shared.get(target, target))

    return Call(run)


CALLS = {
    **{f"library {line}": _python(line) for line in _lines(LIBRARY)},
    **{f"fsspec {line}": _python(line) for line in _lines(FSSPEC)},
    **{f"dfs {line}": _command(line) for line in _lines(COMMANDS)},
    **{f"s3 {line}": _s3(line) for line in _lines(S3)},
    **{f"web {line}": _dashboard(line) for line in _lines(DASHBOARD)},
    **{f"web {shares.PATH} {path}": _dashboard(path) for path in ("/t/d", "/t/big")},
    "mirror pull": Call(World.pull, World.reset_mirror, World.mirror_state),
    "mirror pull --verify": Call(lambda world: world.pull(verify=True), World.reset_mirror, World.mirror_state),
}
NEEDS_SECRET = re.compile(r"keys|key ls|/api/(space|snapshots|schedules|quotas)|fsck|survey|mirrors|erasure")

# The public names that are in no call. They change a named entry, use one that a covered call looks up in the same
# way, describe the cluster and not its entries, or send no request.
IRRELEVANT = {
    "c": """
        admin append append_record appender as_key checksum chmod chown close cluster_status compact concat connect
        create_file delete empty_trash follow get grants link lock master_statuses open punch_hole put put_many read
        read_counts remove_directory removexattr rename repack servers set_attributes set_replication setxattr
        stored_time_ns symlink touch transaction truncate undelete utime write_at
    """,
    'c.objects("/t")': "change_version compose create delete_many delete_versions path_of put remove",
    "c.snapshots": "create path remove remove_schedule restore set_schedule space",
    "c.quotas": "clear set",
    "c.erasure": "set unset",
    "c.keys": "create enable get grant key_file now_ms own remove_grant revoke rotate wait_for_servers",
    "fs": """
        async_impl blocksize cachable checksum clear_instance_cache client created current delete describe
        end_transaction from_dict from_json fsid get_file head invalidate_cache makedir mirror_sync_methods mkdir mkdirs
        modified move open pipe pipe_file protocol put_file read_block read_bytes read_text rename rm_file rmdir
        root_marker sep sign start_transaction tail to_dict to_json touch transaction transaction_type ukey
        unstrip_protocol write_bytes write_text
    """,
    "dfs": "append chgrp chown compact concat df expunge lock pwd rmdir setfattr setrep truncate watch",
    "s3": "",
    "web": "/api/cluster /api/history /api/session /api/trash/settings",
}

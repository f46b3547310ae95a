"""Fill /projects with a sample of each property that a backup may lose, and read the samples back.

No sample has a default value, so a restored one is equal to its original only if the backup has kept it.
"""

import base64
import hashlib
import json
import os
import re
import stat
import struct
from collections import defaultdict
from contextlib import suppress

from dfs.net import messages as m
from dfs.net.parts import BUCKET_XATTRS
from dfs.net.stamps import LockMode, version_path
from tests.support.in_process.site import LIFECYCLE, public_policy

NAMES = ("new\nline", os.fsdecode(b"latin\xe9"), " é日本 *\\")
MTIME_NS = 1_234_567_890_123_456_789
SPECIAL = {"fifo": stat.S_IFIFO, "socket": stat.S_IFSOCK, "character": stat.S_IFCHR, "block": stat.S_IFBLK}
CAPABILITY = struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0)  # cap_net_raw=ep
HEADERS = {
    "content-type": "text/x-sample",
    "content-disposition": "attachment",
    "content-language": "de",
    "cache-control": "no-store",
    "x-amz-meta-owner": "42",
}
BUCKET_SETTINGS = {
    "policy": public_policy("projects"),
    "lifecycle": LIFECYCLE,
    "cors": b"<CORSConfiguration><CORSRule><AllowedOrigin>*</AllowedOrigin><AllowedMethod>GET</AllowedMethod>"
    b"</CORSRule></CORSConfiguration>",
    "tagging": b"<Tagging><TagSet><Tag><Key>team</Key><Value>research</Value></Tag></TagSet></Tagging>",
}
PART = b"a part"
VERSIONED = "/projects/versioned"


def fill(site) -> str:
    """Store the samples, and return the ID of the unfinished upload."""
    site.run("dfs key create app --path /projects --rights read,list,write -o app.key")
    site.client.put(b"earlier", "/projects/earlier")
    site.run("dfs snapshot create /projects earlier", "dfs rm /projects/earlier")
    site.client.append_record("/projects/log", b"a record")
    upload_id = _fill_objects(site)
    _fill_files(site)
    _fill_versions(site.client)
    site.run(
        "dfs setrep 2 /projects/large",
        "dfs quota set /projects/shared --bytes 1G --names 99",
        "dfs snapshot schedule set /projects/shared --weekly 3",
        "dfs erasure set /projects/shared 2+1 --after 1d",
    )
    return upload_id


def _fill_files(site):
    root = site.mount_point / "projects"
    (root / "shared/empty").mkdir(parents=True)
    for name in "plain", "shared/program", "shared/acl", *NAMES:
        (root / name).write_bytes(os.fsencode(name))
    (root / "zero").touch()
    (root / "large").write_bytes(os.urandom(300_000))
    with (root / "sparse").open("wb") as file:
        file.seek(2**20)
        file.write(b"between holes")
        file.truncate(2**21)
    os.link(root / "plain", root / "shared/hard")
    (root / "link").symlink_to("plain")
    (root / "dangling").symlink_to(f"{NAMES[1]}/missing")
    for name, kind in SPECIAL.items():
        os.mknod(root / name, kind | 0o600, os.makedev(240, 7))
    for name, mode in ("plain", 0o640), ("shared/program", 0o4751), ("shared", 0o3775):
        os.chown(root / name, 12345, 23456)
        (root / name).chmod(mode)
    site.shell("cd /srv/dfs/projects/shared; setfacl -m u:34567:rw acl .; setfacl -dm g:45678:rx .")
    for name in "plain", "shared":
        for attribute in "user.sample", "trusted.sample", "security.sample":
            os.setxattr(root / name, attribute, b"\0\xff value")
    os.setxattr(root / "shared/program", "security.capability", CAPABILITY)
    for name in "plain", "large", "shared", "link":
        os.utime(root / name, ns=(MTIME_NS, MTIME_NS), follow_symlinks=False)


def _fill_versions(client):
    client.make_directory(VERSIONED)
    retention, tree = m.DefaultRetention(LockMode.COMPLIANCE, days=2), client.objects(VERSIONED)
    client.versioning.set(VERSIONED, m.VersioningState.ENABLED, keep_count=9, retention=retention)
    for key, content in ("file", b"old"), ("file", b"current"), ("deleted", b"deleted"):
        tree.put(key, content)
    tree.change_version("file", is_held=True)
    client.delete(f"{VERSIONED}/deleted")


def _fill_objects(site):
    def send(method, target, body=b"", headers=None):
        status, _, content = site.exchange("app.key", method, f"/projects{target}", body, headers)
        assert status < 300, content
        return content

    def start_upload(key):
        upload_id = re.search("<UploadId>(.*?)<", send("POST", f"/{key}?uploads", headers=described).decode())[1]
        send("PUT", f"/{key}?partNumber=1&uploadId={upload_id}", PART)
        return upload_id

    described = {**HEADERS, "x-amz-tagging": "k=v"}
    for key, body in ("cv.html", b"<b>x</b>"), ("objects/empty", b""):
        checksum = base64.b64encode(hashlib.sha256(body).digest()).decode()
        send("PUT", f"/{key}", body, {**described, "x-amz-checksum-sha256": checksum})
    assert complete(site, "app.key", "objects/parts", start_upload("objects/parts")) == PART
    for name, document in BUCKET_SETTINGS.items():
        send("PUT", f"?{name}", document)
    return start_upload("unfinished")


def complete(site, key_file, key, upload_id):
    """Complete an upload of `PART`, and return the object's content, or None if that fails."""
    part = f"<Part><PartNumber>1</PartNumber><ETag>{hashlib.md5(PART).hexdigest()}</ETag></Part>"
    document = f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>".encode()
    site.s3(key_file, "POST", f"/projects/{key}?uploadId={upload_id}", document)
    status, content = site.s3(key_file, "GET", f"/projects/{key}")
    return content if status == 200 else None


def observe(site, upload_id) -> dict[str, list]:
    """Return the values of the samples for each property. That of a missing sample is None."""
    if not (site.folder / "observer.key").exists():
        site.run(f"dfs key create observer-{os.urandom(4).hex()} --path / --rights read,list,write -o observer.key")
    found = defaultdict(list)
    for rows in (
        _observe_files(site),
        _observe_objects(site, upload_id),
        _observe_versions(site),
        _observe_cluster(site),
    ):
        for row, values in rows.items():
            found[row] += values
    return found


def _observe_files(site):
    root = site.mount_point / "projects"

    def each(read, *names):
        return [_attempt(read, root / name) for name in names]

    def fields(attributes, *names):
        return each(lambda path: [getattr(path.lstat(), f"st_{it}") for it in attributes.split()], *names)

    def xattr(attribute, *names):
        return each(lambda path: os.getxattr(path, attribute), *names)

    def content(path):
        return hashlib.sha256(path.read_bytes()).hexdigest()

    def has_holes(path):
        return path.stat().st_blocks * 512 < path.stat().st_size / 4 or None

    objects = "cv.html", "objects/empty", "objects/parts"
    return {
        "Content": each(content, "plain", "zero", "large", "sparse", "log", "shared/hard", "versioned/file", *objects),
        "Names of any bytes": each(content, *NAMES),
        "Holes": each(has_holes, "sparse"),
        "Empty directories": each(os.listdir, "shared/empty"),
        "Hard links": each(lambda path: path.samefile(root / "plain") or None, "shared/hard"),
        "Symbolic links": each(os.readlink, "link"),
        "Link targets that are not UTF-8": each(os.readlink, "dangling"),
        "FIFOs": fields("mode", "fifo"),
        "Sockets": fields("mode", "socket"),
        "Devices": fields("mode rdev", "character", "block"),
        "Modes and owners": fields("mode uid gid", "plain", "shared", "shared/program"),
        "Times of files": fields("mtime_ns", "plain", "large"),
        "Times of directories and links": fields("mtime_ns", "shared", "link"),
        "ACLs": xattr("system.posix_acl_access", "shared", "shared/acl") + xattr("system.posix_acl_default", "shared"),
        "`user.*` attributes": xattr("user.sample", "plain", "shared"),
        "`trusted.*` attributes": xattr("trusted.sample", "plain", "shared"),
        "`security.*` attributes": xattr("security.sample", "plain", "shared")
        + xattr("security.capability", "shared/program"),
    }


def _observe_objects(site, upload_id):
    def get(target, key_file="observer.key"):
        status, content = site.s3(key_file, "GET", f"/projects{target}")
        return content if status == 200 else None

    def head(key):
        return site.exchange("observer.key", "HEAD", f"/projects/{key}", b"", {"x-amz-checksum-mode": "ENABLED"})[1]

    heads = {key: head(key) for key in ("cv.html", "objects/empty", "objects/parts")}
    *whole, multipart = heads.values()
    xattrs = site.client.stat("/projects", with_xattrs=True).xattrs
    stored = [name for name, _ in xattrs if name.startswith(BUCKET_XATTRS)]
    parts = get(f"/unfinished?uploadId={upload_id}")
    return {
        "Content": [get(f"/{key}") for key in (*heads, "plain", "large", "sparse")],
        "S3 headers and user metadata": [it.get(name) for it in heads.values() for name in HEADERS],
        "S3 tags": [re.findall(b"<Tag>.*</Tag>", get(f"/{key}?tagging") or b"") or None for key in heads],
        "ETags of single-part objects": [heads["cv.html"].get("etag")],
        "Multipart ETags, and checksums": [multipart.get("etag"), *(it.get("x-amz-checksum-sha256") for it in whole)],
        "Unfinished uploads": [parts and re.findall(b"<ETag>.*?</ETag>", parts)],
        "Bucket settings": [
            *(get(f"?{name}") for name in BUCKET_SETTINGS if name != "policy"),
            json.loads(get("?policy") or "null"),
            get("/cv.html", None),
            bool(stored) or None,  # they must be absent, and not only without effect
        ],
    }


def _observe_versions(site):
    tree = site.client.objects(VERSIONED)
    listed = {(it.key, it.is_latest): it.stamp for it in tree.list_versions().versions}
    current, marker, old = ("file", True), ("deleted", True), [("file", False), ("deleted", False)]

    def each(read, *names):
        return [read(name[0], listed[name]) if name in listed else None for name in names]

    def content(key, stamp):
        return b"".join(site.client.read(version_path(tree.path_of(key), stamp.version_id)))

    def enforced_lock(key, stamp):
        if not stamp.lock.mode:
            return None
        (refusal,) = tree.delete_versions(
            [m.DeletedVersion(tree.path_of(key), version_id=stamp.version_id)], bypass=True
        )
        return stamp.lock, type(refusal)

    return {
        "Old versions, delete markers and version IDs": [
            *each(content, *old),
            *each(lambda _, stamp: (stamp.version_id, stamp.is_marker), current, marker, *old),
        ],
        "Retention and legal holds of versions": each(enforced_lock, current, *old),
        "Versioning settings": [json.loads(site.saved()).get("directories", {}).get(VERSIONED, {}).get("versioning")],
    }


def _observe_cluster(site):
    saved, client = json.loads(site.saved()), site.client
    shared = saved.get("directories", {}).get("/projects/shared", {})
    return {
        "Access keys": [saved["keys"].get("app")],
        "Quotas": [shared.get("quota")],
        "Snapshot schedules": [shared.get("schedules")],
        "Erasure policies": [shared.get("erasure")],
        "Replication factors": [client.stat("/projects/large").replication],
        "Earlier snapshots": [
            _attempt(lambda path: path.read_bytes(), site.mount_point / "projects/.snapshot/earlier/earlier")
        ],
        "The trash": [[it.path for it in client.list_trash() if it.path == "/projects/earlier"] or None],
    }


def _attempt(read, path):
    with suppress(OSError):
        return read(path)
    return None

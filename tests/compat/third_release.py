"""Test data for feature level 3, and the checks of what `survey` does not cover.

The data includes hard links, extent pages, S3 objects, access keys, snapshot schedules, a second cluster secret, a
metadata backup and a Raft configuration.
"""

import hashlib
import json
import os
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from dfs.client import ClusterAccess, DfsClient
from dfs.client.object_metadata import record
from dfs.config import load_config
from dfs.master.state.content.extent_tree import PAGE_MAX
from dfs.net.messages import FileRange
from dfs.rules.upload_names import part_name
from dfs.s3 import uploads
from tests.compat.commands import Commands

OBJECT: Final = b"stored through S3\n"
HEADERS: Final = (("content-type", "text/plain"), ("x-amz-meta-colour", "blue"))
UPLOAD: Final = uploads.Upload("unfinished", HEADERS, "crc32", is_composite=True)
KEY_FILE: Final = "data/reader.key"


def store_level3_features(dfs: Commands, cluster_ini: Path, base: str) -> None:
    """Store a sample of every level 3 feature below `base`."""
    name = base.strip("/")
    with _client(cluster_ini) as client:
        client.put(b"three names\n", f"{base}/links/first", parents=True)
        for link in ("links/second", "third"):
            client.link(f"{base}/links/first", f"{base}/{link}")
        client.utime(f"{base}/third", ns=(0, 1_234_567_890_123_456_789))
        client.put(b"not UTF-8\n", os.fsencode(base) + b"/caf\xe9")
        store_objects(client, base)
        client.snapshots.create(base, "shared")
        client.write_at(f"{base}/bucket/pages", 5000, b"after the snapshot")
        client.copy(f"{base}/bucket/pages", f"{base}/compacted")
        client.compact(f"{base}/compacted")
        client.make_directory(f"{base}/scheduled")
        client.snapshots.set_schedule(f"{base}/scheduled", weekly=1000)
        for key in ("revoked", "rotated"):
            client.keys.create(f"{name}-{key}", base, "read,list,write", owner=(7, 8))
        client.keys.revoke(f"{name}-revoked")
        key_file = client.keys.key_file(client.keys.rotate(f"{name}-rotated"))
    (cluster_ini.parent / KEY_FILE).unlink(missing_ok=True)
    key_file.write(cluster_ini.parent / KEY_FILE)
    dfs.do("admin", "backup")


def store_objects(client: DfsClient, base: str) -> None:
    """Store an object, an unfinished multipart upload, and a file with several pages of extents."""
    client.make_directory(f"{base}/bucket")
    bucket = client.objects(f"{base}/bucket")
    stored = record.Metadata(len(OBJECT), hashlib.md5(OBJECT, usedforsecurity=False).digest(), HEADERS)
    bucket.put("object", OBJECT, attributes=stored.attributes())
    upload = f"{base}/bucket/{uploads.UPLOADS}/{uploads.new_upload_id(1_700_000_000_000)}"
    part = f"{upload}/{part_name(1)}"
    client.make_directory(upload, parents=True, attributes=UPLOAD.attributes())
    client.put(b"".join(b"%07d\n" % number for number in range(10_000)), part)
    bucket.compose("pages", [FileRange(part, 0, 200 * number, 100) for number in range(3 * PAGE_MAX)])


def change_masters_and_secret(dfs: Commands, cluster_ini: Path) -> None:
    """Add a second secret, and put a configuration into the Raft log by moving a master away and back."""
    dfs.do("secret", "add")
    moved = load_config(cluster_ini).master("m3")
    for host in ("127.0.0.9", moved.raft_address.partition(":")[0]):
        raft_address = f"{host}:{moved.raft_address.partition(':')[2]}"
        dfs.do("admin", "move-master", "m3", "--address", moved.address, "--raft-address", raft_address)


def level3_state(dfs: Commands) -> dict[str, Any]:
    return {
        "keys": dfs.json("key", "ls"),
        "schedules": [[one["directory"], one["period"], one["keep"]] for one in dfs.json("snapshot", "schedule", "ls")],
        "secrets": dfs.json("secret", "status")["secrets"],
    }


def follow_new_addresses(dfs: Commands, cluster_ini: Path) -> None:
    """Record the masters' new ports in the Raft configuration, as docs/admin/servers.md describes."""
    for master in load_config(cluster_ini).masters:
        found = dfs.json("admin", "move-master", master.name)
    assert found["version"] > 3, "the archived configuration was loaded"


def check_objects_and_key(dfs: Commands, cluster_ini: Path, base: str) -> None:
    """Check that the S3 gateway understands the stored metadata, and that the archived key file gives access."""
    with _client(cluster_ini) as client:
        stored = record.metadata_of(client.stat(f"{base}/bucket/object"))
        assert (stored.md5, stored.headers) == (hashlib.md5(OBJECT, usedforsecurity=False).digest(), HEADERS)
        assert [upload for _, upload in uploads.uploads_in(client, f"{base}/bucket")] == [UPLOAD]
        client.write_at(f"{base}/third", 0, b"THREE")
        access = replace(ClusterAccess.from_key_file(cluster_ini.parent / KEY_FILE), masters=client.access.masters)
    with DfsClient(access) as holder:
        assert holder.read_file(f"{base}/links/first")[1] == b"THREE names\n"


def restored_file_count(dfs: Commands, cluster_ini: Path) -> int:
    """Delete the stopped masters' data, and restore it from the metadata backup."""
    for master in load_config(cluster_ini).masters:
        shutil.rmtree(master.data_dir)
    return json.loads(dfs.do("admin", "restore", "--json"))["file_count"]


def _client(cluster_ini: Path) -> DfsClient:
    return DfsClient(ClusterAccess.from_config(load_config(cluster_ini)))

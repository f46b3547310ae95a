"""Test data for feature level 2: attributes, symlinks, holes, inline files, transactions and locks.

`/kinds` has one file of each kind. `/gone` is an identical tree in the trash, to compare with after `undelete`.
"""

import stat
import struct
from pathlib import Path
from typing import Final

from dfs.client import ClusterAccess, DfsClient
from dfs.config import load_config
from dfs.net.parts import NewAttributes
from dfs.rules import acl
from tests.compat.commands import Commands

TIME_US: Final = 1_234_567_890_123_456
LIST: Final = acl.VERSION + b"".join(
    struct.pack("<HHI", *entry)
    for entry in (
        (acl.OWNER, 7, 0xFFFFFFFF),
        (acl.USER, 6, 1234),
        (acl.OWNING_GROUP, 5, 0xFFFFFFFF),
        (acl.MASK, 6, 0xFFFFFFFF),
        (acl.OTHERS, 4, 0xFFFFFFFF),
    )
)
LOCKED: Final = ("locked", "locked-together")


def store_level2_features(cluster_ini: Path) -> None:
    """Store a sample of every level 2 feature."""
    with _client(cluster_ini) as client:
        for directory in ("/kinds", "/gone", "/changed"):
            store_kinds(client, directory)
        client.snapshots.create("/kinds", "kept")
        client.delete("/gone", recursive=True)
        store_small_files(client, "/small")
        client.snapshots.create("/small", "kept")
        change_small_files(client, "/small")
        with client.transaction(parents=True) as together:
            for number in range(3):
                together.put(b"new %d\n" % number, f"/together/{number}")
            together.put(b"in the place of an older one\n", "/small/replaced-together", overwrite=True)
            together.put(bytes(100_000), "/together/large")


def change_level2_features(cluster_ini: Path) -> None:
    """Make changes after a checkpoint, both to checkpointed files and to new ones."""
    with _client(cluster_ini) as client:
        client.chmod("/changed/file", 0o604)
        client.setxattr("/changed/file", "user.later", b"yes")
        client.punch_hole("/changed/holes", 0, 70_000)
        client.symlink("elsewhere", "/changed/later-link")
        client.delete("/small/trashed-later")
        client.write_at("/small/changed-later", 3, b"CHANGED")
        store_small_files(client, "/small/later")
        change_small_files(client, "/small/later")


def store_kinds(client: DfsClient, base: str) -> None:
    """Create every file type and every kind of attribute."""
    client.make_directory(base, attributes=NewAttributes(mode=0o1770, uid=1000, gid=100))
    made = NewAttributes(mode=0o640, uid=1001, gid=1002, mtime_us=TIME_US, xattrs=(("user.made", b"\0\xff"),))
    client.put(b"with attributes\n", f"{base}/file", attributes=made)
    client.setxattr(f"{base}/file", "user.text", "größer".encode())
    client.put(b"#!/bin/sh\n", f"{base}/program")
    client.chmod(f"{base}/program", 0o4755)
    client.put(b"a list\n", f"{base}/listed")
    client.setxattr(f"{base}/listed", acl.ACCESS, LIST)
    client.make_directory(f"{base}/inheriting")
    client.setxattr(f"{base}/inheriting", acl.DEFAULT, LIST)
    for name, target in {
        "link": "file",
        "link-to-directory": "inheriting",
        "link-to-nothing": "../nowhere",
        "link-to-root": "/sizes",
        "link-to-itself": "link-to-itself",
    }.items():
        client.symlink(target, f"{base}/{name}")
    client.utime(f"{base}/link", ns=(0, 1000 * TIME_US), follow_symlinks=False)
    for name, kind in {"pipe": stat.S_IFIFO, "socket": stat.S_IFSOCK}.items():
        client.create_file(f"{base}/{name}", NewAttributes(mode=kind | 0o622))
    client.put(b"".join(b"%07d\n" % number for number in range(90_000)), f"{base}/holes")
    client.punch_hole(f"{base}/holes", 100_000, 200_000)
    client.truncate(f"{base}/holes", 900_000)
    client.put(b"before the hole", f"{base}/far")
    client.write_at(f"{base}/far", 5_000_000, b"behind it")
    client.create_file(f"{base}/hole")
    client.truncate(f"{base}/hole", 1 << 20)


def store_small_files(client: DfsClient, base: str) -> None:
    """Create inline files."""
    client.make_directory(base)
    for number in range(12):
        client.put(b"%06d\n" % number * (1 + number * 48), f"{base}/{number:02}")
    for name in ("copied", "overwritten", "changed", "changed-later", "cut", "grown", "joined"):
        client.put(f"{name} small file\n".encode() * 9, f"{base}/{name}")
    for name in ("trashed", "trashed-later", "replaced-together"):
        client.put(f"{name}\n".encode(), f"{base}/{name}")


def change_small_files(client: DfsClient, base: str) -> None:
    client.copy(f"{base}/copied", f"{base}/copy")
    client.put(b"anew\n", f"{base}/overwritten", overwrite=True)
    client.write_at(f"{base}/changed", 8, b"SMALL")
    client.truncate(f"{base}/cut", 7)
    client.append(b"at the end\n", f"{base}/grown")
    client.concat(f"{base}/joined", [f"{base}/01", "/sizes/size-block"], keep_sources=True)
    client.delete(f"{base}/trashed")


def lock_and_be_killed(dfs: Commands, base: str) -> None:
    """Leave behind locks whose holders were killed."""
    alone, together = (f"{base}/{name}" for name in LOCKED)
    for words in ((alone,), ("--shared", together), ("--shared", together)):
        assert dfs.run("lock", *words, "--", "sh", "-c", "kill -9 $PPID").returncode < 0, "dfs was killed"


def _client(cluster_ini: Path) -> DfsClient:
    return DfsClient(ClusterAccess.from_config(load_config(cluster_ini)))

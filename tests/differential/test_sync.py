"""Compare `dfs sync` with rsync on generated trees, changes, filters and flags, in both directions.

SEEDS=500 runs more cases and SEED=7 repeats one. Owners vary only when the test runs as root.
"""

import contextlib
import json
import os
import posixpath
import random
import shutil
import stat
import struct
import subprocess
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

import pytest
from click.testing import CliRunner, Result

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client import DfsClient
from dfs.client.calls.attributes import with_mtime
from dfs.client.core import core_of
from dfs.net.parts import NewAttributes
from dfs.paths import from_local, to_local
from dfs.rules import acl
from dfs.rules.checksum import crc32c
from dfs.sync.patterns import Rule, Rules
from tests.differential.differences import intended, sampled_seeds
from tests.support.in_process.cluster import MemoryCluster

pytestmark = [pytest.mark.long, pytest.mark.skipif(shutil.which("rsync") is None, reason="rsync is not installed")]

CHUNK_SIZE = 256 * 1024
SHARED_MEMORY = Path("/dev/shm")
SIDES = ("expected", "actual")  # the targets of rsync and of dfs
NAMES = ("a", "b", "ab", "a.log", "cache", "2024", "x [1]", "#a#", "a?", "a*", "a\\b", "- a", "!", "-", "]", "A", ".h")
UNICODE_NAMES = ("é", "new\nline", os.fsdecode(b"caf\xe9"), os.fsdecode(b"\xff\xfe"), "\U0010fee9", "\U0010ffff")
WILDCARDS = (
    "*",
    "*",
    "*",
    "**",
    "***",
    "?",
    "*.log",
    "a*",
    "*b",
    "a**",
    "**b",
    "??",
    "\\#*",
    "x \\[1\\]",
    "a\\?",
    "a\\*",
)
CLASS_MEMBERS = ("a", "b", "a-c", "0-9", "z-a", "#-.", "\\]", "\\\\", "\\-", "A", "*", "[", "!", "^", "&&", "+-\\]")
NAMED_CLASSES = "alnum alpha blank cntrl digit graph lower print punct space upper xdigit".split()  # noqa: SIM905
FILE_MODES = (0o644, 0o644, 0o600, 0o755, 0o444, 0o640)
DIRECTORY_MODES = (0o755, 0o755, 0o700, 0o555, 0o750, 0o1777, 0o2775)
FLAG_SETS = ("-a", "-a", "-a", "-avh", "--archive", "-azP", "-r", "-rl", "-rp", "-rt", "-rlpt", "-og", "-pg", "-rD")


class Node(NamedTuple):
    kind: int  # stat.S_IFREG, ...
    content: bytes  # file data or link target
    mode: int | None
    uid: int | None
    gid: int | None
    mtime_ns: int | None
    first_name: str = ""  # of a file with several hard links: the smallest of its paths
    xattrs: tuple[tuple[str, bytes], ...] = ()


Tree = dict[str, Node]  # by relative path; "" is the root


class Case:
    """A source tree, a target tree that is an edited copy of it, and the options."""

    def __init__(self, seed: int, owners: list[tuple[int, int]], flags: str = "") -> None:
        self.rng = rng = random.Random(seed)
        self.owners = owners
        flags = flags or rng.choice(FLAG_SETS)
        self.letters = {*flags, *"ptogD" * ("a" in flags), *"p" * ("A" in flags)}
        self.deletes = rng.random() < 0.6
        self.options = [flags, *["--delete"] * self.deletes, *["-c"] * (rng.random() < 0.4)]
        self.rules = [random_rule(rng) for _ in range(rng.choice((0, 0, 1, 2, 4)))]
        self.source: Tree = {"": self.node(stat.S_IFDIR)}
        self.populate(self.source, "", rng.randint(3, 8), with_specials=True)
        if rng.random() < 0.06:  # enough files for the bulk download
            self.source |= {f"file{number}": self.node(stat.S_IFREG) for number in range(130)}
        self.target: Tree = {} if rng.random() < 0.2 else self.edited_copy()

    def node(self, kind: int) -> Node:
        rng = self.rng
        modes = DIRECTORY_MODES if kind == stat.S_IFDIR else FILE_MODES
        if kind == stat.S_IFREG and ({"o", "g"} <= self.letters or not intended("sync-set-id-bits")):
            modes += (0o4755, 0o2755)
        content = b""
        if kind == stat.S_IFREG:
            content = self.content(rng.choice((0, 1, 8, 8, 8, 100, 5000) * 6 + (CHUNK_SIZE + 1,)))
        elif kind == stat.S_IFLNK:
            content = rng.choice((b"a", b"cache", b"nowhere/\xc3\xa9", b".", b"caf\xe9"))
        mode = 0o777 if kind == stat.S_IFLNK else rng.choice(modes)
        return Node(kind, content, mode, *rng.choice(self.owners), self.time_ns())

    def time_ns(self) -> int:
        """Return a time that differs from the others by whole seconds, the resolution at which rsync compares."""
        assert intended("sync-time-resolution")
        return self.rng.randrange(10**9, 16 * 10**8) * 10**9 + 250_123_456

    def content(self, size: int) -> bytes:
        """Return random bytes. Like many file formats, some end with their own checksum."""
        data = self.rng.randbytes(size)
        if size > 4 and self.rng.random() < 0.7:
            return data[:-4] + crc32c(data[:-4]).to_bytes(4, "little")
        return data

    def kind(self, *, with_specials: bool) -> int:
        assert intended("sync-devices")
        kinds = [stat.S_IFREG] * 8 + [stat.S_IFDIR] * 5 + [stat.S_IFLNK] * 2
        return self.rng.choice(kinds + [stat.S_IFIFO, stat.S_IFSOCK] * with_specials)

    def populate(self, tree: Tree, directory: str, count: int, *, with_specials: bool) -> None:
        # With filters, a wildcard matches one byte in rsync and one character in dfs.
        names = NAMES if self.rules and intended("sync-multibyte-wildcards") else NAMES + UNICODE_NAMES
        for name in self.rng.sample(names, count):
            path = f"{directory}/{name}".removeprefix("/")
            if path not in tree and path not in self.source:
                tree[path] = self.node(self.kind(with_specials=with_specials))
                if tree[path].kind == stat.S_IFDIR and path.count("/") < 2:
                    self.populate(tree, path, self.rng.randint(0, 4), with_specials=with_specials)

    def edited_copy(self) -> Tree:
        rng, tree = self.rng, Tree()
        with_specials = "D" in self.letters or not intended("sync-protected-entries")
        has_directory_rule = any(pattern.endswith(("/", "***")) for pattern, _ in self.rules)
        may_swap_directories = (self.deletes or not intended("sync-type-change")) and not (
            has_directory_rule and intended("sync-excluded-target")
        )
        for path, node in sorted(self.source.items()):
            parent = tree.get(path.rpartition("/")[0])
            edit = rng.choice(("none", "none", "drop", "data", "hidden", "time", "mode", "owner", "new", "type"))
            if path and (parent is None or parent.kind != stat.S_IFDIR or edit == "drop"):
                continue
            other = self.node(self.kind(with_specials=with_specials) if path and edit == "type" else node.kind)
            if (other.kind == stat.S_IFDIR) != (node.kind == stat.S_IFDIR) and not may_swap_directories:
                other = node
            content = self.content(len(node.content)) if node.kind == stat.S_IFREG else other.content
            edited = {
                "data": node._replace(content=content, mtime_ns=other.mtime_ns),
                "hidden": node._replace(content=content),  # only -c notices this edit of a file
                "time": node._replace(mtime_ns=other.mtime_ns),
                "mode": node._replace(mode=other.mode),
                "owner": node._replace(uid=other.uid, gid=other.gid),
                "new": other,
                "type": other,
            }.get(edit, node)
            if with_specials or edited.kind not in (stat.S_IFIFO, stat.S_IFSOCK):
                tree[path] = edited
        for path in [path for path, node in tree.items() if node.kind == stat.S_IFDIR]:
            self.populate(tree, path, rng.randint(0, 3), with_specials=with_specials)
        return tree

    def filter_options(self, directory: Path) -> list[str]:
        """Return the rules as options, some of them in pattern files."""
        options = []
        for number, (pattern, is_included) in enumerate(self.rules):
            option = "--include" if is_included else "--exclude"
            if self.rng.random() < 0.25:
                file = directory / f"patterns{number}"
                file.write_bytes(self.rng.choice(("\n", "\r\n")).join(("# comment", "", pattern, "; a", "")).encode())
                options.append(f"{option}-from={file}")
            else:
                options.append(f"{option}={pattern}")
        return options

    def comparable(self, tree: Tree, reference: Tree) -> Tree:
        """Return the tree without the attributes that the flags do not preserve.

        Those must still be left alone on entries that rsync did not copy.
        """
        assert intended("sync-default-flags")
        result = {}
        for path, node in tree.items():
            old, new = self.target.get(path), reference.get(path)
            is_kept = old is not None and new is not None and old[:2] == new[:2]
            is_kept = is_kept and (node.kind != stat.S_IFREG or old.mtime_ns == new.mtime_ns)
            result[path] = node._replace(
                mode=node.mode if "p" in self.letters or is_kept else None,
                uid=node.uid if "o" in self.letters or is_kept else None,
                gid=node.gid if "g" in self.letters or is_kept else None,
                xattrs=tuple(it for it in node.xattrs if ("A" if it[0].startswith("system.") else "X") in self.letters),
                # A directory that exists only in the target gets the current time when entries are deleted from it.
                mtime_ns=node.mtime_ns
                if node.kind == stat.S_IFREG or ("t" in self.letters and (node.mtime_ns or 0) < 16 * 10**17 + 10**9)
                else None,
            )
        return result


class HardLinkCase(Case):
    """A case for -aH: some files have several names, and the target has a random subset of those links."""

    def __init__(self, seed: int, owners: list[tuple[int, int]]) -> None:
        super().__init__(seed, owners, "-aH")
        rng, paths = self.rng, sorted(path for path, node in self.source.items() if node.kind != stat.S_IFDIR)
        directories = sorted(path for path, node in self.source.items() if node.kind == stat.S_IFDIR)
        for number, path in enumerate(rng.sample(paths, rng.randint(len(paths) // 2, len(paths)))):
            names = [f"{rng.choice(directories)}/{letter}{number}.link".lstrip("/") for letter in "Acz"]
            names = [path, *rng.sample(names, rng.randint(1, 3))]
            node = self.source[path]
            self.source |= dict.fromkeys(names, node._replace(first_name=min(names)))
            old = self.target.get(path)
            if old is None or old.kind == stat.S_IFDIR:
                continue
            if old.mtime_ns == node.mtime_ns:  # the result of an undetectable edit depends on which name is kept
                old = self.target[path] = old._replace(content=node.content)
            # Target links that the source lacks are tested separately.
            assert intended("sync-linked-target")
            parents = {name: self.target.get(name.rpartition("/")[0]) for name in names[1:]}
            present = [name for name, parent in parents.items() if parent and parent.kind == stat.S_IFDIR]
            self.target |= {
                name: rng.choice((old, node, self.node(node.kind))) for name in present if rng.random() < 0.7
            }
            linked = [path, *(name for name in present if rng.random() < 0.5)]
            if len(linked) > 1 and not self.rules:
                self.target |= dict.fromkeys(linked, old._replace(first_name=min(linked)))


class XattrCase(Case):
    """A case for -X and -A: the entries of both trees have random extended attributes and ACLs."""

    def __init__(self, seed: int, owners: list[tuple[int, int]]) -> None:
        assert intended("sync-xattrs-mode")
        super().__init__(seed, owners, ("-aXA", "-aX", "-rA", "-pX", "-aAXH")[seed % 5])
        assert intended("sync-bucket-settings")
        self.source = {path: self.with_xattrs(node, None) for path, node in self.source.items()}
        self.target = {path: self.with_xattrs(node, self.source.get(path)) for path, node in self.target.items()}

    def with_xattrs(self, node: Node, source: Node | None) -> Node:
        rng, names = self.rng, ["trusted.t"] * can_set_trusted()
        if node.kind == stat.S_IFDIR and os.geteuid():  # rsync -X fails to fill a read-only directory
            node = node._replace(mode=node.mode | stat.S_IWUSR)
        if source and (source.kind, source.mode) == (node.kind, node.mode) and rng.random() < 0.3:
            return node._replace(xattrs=source.xattrs)
        names += ["user.a", "user.b", "user.é"] * (node.kind in (stat.S_IFREG, stat.S_IFDIR))
        xattrs = {name: rng.choice((b"", b"1", bytes(range(200)))) for name in names if rng.random() < 0.4}
        names = [acl.ACCESS] * (node.kind != stat.S_IFLNK) + [acl.DEFAULT] * (node.kind == stat.S_IFDIR)
        for name in (name for name in names if "A" in self.letters and rng.random() < 0.4):
            entries = (
                (acl.OWNER, -1),
                (acl.USER, rng.choice((7, 8))),
                (acl.OWNING_GROUP, -1),
                (acl.MASK, -1),
                (acl.OTHERS, -1),
            )
            value = acl.VERSION + b"".join(struct.pack("<HHi", tag, 5, number) for tag, number in entries)
            xattrs[name] = acl.with_mode(value, node.mode if name == acl.ACCESS else 0o750)
        return node._replace(xattrs=tuple(sorted(xattrs.items())))


def add_comparison(case: Case) -> None:
    """Add --update, --size-only or --modify-window to a case, and move some target times close to the source's."""
    rng, window_s = case.rng, case.rng.choice((0, 1, 2, 3600))
    window = f"--modify-window={window_s}"
    chosen = rng.sample(["-u", "--size-only", window], rng.choice((1, 1, 2, 2, 3)))
    assert intended("sync-size-only-times")
    case.options += [*chosen, "-t"]
    case.letters.add("t")

    def edited(old: Node, new: Node) -> Node:
        if new.first_name and len(old.content) == len(new.content):  # else the result depends on which name is kept
            old = old._replace(content=new.content)
        may_set_time = "X" in case.letters and window in chosen and intended("sync-xattrs-time")
        if not (new.first_name or may_set_time) and rng.random() < 0.5:
            shift_s = rng.choice((-window_s - 1, -window_s, window_s, window_s + 1))
            rest_ms = rng.choice((-200, 0, 700)) if window in chosen and "-c" not in case.options else 0
            old = old._replace(mtime_ns=new.mtime_ns + shift_s * 10**9 + rest_ms * 10**6)
        newer_s, tolerance_s = old.mtime_ns // 10**9 - new.mtime_ns // 10**9, window_s * (window in chosen)
        if "-u" in chosen and (
            (-tolerance_s < newer_s <= 0 and intended("sync-update-window"))
            or (new.first_name and newer_s > 0 and intended("sync-update-hard-links"))
        ):
            old = old._replace(mtime_ns=new.mtime_ns - 10**13)
        return old

    for path, old in case.target.items():
        if path in case.source and old.kind == case.source[path].kind == stat.S_IFREG:
            case.target[path] = edited(old, case.source[path])


def add_followed_links(case: Case) -> None:
    """Add -L to a case, move some source entries, and leave chains of links to them in their place."""
    rng, source = case.rng, case.source
    case.options.append("-L")
    assert intended("sync-unresolved-links")
    for path in [path for path, node in source.items() if node.kind == stat.S_IFLNK]:
        del source[path]
    source["pool"] = case.node(stat.S_IFDIR)
    movable = sorted(path for path in source if path not in ("", "pool"))
    for number, path in enumerate(sorted(rng.sample(movable, len(movable) // 3))):
        if path not in source:  # moved with its directory
            continue
        if intended("sync-followed-xattrs"):
            source[path] = source[path]._replace(xattrs=tuple(it for it in source[path].xattrs if "acl" in it[0]))
        moved = {name: f"pool/{number}{name[len(path) :]}" for name in source if f"{name}/".startswith(f"{path}/")}
        source |= {new: source.pop(old) for old, new in moved.items()}
        for name, referent in ((path, f"pool/via{number}"), (f"pool/via{number}", f"pool/{number}")):
            link = posixpath.relpath(f"/{referent}", posixpath.dirname(f"/{name}"))
            source[name] = case.node(stat.S_IFLNK)._replace(content=os.fsencode(link))
    case.source = with_first_names(source, {path: node.first_name or (path,) for path, node in source.items()})


@cache
def can_set_trusted() -> bool:
    with tempfile.TemporaryFile() as file, contextlib.suppress(OSError):
        os.setxattr(file.fileno(), "trusted.t", b"")
        return True
    return False


def random_class(rng: random.Random) -> str:
    members = [
        f"[:{rng.choice(NAMED_CLASSES)}:]" if rng.random() < 0.3 else rng.choice(CLASS_MEMBERS)
        for _ in range(rng.randint(1, 3))
    ]
    first = rng.choice(("", "", "]", "-")) or ("a" if members[0] in "!^" else "")
    return f"[{rng.choice(('', '', '!', '^'))}{first}{''.join(members)}{rng.choice(('', '', '-'))}]"


def random_rule(rng: random.Random) -> Rule:
    """Return a rule whose brackets are closed and that has no doubled slash."""
    assert intended("sync-malformed-patterns")
    if rng.random() < 0.03:
        return Rule("!", is_included=False)

    def component() -> str:
        draw = rng.random()
        if draw < 0.2:
            return random_class(rng) + rng.choice(("", "*", "*", "?"))
        return rng.choice(NAMES if draw < 0.5 else WILDCARDS)

    body = "/".join(component() for _ in range(rng.choice((1, 1, 1, 2, 2, 3))))
    prefix, anchor, suffix = (
        rng.choice(("",) * 6 + ("- ", "+ ")),
        rng.choice(("", "", "", "/")),
        rng.choice(("", "", "", "/")),
    )
    return Rule(prefix + anchor + body + suffix, is_included=rng.random() < 0.3)


# --- trees on disk and in the cluster


def write_local(root: Path, tree: Tree) -> None:
    for path, node in sorted(tree.items()):
        if node.first_name not in ("", path):
            os.link(root / node.first_name, root / path, follow_symlinks=False)
        elif node.kind == stat.S_IFDIR:
            (root / path).mkdir()
        elif node.kind == stat.S_IFREG:
            (root / path).write_bytes(node.content)
        elif node.kind == stat.S_IFLNK:
            (root / path).symlink_to(os.fsdecode(node.content))
        else:
            os.mknod(root / path, node.kind)
    for path, node in sorted(tree.items(), reverse=True):
        os.chown(root / path, node.uid, node.gid, follow_symlinks=False)
        for name, value in reversed(node.xattrs):  # an ACL can remove the write permission
            os.setxattr(root / path, name, value, follow_symlinks=False)
        if node.kind != stat.S_IFLNK:
            (root / path).chmod(node.mode)
        os.utime(root / path, ns=(node.mtime_ns,) * 2, follow_symlinks=False)


def read_local(root: Path) -> Tree:
    tree, inodes = {}, {}
    pending = [root] if root.exists() else []
    while pending:
        path = pending.pop()
        status = path.lstat()
        kind, content = stat.S_IFMT(status.st_mode), b""
        if kind == stat.S_IFDIR:
            pending += path.iterdir()
        elif kind in (stat.S_IFREG, stat.S_IFLNK):
            content = path.read_bytes() if kind == stat.S_IFREG else os.readlink(bytes(path))  # noqa: PTH115
        attributes = stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid, status.st_mtime_ns
        name = "" if path == root else str(path.relative_to(root))
        names = sorted(set(os.listxattr(path, follow_symlinks=False)) - {"security.selinux"})
        xattrs = tuple((one, os.getxattr(path, one, follow_symlinks=False)) for one in names)
        tree[name], inodes[name] = Node(kind, content, *attributes, xattrs=xattrs), status.st_ino
    return with_first_names(tree, inodes)


def with_first_names(tree: Tree, inodes: dict[str, object]) -> Tree:
    names: dict[object, list[str]] = {}
    for path, inode in inodes.items():
        names.setdefault(inode, []).append(path)
    linked = {path: min(group) for group in names.values() if len(group) > 1 for path in group}
    return {path: node._replace(first_name=linked.get(path, "")) for path, node in tree.items()}


def write_remote(client: DfsClient, root: str, tree: Tree) -> None:
    for path, node in sorted(tree.items()):
        if node.first_name not in ("", path):
            client.link(from_local(f"{root}/{node.first_name}"), from_local(f"{root}/{path}"), follow_symlinks=False)
        elif node.kind == stat.S_IFDIR:
            client.make_directory(from_local(f"{root}/{path}"))
        elif node.kind == stat.S_IFREG:
            client.put(node.content, from_local(f"{root}/{path}"))
        elif node.kind == stat.S_IFLNK:
            client.symlink(os.fsdecode(node.content), from_local(f"{root}/{path}"))
        else:
            client.create_file(from_local(f"{root}/{path}"), NewAttributes(mode=node.kind))
    for path, node in tree.items():
        attributes = with_mtime(NewAttributes(node.mode, node.uid, node.gid, xattrs=node.xattrs), node.mtime_ns)
        client.set_attributes(from_local(f"{root}/{path}"), attributes, follow_symlinks=False)


def read_remote(client: DfsClient, root: str) -> Tree:
    tree, inodes = {}, {}
    for path, status in [(root, client.stat(root)), *client.walk(root)] if client.exists(root) else []:
        content = client.read_file(path)[1] if stat.S_ISREG(status.mode) else status.link
        attributes = stat.S_IMODE(status.mode), status.uid, status.gid, status.mtime_ns
        name = to_local(path[len(root) + 1 :])
        xattrs = core_of(client).entry(path, with_xattrs=True).xattrs
        tree[name], inodes[name] = Node(stat.S_IFMT(status.mode), content, *attributes, xattrs=xattrs), status.inode
    return with_first_names(tree, inodes)


# --- the tests


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DfsClient]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster"), chunk_size=CHUNK_SIZE) as cluster, cluster.client() as found:
        yield found


@pytest.fixture(scope="module")
def owners(tmp_path_factory: pytest.TempPathFactory) -> list[tuple[int, int]]:
    """Return the owners and groups that this process can assign."""
    uid, gid, probe = os.geteuid(), os.getegid(), tmp_path_factory.mktemp("owners")
    found = [(uid, gid)]
    for owner in [(1234, 1234), (uid, 4321), (4321, gid), *((uid, group) for group in os.getgroups()[:3])]:
        with contextlib.suppress(OSError):
            os.chown(probe, *owner)
            found.append(owner)
    return found


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dfs.config.SYSTEM_CONFIG", tmp_path / "no-cluster.ini")
    yield tmp_path
    for path, _, _ in os.walk(tmp_path):  # let pytest remove the read-only directories
        Path(path).chmod(0o700)


def rsync(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["rsync", *arguments], capture_output=True, text=True, errors="replace", check=False)


@pytest.mark.parametrize("direction", ["upload", "download"])
@pytest.mark.parametrize("seed", sampled_seeds(20))
def test_sync_matches_rsync(
    client: DfsClient, owners: list[tuple[int, int]], directory: Path, seed: int, direction: str
) -> None:
    compare_with_rsync(client, directory, Case(seed, owners), f"/{direction}{seed}", direction)


@pytest.mark.parametrize("direction", ["upload", "download"])
@pytest.mark.parametrize("seed", sampled_seeds(10))
def test_hard_links_match_rsync(
    client: DfsClient, owners: list[tuple[int, int]], directory: Path, seed: int, direction: str
) -> None:
    compare_with_rsync(client, directory, HardLinkCase(seed, owners), f"/links-{direction}{seed}", direction)


@pytest.mark.parametrize("direction", ["upload", "download"])
@pytest.mark.parametrize("seed", sampled_seeds(5))
def test_extended_attributes_and_acls_match_rsync(
    client: DfsClient, owners: list[tuple[int, int]], directory: Path, seed: int, direction: str
) -> None:
    compare_with_rsync(client, directory, XattrCase(seed, owners), f"/xattrs-{direction}{seed}", direction)


@pytest.mark.parametrize("direction", ["upload", "download"])
@pytest.mark.parametrize("seed", sampled_seeds(20))
def test_comparison_options_and_followed_links_match_rsync(
    client: DfsClient, owners: list[tuple[int, int]], directory: Path, seed: int, direction: str
) -> None:
    case = (Case, HardLinkCase, Case, XattrCase, Case)[seed // 3 % 5](seed, owners)
    for add in ((add_comparison,), (add_followed_links,), (add_comparison, add_followed_links))[seed % 3]:
        add(case)
    compare_with_rsync(client, directory, case, f"/options-{direction}{seed}", direction)


@pytest.mark.parametrize("seed", sampled_seeds(20))
def test_backup_directory_matches_rsync(
    client: DfsClient, owners: list[tuple[int, int]], directory: Path, seed: int
) -> None:
    assert intended("sync-backup-upload")
    place = ("other file system", "existing", "relative", "inside")[seed % 4]
    is_copied = place == "other file system" and intended("sync-backup-copy")
    case = HardLinkCase(seed, owners) if seed % 3 == 2 else Case(seed, owners, "-a" * is_copied)
    if seed % 5 in (1, 2):
        add_comparison(case)
    if seed % 5 in (2, 3):
        add_followed_links(case)

    def kept(root: Path) -> Tree:
        """Return the files in a backup directory. Which names -H links again depends on the one that it keeps."""
        synced = read_local(directory / "expected") if "H" in case.letters else {}
        same = {path for path, node in case.target.items() if path in synced and synced[path][:2] == node[:2]}
        files = {path: node for path, node in read_local(root).items() if node.kind != stat.S_IFDIR}
        return {path: node._replace(first_name="") for path, node in files.items() if path not in same}

    with contextlib.ExitStack() as stack:
        pattern = "old" if place == "inside" else "../{}.old"
        if is_copied:
            if not os.access(SHARED_MEMORY, os.W_OK) or SHARED_MEMORY.stat().st_dev == directory.stat().st_dev:
                pytest.skip(f"{SHARED_MEMORY} is not a second file system")
            pattern = stack.enter_context(tempfile.TemporaryDirectory(dir=SHARED_MEMORY)) + "/{}/1"
        roots = [Path(os.path.normpath(directory / side / pattern.format(side))) for side in SIDES]
        if place == "existing":  # mostly the names of the target, some with another type
            edited = case.edited_copy().items()
            earlier = {path: node._replace(mode=node.mode | stat.S_IRWXU, first_name="") for path, node in edited}
            for root in roots:
                write_local(root, earlier)
        compare_with_rsync(client, directory, case, f"/backup{seed}", "download", tuple(map(pattern.format, SIDES)))
        expected, actual = map(kept, roots)
    if place == "existing" and intended("sync-backup-numbered"):
        actual = {path: node for path, node in actual.items() if ".~1~" not in path}
    assert actual == expected, (place, case.options)


def compare_with_rsync(
    client: DfsClient, directory: Path, case: Case, remote: str, direction: str, backups: tuple[str, ...] = ()
) -> None:
    """`backups` are the values of --backup-dir for rsync and for dfs."""
    options = [*case.options, *case.filter_options(directory)]
    is_shared = case.target and case.target[""].mode & ~case.source[""].mode & stat.S_ISGID
    if direction == "upload" and is_shared and intended("sync-setgid-target"):
        options.append("-g")
    rsync_options, dfs_options = [[f"--backup-dir={one}"] for one in backups] or ([], [])
    if "old" in backups and intended("sync-backup-inside"):
        rsync_options.append("--filter=protect /old")
    if backups and case.deletes:
        rsync_options.append("--delete-before")  # rsync can fail if it backs up deleted and replaced files at once

    def read_copy(side: str) -> Tree:
        return {path: node for path, node in read_local(directory / side).items() if path.split("/")[0] != "old"}

    write_local(directory / "source", case.source)
    write_local(directory / "expected", case.target)
    assert intended("sync-trailing-slash")
    reference = rsync("-rlt", "--numeric-ids", *options, *rsync_options, "source/", "expected")
    assert reference.returncode in (0, 23), reference.stderr
    expected = read_copy("expected")

    is_upload = direction == "upload"
    write_remote(client, remote, case.target if is_upload else case.source)
    write_local(directory / "actual", {} if is_upload else case.target)
    operands = ["source", f"dfs:{remote}"] if is_upload else [f"dfs:{remote}", "actual"]
    force = ["--force"] * (case.deletes and intended("sync-force"))

    def sync(*extra: str) -> Result:
        arguments = ["sync", *options, *dfs_options, *force, *extra, *operands]
        return CliRunner().invoke(cli, arguments, obj=Cli(client=client), catch_exceptions=False)

    def read_target() -> Tree:
        return read_remote(client, remote) if is_upload else read_copy("actual")

    assert intended("sync-output")
    planned = sync("--dry-run", "--json")
    assert read_target() == case.target, "a dry run changes nothing"
    result = sync("--json")
    assert bool(result.exit_code) == bool(reference.returncode), (options, result.output, reference.stderr)
    actual, wanted = case.comparable(read_target(), expected), case.comparable(expected, expected)
    differences = {
        path: {"dfs": actual.get(path), "rsync": wanted.get(path), "before": case.target.get(path)}
        for path in sorted(actual.keys() | wanted.keys())
        if actual.get(path) != wanted.get(path)
    }
    assert not differences, options
    for count in ("file_count", "removed_count", "removed_file_count", "size"):
        assert json.loads(planned.stdout)[count] == json.loads(result.stdout)[count], "the dry run predicts the sync"
    if not result.exit_code:
        assert sync("--dry-run", "--quiet").stdout == "", "a second sync has nothing to do"


@pytest.mark.parametrize("seed", sampled_seeds(5))
def test_patterns_match_the_same_paths_as_in_rsync(directory: Path, seed: int) -> None:
    rng = random.Random(seed)
    tree, level = {}, [""]  # whether each path is a directory
    for count in (len(NAMES), 6, 3, 2):
        paths = [f"{parent}{name}" for parent in level for name in rng.sample(NAMES, count)]
        tree |= {path: rng.random() < 0.5 for path in paths}
        level = [f"{path}/" for path in paths if tree[path]]
    (directory / "tree").mkdir()
    for path, is_directory in tree.items():
        (Path.mkdir if is_directory else Path.touch)(directory / "tree" / path)
    for _ in range(20):
        typed = [random_rule(rng) for _ in range(rng.choice((1, 1, 2, 3)))]
        options = [f"--{'include' if is_included else 'exclude'}={pattern}" for pattern, is_included in typed]
        listed = rsync("-rn", "--out-format=>%n", *options, "tree/", "missing")
        assert listed.returncode == 0, listed.stderr
        expected = {line[1:].rstrip("/") for line in listed.stdout.splitlines() if line.startswith(">")} - {"."}
        rules, included = Rules(typed), {""}
        for path, is_directory in tree.items():
            if path.rpartition("/")[0] in included and not rules.excludes(path, is_directory=is_directory):
                included.add(path)
        assert included - {""} == expected, options

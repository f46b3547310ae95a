"""Namespaces that reach the limits in one dimension each. Requests build them, also in a real cluster."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from dfs import paths
from dfs.master.state.clients.keys import KEYS_MAX
from dfs.master.state.clients.locks import LOCKS_OF_FILE_MAX
from dfs.master.state.cluster.erasure_policies import POLICIES_MAX
from dfs.master.state.cluster.schedules import SCHEDULES_MAX
from dfs.master.state.parts import SUBTREE_MAX
from dfs.master.state.tree.snapshots import SNAPSHOTS_MAX
from dfs.net import messages as m
from dfs.net.attributes import LINK_SIZE_MAX, XATTRS_SIZE_MAX
from dfs.net.parts import FileLock, NewAttributes, NewExtent, PackedFile
from tests.support.in_process.keys import content

type Do = Callable[..., Any]  # as `User.do`

ROOT = "/data"  # the directory of the access key, and the root of the objects
BATCH = 1000  # the most entries that a page or a batch can have
STORE_BATCH = 250  # files that share a chunk; their attributes must fit in one frame
SPARE = 10  # of each limited resource, for the requests under test
DEEP = "/a" * (paths.PATH_DEPTH_MAX - 5)  # with the root, the top, a chain's number and a name: 511 components
LONG = ("/" + "n" * 254) * 15
SNAPSHOT, HOLDER = "s", b"h" * 16


@dataclass
class Site:
    """The tree at `top`. New files of a request get the same `attributes` and `extents` as its `files`."""

    do: Do
    top: str
    files: Sequence[str] = ()
    attributes: NewAttributes | None = None
    extents: tuple[NewExtent, ...] = (NewExtent(0, 0, 1),)
    extents_max: int = 1  # of the longest file
    new_files: Sequence[str] = ()

    @property
    def sibling(self) -> str:
        """A free name that is as long as `top`."""
        return f"{ROOT}/x{self.top[len(ROOT) + 2 :]}"

    def fill(self, pattern: str = "/{}", count: int = BATCH) -> None:
        """Store `count` files. The pattern is relative to `top`."""
        self.files = [self.top + pattern.format(f"f{number:05}") for number in range(count)]
        self.new_files = [self.top + pattern.format(f"n{number:05}") for number in range(BATCH)]
        self.store(self.files)

    def store(self, names: Sequence[str]) -> None:
        left = list(names)
        while left:  # the masters may leave the end of a batch for later
            files = tuple(PackedFile(name, self.extents, attributes=self.attributes) for name in left[:STORE_BATCH])
            failures = self.do(m.CommitMany, content()[0], files, 1, overwrite=True, parents=True).failures
            assert len(failures) < len(files), failures[0]
            left[:STORE_BATCH] = [left[failure.index] for failure in failures]


def _entries(site: Site) -> None:
    site.fill(count=SUBTREE_MAX - SPARE)


def _depth(site: Site) -> None:
    site.fill(DEEP + "/a/{}")


def _chains(site: Site) -> None:
    site.fill("/{}" + DEEP + "/a", count=SUBTREE_MAX // paths.PATH_DEPTH_MAX)


def _names(site: Site) -> None:
    site.fill(LONG + "/{}" + "n" * 200)


def _large_attribute(site: Site) -> None:
    site.attributes = NewAttributes(xattrs=(("system.dfs.content.test", bytes(XATTRS_SIZE_MAX - 200)),))
    site.fill()


def _many_attributes(site: Site) -> None:
    site.attributes = NewAttributes(xattrs=tuple((f"user.{n:03x}", b"") for n in range(XATTRS_SIZE_MAX // 8 - 25)))
    site.fill(count=1)
    _multiply(site, lambda path: site.do(m.Copy, site.files[0], path))  # copies share the memory of the attributes


def _hard_links(site: Site) -> None:
    site.fill(count=1)
    _multiply(site, lambda path: site.do(m.Link, site.files[0], path), m.LINKS_MAX - SPARE)


def _symbolic_links(site: Site) -> None:
    site.fill()
    for number in range(2200):
        site.do(m.CreateFile, f"{site.top}/a{number}", link=b"t" * LINK_SIZE_MAX)


def _extents(site: Site) -> None:
    site.extents, site.extents_max = site.extents * m.LOCATE_FILE_EXTENTS_MAX, m.COMMIT_CHUNKS_MAX
    site.fill()
    site.do(m.CommitFile, site.files[0], content()[0], site.extents[:1] * site.extents_max, 1, overwrite=True)


def _versions(site: Site) -> None:
    site.do(m.MakeDirectory, site.top)
    site.do(m.SetVersioning, site.top, m.VersioningState.ENABLED)
    site.fill()
    site.store(site.files)
    for _ in range(BATCH):
        site.store(site.files[:1])


def _deep_versions(site: Site) -> None:
    site.do(m.MakeDirectory, site.top)
    site.do(m.SetVersioning, site.top, m.VersioningState.ENABLED)
    site.fill(DEEP[:-8] + "/{}")  # the history needs further components
    site.store(site.files)


def _tables(site: Site) -> None:
    """Fill the tables of the cluster with rows for other directories."""
    site.fill()
    do, other = site.do, f"{ROOT}/other"
    do(m.MakeDirectory, other)
    for number in range(SNAPSHOTS_MAX - SPARE):  # quotas, versioned directories and keys have the same limit
        do(m.MakeDirectory, path := f"{other}/{number:05}")
        do(m.SetVersioning, path, m.VersioningState.ENABLED)
        do(m.CreateSnapshot, path, SNAPSHOT)
        do(m.SetQuota, path, BATCH)
        if number < KEYS_MAX - SPARE:
            do(m.CreateKey, b"k%015d" % number, f"key{number}", path, int(m.KeyRights.READ))
        if number < SCHEDULES_MAX - SPARE:
            do(m.SetSchedule, path, 0, 0, 1)
        if number < POLICIES_MAX - SPARE:
            do(m.SetErasure, path, "2+1", 86_400_000)
    inode = do(m.Stat, site.files[0]).inode
    for number in range(LOCKS_OF_FILE_MAX - SPARE):
        do(m.LockFile, HOLDER, FileLock(inode, number, False, False, number, number + 1), not number)
    for _ in range(20):
        site.store(deleted := [f"{ROOT}/deleted/{number}" for number in range(BATCH)])
        do(m.DeleteMany, tuple(map(m.DeletedEntry, deleted)), 1)


def _long_tables(site: Site) -> None:
    """Fill a page of each table with rows whose paths are both long and deep."""
    site.fill(LONG[: 255 * 11] + DEEP[:-30] + "/{}/f")
    for number, path in enumerate(map(paths.parent, site.files)):
        site.do(m.CreateSnapshot, path, SNAPSHOT)
        site.do(m.SetQuota, path, BATCH)
        site.do(m.CreateKey, b"k%015d" % number, f"key{number}", path, int(m.KeyRights.READ))
        site.do(m.SetSchedule, path, 1, 1, 0)
        site.do(m.CreateFile, f"{path}/deleted")
        site.do(m.Delete, f"{path}/deleted")
        if number < POLICIES_MAX - SPARE:
            site.do(m.SetErasure, path, "2+1", 86_400_000)


def _multiply(site: Site, create: Callable[[str], object], count: int = BATCH) -> None:
    site.files = [f"{site.top}/f{number:05}" for number in range(count)]
    for path in site.files[1:]:
        create(path)


DIMENSIONS: dict[str, Callable[[Site], None]] = {
    "plain": lambda site: site.fill(count=3),
    "entries": _entries,
    "depth": _depth,
    "chains": _chains,
    "names": _names,
    "large_attribute": _large_attribute,
    "many_attributes": _many_attributes,
    "hard_links": _hard_links,
    "symbolic_links": _symbolic_links,
    "extents": _extents,
    "versions": _versions,
    "deep_versions": _deep_versions,
    "tables": _tables,
    "long_tables": _long_tables,
}


def build_site(do: Do, dimension: str, top: str = f"{ROOT}/site") -> Site:
    site = Site(do, top)
    do(m.MakeDirectory, ROOT, parents=True)
    do(m.CreateFile, f"{top}.link", link=b"none")  # with any symbolic link, the masters resolve every path
    DIMENSIONS[dimension](site)
    return site

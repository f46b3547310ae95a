"""Find out what a sync leaves out: old file versions, and without -X or -A the extended attributes and ACLs.

Only copied entries are examined, so a sync that has nothing to do makes no additional request.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial, reduce
from typing import Final

from dfs import paths
from dfs.client import DfsClient
from dfs.errors import ConnectionFailed, DeadlineExceeded, DfsError, NoQuorum, Overloaded
from dfs.net.parts import CONTENT_XATTRS, PORTABLE_XATTR, Kind
from dfs.net.stamps import STAMP_XATTR
from dfs.sync.attributes import ACLS, Preserve
from dfs.sync.patterns import Rules
from dfs.sync.plan import child_path

SINGLE_NAMES_MAX: Final = 4  # if a directory has more copied entries, it is listed
_S3: Final = "S3 metadata (content types, headers and tags)"
_XATTRS: Final = "extended attributes"
_ACLS: Final = "ACLs"
_LABEL: Final = "security.selinux"  # every file has one where SELinux is enabled


def versions_note(client: DfsClient, source: str) -> str:
    """Return the note for a download from a directory, or a snapshot of one, that overlaps a versioned directory."""
    above, inner = paths.split_snapshot(source) or (source, ())
    live = reduce(paths.join, inner[1:], above)
    with contextlib.suppress(DfsError):
        if client.versioning.effective(live) or any(client.versioning.list(live)):
            return "note: not copied: old file versions and locks; a mirror (`dfs snapshot pull`) keeps them"
    return ""


class Omissions:
    """Only the tasks of `surveys` may run on other threads."""

    def __init__(self, preserve: Preserve) -> None:
        self._preserve, self._everything = preserve, preserve._replace(xattrs=True, acls=True)
        self._unseen = {*(() if preserve.xattrs else (_S3, _XATTRS)), *(() if preserve.acls else (_ACLS,))}
        self._found: set[str] = set()
        self._copied: dict[str, list[str]] = {}  # the first copied paths of each cluster directory

    @property
    def is_complete(self) -> bool:
        """Whether further entries cannot change the note."""
        return not self._unseen

    def record(self, names: Iterable[str]) -> None:
        """Take in the names of the extended attributes of a copied entry."""
        for stored in names:
            name = PORTABLE_XATTR if stored.startswith(CONTENT_XATTRS) and stored != STAMP_XATTR else stored
            if self._everything.copies_xattr(name) and not self._preserve.copies_xattr(name) and name != _LABEL:
                kind = _S3 if name == PORTABLE_XATTR else _ACLS if name in ACLS else _XATTRS
                self._found.add(kind)
                self._unseen.discard(kind)

    def add_remote(self, path: str) -> None:
        """Remember a copied cluster entry for `surveys`."""
        copied = self._copied.setdefault(path.rpartition("/")[0], [])
        if len(copied) <= SINGLE_NAMES_MAX:
            copied.append(path)

    def surveys(self, client: DfsClient, root: str, rules: Rules) -> Iterator[Callable[[], None]]:
        """Yield the tasks that examine the remembered entries below `root`."""

        def full(path: str) -> str:
            return paths.join(root, path) if path else root

        def survey(directory: str, copied: list[str]) -> None:
            with self._tolerating_errors():
                if len(copied) <= SINGLE_NAMES_MAX:
                    for path in copied:
                        self.record(client.listxattr(full(path), follow_symlinks=not path))
                    return
                for entry in client.list(full(directory), with_xattrs=True):
                    path, is_directory = child_path(directory, entry.path), entry.kind is Kind.DIRECTORY
                    if entry.xattrs and not rules.excludes(path, is_directory=is_directory):
                        self.record(name for name, _ in entry.xattrs)

        if self._copied:
            yield partial(survey, "", [""])
        while self._copied and not self.is_complete:
            yield partial(survey, *self._copied.popitem())

    @contextlib.contextmanager
    def _tolerating_errors(self) -> Iterator[None]:
        """Keep an error from changing the result of the sync, and an outage from costing a timeout per directory."""
        try:
            yield
        except ConnectionFailed, DeadlineExceeded, NoQuorum, Overloaded:
            self._unseen.clear()
        except DfsError:
            pass

    def note(self) -> str:
        """Return the sentence for the user, or "" if nothing was omitted."""
        kinds = [kind for kind in (_S3, _XATTRS, _ACLS) if kind in self._found]
        if not kinds:
            return ""
        listed = " and ".join(filter(None, (", ".join(kinds[:-1]), kinds[-1])))
        flags = ("X" if kinds != [_ACLS] else "") + ("A" if _ACLS in kinds else "")
        return f"note: not copied: {listed}; add -{flags} to copy them"

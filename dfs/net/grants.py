"""The grants of an access key: which rights it has on which paths. This knows nothing of what exists there."""

from collections.abc import Iterable, Iterator
from functools import reduce
from operator import and_, or_
from typing import Final

from dfs.net.parts import Part
from dfs.paths import ROOT, ancestry, is_below, known_ancestry

GRANTS_MAX: Final = 256  # per key
GRANT_PATHS_SIZE_MAX: Final = 32 * 1024  # characters in all paths of a key, which bound the work for an ancestor
GROUPS_MAX: Final = 16  # per grant


class KeyGrant(Part, frozen=True, array_like=True, gc=False):
    """Rights on a directory and everything below it."""

    path: str  # without symbolic links
    rights: int  # KeyRights
    groups: tuple[int, ...] = ()  # supplementary GIDs that the key's owner has as long as the grant lasts


class Grants:
    """The grants of one key. Where they nest, their rights add up. Immutable.

    A *root* is the outermost directory with certain rights. An *ancestor* is a directory above a grant.
    """

    def __init__(self, grants: Iterable[KeyGrant], *, shows_ancestors: bool) -> None:
        self._by_path = {grant.path: grant for grant in grants}
        self._length_max = max(map(len, self._by_path))
        self._sums = {path: reduce(or_, (it.rights for it in self.covering(path))) for path in sorted(self._by_path)}
        self._roots: dict[int, tuple[str, ...]] = {}
        self._ancestors: set[str] = set()
        if shows_ancestors:
            self._ancestors = {above for path in self._by_path for above in ancestry(path)[:-1]}
        self.rights: int = reduce(or_, self._sums.values())  # those that the key has somewhere
        self.groups = frozenset(gid for grant in self for gid in grant.groups)

    def __iter__(self) -> Iterator[KeyGrant]:
        return iter(self._by_path.values())

    def __len__(self) -> int:
        return len(self._by_path)

    def get(self, path: str) -> KeyGrant | None:
        """Return the grant of exactly this directory."""
        return self._by_path.get(path)

    def covering(self, path: str) -> list[KeyGrant]:
        """Return the grants at or above a path, outermost first. The cost does not depend on their number."""
        return [self._by_path[above] for above in known_ancestry(path, self._by_path, self._length_max)]

    def below(self, path: str) -> list[KeyGrant]:
        """Return the grants at or below a path, sorted by path."""
        return [self._by_path[it] for it in self._sums if is_below(it, path)]

    def rights_at(self, path: str) -> int:
        found = self.covering(path)
        return self._sums[found[-1].path] if found else 0

    def rights_within(self, path: str) -> int:
        """Return the rights that the key has at a path, or somewhere below it."""
        below = self.below(path) if self.is_ancestor(path) else ()
        return reduce(or_, (grant.rights for grant in below), self.rights_at(path))

    def least_rights(self, having: int = 0) -> int:
        """Return the rights that the key has wherever it has those in `having`."""
        return reduce(and_, (rights for rights in self._sums.values() if not having & ~rights), self.rights)

    def root_of(self, path: str, rights: int = 0) -> str | None:
        """Return the outermost directory at or above a path in which the key has these rights, or any."""
        return next((grant.path for grant in self.covering(path) if not rights & ~self._sums[grant.path]), None)

    def roots(self, rights: int = 0, below: str = ROOT) -> tuple[str, ...]:
        """Return the sorted outermost directories with these rights, or any, that are at or below a path."""
        if rights not in self._roots:
            self._roots[rights] = tuple(path for path in self._sums if self.root_of(path, rights) == path)
        return self._roots[rights] if below == ROOT else tuple(it for it in self._roots[rights] if is_below(it, below))

    def is_ancestor(self, path: str) -> bool:
        """Whether the key sees a directory because it leads to a grant. It may have rights there too."""
        return path in self._ancestors

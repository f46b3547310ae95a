"""Requests about a directory above the grants of an access key, which the masters answer only for each grant."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from dfs.client.rpc.paging import paged
from dfs.errors import OUTSIDE, AccessDenied, NotADirectory, NotFound
from dfs.net import messages as m
from dfs.net.grants import Grants
from dfs.paths import ROOT

type Ask = Callable[[m.Message, type[Any]], Any]
type _Listing = m.ListMirrors | m.ListQuotas | m.ListSchedules | m.ListSnapshots | m.ListVersioning


def is_above_grants(error: BaseException) -> bool:
    """Whether a request was denied because its path only leads to grants."""
    return isinstance(error, AccessDenied) and error.details.get(OUTSIDE) == "ancestor"


def is_outside_grants(error: BaseException) -> bool:
    """Whether a request was denied because its path neither lies in a grant nor leads to one."""
    return isinstance(error, AccessDenied) and error.details.get(OUTSIDE) == "yes"


def top_directory(grants: Grants) -> str:
    """Return the directory that contains all grants and that the key can see."""
    return ROOT if grants.is_ancestor(ROOT) else grants.roots()[0]


def across_grants(ask: Ask, request: _Listing, reply_type: type[m.Message]) -> Iterator[Any]:
    """Yield the entries of a listing. For an ancestor, yield those of each grant below it that has the list right.

    No setting is in effect for an ancestor itself. A grant inside a versioned directory is listed as one.
    """

    def entries(asked: _Listing) -> Iterator[Any]:
        return (entry for page in paged(ask, asked, reply_type) for entry in page.entries)  # type: ignore[attr-defined]

    has_begun = False
    try:
        for entry in entries(request):
            has_begun = True
            yield entry
    except AccessDenied as error:
        if has_begun or not is_above_grants(error):
            raise
        if getattr(request, "is_effective", False):
            return
        for root in ask(m.GetKey(), m.KeyReply).key.grants.roots(m.KeyRights.LIST, below=request.path):
            with suppress(AccessDenied, NotFound, NotADirectory):  # the directory or the grant no longer exists
                versioned = isinstance(request, m.ListVersioning) and [*entries(m.ListVersioning(root, "", True))]
                yield from versioned or entries(replace(request, path=root))

"""fsspec's glob patterns, matched one component at a time, so that only candidate directories are listed."""

import fnmatch
import math
from collections.abc import Callable, Iterator

from fsspec.core import has_magic

from dfs import paths
from dfs.client import DfsClient, FileStatus, Kind
from dfs.client.calls.grants import is_outside_grants
from dfs.client.listings import Listings
from dfs.rules.partial_names import is_saved_upload

type Found = dict[str, FileStatus]  # by path


class Search:
    """One search. `on_error` receives the error of each directory that cannot be listed."""

    def __init__(self, client: DfsClient, on_error: Callable[[OSError], None]) -> None:
        self._client, self._on_error = client, on_error
        self._listings = Listings(client)
        self._seen: dict[str, dict[str, FileStatus]] = {}  # listings, by path
        self._depth_max = math.inf  # of the directories to list

    def run(self, root: str, parts: list[str], maxdepth: int | None) -> Found:
        """Return the matches below `root`. `maxdepth` counts the components from the first `**` on."""
        if any("**" in part and part != "**" for part in parts):
            raise ValueError("Invalid pattern: '**' can only be an entire path component")
        if maxdepth is not None and "**" in parts:
            self._depth_max = root.rstrip("/").count("/") + parts.index("**") + maxdepth - 1
        try:
            found = {root: self._client.stat(root)}
        except OSError as error:
            self._on_error(error)
            return {}
        for index, part in enumerate(parts):
            directories = {path: status for path, status in found.items() if status.kind is Kind.DIRECTORY}
            # A lookup would also find `.snapshot`, which no listing has.
            is_on_the_way = index < len(parts) - 1 and not has_magic(part) and not part.startswith(".")
            if part == "**":
                found = self._with_descendants(directories)
            elif is_on_the_way and "**" not in parts[:index]:
                found = dict(self._look_up([paths.join(path, part) for path in directories]))
            else:
                found = {name: entry for path in directories for name, entry in self._children(path, part).items()}
        return found

    def _look_up(self, names: list[str]) -> Iterator[tuple[str, FileStatus]]:
        for path in names:
            try:
                yield path, self._client.lstat(path)
            except FileNotFoundError:
                continue
            except OSError as error:
                if not is_outside_grants(error):  # no listing would have had this name
                    self._on_error(error)

    def _with_descendants(self, directories: Found) -> Found:
        found, pending = dict(directories), list(directories)
        while pending:
            children = self._children(pending.pop(), "*")
            pending += [path for path, it in children.items() if it.kind is Kind.DIRECTORY and path not in found]
            found |= children
        return found

    def _children(self, path: str, part: str) -> Found:
        if path.rstrip("/").count("/") > self._depth_max:
            return {}
        if is_new := path not in self._seen:
            try:
                entries = self._listings.take(path)
                self._seen[path] = {name: entry for name, entry in entries if not is_saved_upload(name)}
            except OSError as error:
                self._seen[path] = {}
                self._on_error(error)
        listing = self._seen[path]
        found = {paths.join(path, name): it for name, it in listing.items() if fnmatch.fnmatchcase(name, part)}
        if is_new:
            self._listings.expect(path, sum(it.kind is Kind.DIRECTORY for it in found.values()))
        return found

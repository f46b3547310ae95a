"""The reference for `dfs://`: fsspec's `LocalFileSystem`, adjusted only for the intended differences."""

import glob
import os
from pathlib import Path
from typing import Any

from fsspec.implementations.local import LocalFileSystem
from fsspec.spec import AbstractFileSystem

from tests.differential.differences import intended


def as_list(path: Any) -> list[str]:
    return list(path) if isinstance(path, list) else [path]


class Reference(LocalFileSystem):
    cachable = False

    def info(self, path: Any, **options: Any) -> dict[str, Any]:
        info = super().info(path, **options)
        if os.path.isdir(info["name"]) and intended("fsspec-info"):  # noqa: PTH112
            info["size"] = 0
        if info["type"] == "other" and self.isfile(info["name"]) and intended("fsspec-listed-links"):
            info["type"] = "file"
        return info

    def pattern(self, path: str) -> str | None:
        """Return the pattern that a path stands for: the longest prefix that exists is literal."""
        intended("fsspec-literal-names")
        prefix = path = path.rstrip("/")
        while not os.path.lexists(prefix):
            prefix = str(Path(prefix).parent)
        rest = path[len(prefix) :]
        return glob.escape(prefix) + rest if glob.has_magic(rest) else None

    def is_ambiguous(self, path: str) -> bool:
        """Return whether fsspec would take an existing name for a pattern."""
        return glob.has_magic(path) and self.pattern(path) != path.rstrip("/")

    def matches(self, path: str) -> list[str]:
        """Expand an operand of `rm` or `mv`, as `AbstractFileSystem` does and `LocalFileSystem` does not."""
        pattern = self.pattern(path)
        if pattern is None or not intended("fsspec-patterns"):
            return [path.rstrip("/")]
        found = self.glob(pattern)
        if not found:
            raise FileNotFoundError(path)
        return [one for one in found if not any(one.startswith(f"{other}/") for other in found)]

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        if maxdepth is not None and intended("fsspec-rm-maxdepth"):
            raise ValueError(maxdepth)
        names = [match for one in as_list(path) for match in self.matches(one)]
        try:
            super().rm(list(dict.fromkeys(names)), recursive)
        except ValueError as error:
            intended("fsspec-error-types")
            raise IsADirectoryError(path) from error

    def mv(self, path1: Any, path2: Any, **_: Any) -> None:
        """Move as mv(1) does. `LocalFileSystem` takes one source, and copies whatever rename(2) refuses."""
        intended("fsspec-mv")
        if isinstance(path2, list):
            pairs = [(one.rstrip("/"), other.rstrip("/")) for one, other in zip(path1, path2, strict=True)]
        elif isinstance(path1, str) and path1.rstrip("/") == path2.rstrip("/"):
            os.lstat(path1.rstrip("/"))
            return
        else:
            sources = list(dict.fromkeys(match for one in as_list(path1) for match in self.matches(one)))
            is_into = isinstance(path1, list) or self.pattern(path1) or path2.endswith("/") or self.isdir(path2)
            pairs = [(one, str(Path(path2, Path(one).name)) if is_into else path2) for one in sources]
        if len({target for _, target in pairs}) < len(pairs):
            raise ValueError(pairs)
        for source, target in pairs:
            if self.islink(source) and self.exists(source) and self.lexists(target):  # noqa: SIM102
                if os.path.samestat(Path(source).stat(), os.lstat(target)):
                    raise ValueError(source)
            if self.auto_mkdir:
                self.makedirs(self._parent(target), exist_ok=True)
            Path(source).rename(target)

    def cat_ranges(self, paths: list[str], starts: Any, ends: Any, max_gap: int | None = None, **options: Any) -> Any:
        intended("fsspec-defaults")
        del max_gap
        return super().cat_ranges(paths, starts, ends, **options)

    def get_file(self, rpath: str, lpath: Any, **options: Any) -> None:
        """Download as fsspec's remote file systems do: create local parent directories, and report progress."""
        intended("fsspec-transfers")
        self.info(rpath)
        AbstractFileSystem.get_file(self, rpath, lpath, **options)

    def put_file(self, lpath: str, rpath: str, mode: str = "overwrite", **options: Any) -> None:
        if mode == "create" and self.isfile(lpath) and self.exists(rpath) and intended("fsspec-transfers"):
            raise FileExistsError(rpath)
        super().put_file(lpath, rpath, **options)

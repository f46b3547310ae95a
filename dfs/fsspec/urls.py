"""Conversion of `dfs://` URLs to paths, and warnings about URLs and storage options that are probably mistakes."""

import difflib
import logging
import posixpath
import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

SCHEME: Final = "dfs"
STORAGE_OPTIONS: Final = (
    *("config", "masters", "cluster", "secret_file", "key_file"),
    *("timeout_s", "replication", "trash", "auto_mkdir"),
)
# Options that fsspec and the libraries built on it pass to the constructor of any file system.
GENERIC_OPTIONS: Final = frozenset(
    {"asynchronous", "batch_size", "listings_expiry_time", "loop", "max_paths", "use_listings_cache"}
    | {"block_size", "cache_options", "cache_type"}
)
_HOST: Final = re.compile(r"[^/]+:\d+|\d+(\.\d+){3}|localhost")

# Not `warnings.warn`, which would break programs that run with warnings as errors, and not a logger under "dfs", which
# is silent by default. This logger writes to stderr unless the program configures logging.
_logger = logging.getLogger("fsspec.dfs")


def to_path(url: str) -> str:
    """Return the normalized absolute path of a URL. A URL has no host part: `dfs://a/b` means `dfs:///a/b`."""
    path = url.removeprefix(f"{SCHEME}://").removeprefix(f"{SCHEME}::")
    first = path.partition("/")[0]
    if path == url and url.startswith(f"{SCHEME}:"):
        _warn_once(
            f"a path that starts with {first!r} refers to the top-level entry {'/' + first!r}; "
            "did you mean 'dfs:///PATH'? The form 'dfs:/PATH' is for the command line only"
        )
    elif path != url and _HOST.fullmatch(first):
        _warn_once(
            f"'dfs://{first}/PATH' refers to the directory {'/' + first!r}, not to a server; did you mean "
            "'dfs:///PATH'? Select the cluster with the storage option `config` or `masters`"
        )
    return posixpath.normpath("/" + path.lstrip("/"))


def has_directory_suffix(url: str) -> bool:
    """Return whether the spelling of a URL says that it is a directory."""
    return url.endswith(("/", "/.", "/.."))


def warn_about_unknown_options(names: Iterable[str]) -> None:
    for name in sorted(set(names) - GENERIC_OPTIONS):
        similar = difflib.get_close_matches(name, STORAGE_OPTIONS, 1)
        hint = f"did you mean {similar[0]!r}?" if similar else f"the options are {', '.join(STORAGE_OPTIONS)}"
        _warn_once(f"ignoring the unknown storage option {name!r}; {hint}")


@lru_cache(maxsize=256)
def _warn_once(message: str) -> None:
    _logger.warning("dfs: %s", message)

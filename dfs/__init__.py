"""A distributed file system modelled on GFS. Masters store the metadata, and chunk servers store the data.

The client library is `dfs.client`.
"""

import sys

if sys.version_info < (3, 15):  # noqa: UP036 - pip does not check an editable installation again after `git pull`
    raise ImportError(
        f"dfs requires Python 3.15 or newer, but {sys.executable} is Python {sys.version.split()[0]};"
        " install dfs again with Python 3.15, as its README describes"
    )

__version__ = "0.8.0"

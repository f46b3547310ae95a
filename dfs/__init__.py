"""A distributed file system modelled on GFS. Masters store the metadata, and chunk servers store the data.

The client library is `dfs.client`.
"""

from __future__ import annotations

__version__ = "0.7.0"

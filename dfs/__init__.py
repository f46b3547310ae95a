"""A distributed file system modelled on GFS. Masters store the metadata, and chunk servers store the data.

The client library is `dfs.client`.
"""

import sys

from dfs.moved import MovedModules

__version__ = "0.7.0"

sys.meta_path.append(MovedModules())

"""A program that reads files with one long-lived client: `python steady_reader.py CLUSTER.INI`.

For each path on its standard input, it prints the SHA-256 of the file, or the error, as a JSON string.
"""

# ruff: noqa: T201 - it is a program, not a test

import hashlib
import json
import sys
from pathlib import Path

from dfs.client import ClusterAccess, DfsClient
from dfs.config import load_config
from dfs.errors import DfsError

config = load_config(Path(sys.argv[1]))
with DfsClient(ClusterAccess.from_config(config), timeout_s=config.client_timeout_s) as client:
    for line in sys.stdin:
        try:
            result = hashlib.sha256(b"".join(map(bytes, client.read(line.rstrip("\n"))))).hexdigest()
        except DfsError as error:
            result = repr(error)
        print(json.dumps(result), flush=True)

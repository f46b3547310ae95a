"""Lists the earlier releases, and extracts them from the git history.

To record a release:

1. Extend the archive with every table and record that the format has gained, as sixth_release.py does. Add the new
   commands to tests/data/compat/calls.txt, and the new keys to a copy of the newest cluster-v*.ini there.
2. In a checkout of the release, run these. The archive and the logs of a release never change afterwards.

       python tests/compat/store.py v8                  # archive a cluster's data
       python -m tests.support.tools.replay_logs        # record logs of its feature level
       python tests/compat/test_public_surface.py       # replace the record of the public interface
       python tests/compat/test_fields_only_grow.py     # record all message and storage fields

3. Add its commit to `RELEASES`.
4. Set the next version in dfs/__init__.py and deploy/helm/dfs/Chart.yaml, and begin its section in CHANGELOG.md.
5. Run `make docs` and test_fields_only_grow.py again. dfs/rules/feature_level.py has the steps for the next level.
"""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compat.commands import ROOT

# The commit of each release, oldest first, with the highest feature level that it supports.
RELEASES = {
    "a39331f": 1,
    "fbe14630": 2,
    "b8476f0b": 3,
    "79159725": 4,  # 0.4.0
    "354a3d2e": 5,  # 0.5.0
    "e75988ad": 6,  # 0.6.0
    "bf37affc": 7,  # 0.7.0
}
LAST_RELEASE = list(RELEASES)[-1]


def last_release_at(level: int) -> str:
    """Return the commit of the last release whose highest feature level is `level`."""
    return [commit for commit, highest in RELEASES.items() if highest == level][-1]


def source_of(commit: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the source of an earlier release, shared by all test processes."""
    place = tmp_path_factory.getbasetemp()
    tree = (place.parent if "PYTEST_XDIST_WORKER" in os.environ else place) / f"release-{commit}"
    if tree.exists():
        return tree
    command = ["git", "archive", commit, "dfs", ":!dfs/testing"]
    packed = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if packed.returncode:
        pytest.skip(f"commit {commit} is not in this clone; run `git fetch --unshallow`")
    draft = tmp_path_factory.mktemp("release")
    subprocess.run(["tar", "-x", "-C", draft], input=packed.stdout, check=True)
    subprocess.run([sys.executable, "-m", "compileall", "-q", "-s", draft, "-p", tree, draft], check=True)
    with contextlib.suppress(OSError):  # another process was first
        draft.rename(tree)
    probe = [sys.executable, "-P", "-c", "import dfs; print(dfs.__file__)"]
    loaded = subprocess.check_output(probe, env={**os.environ, "PYTHONPATH": str(tree)}, text=True)
    assert loaded.startswith(str(tree)), "daemons would not import the earlier release"
    return tree

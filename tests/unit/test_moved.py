"""The import paths of earlier releases keep working."""

import importlib
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

from dfs.client.api.snapshots import Change
from dfs.moved import MOVED

pytestmark = pytest.mark.guarantee("Existing programs keep working")

RELEASED = (Path(__file__).parents[1] / "data/compat/import-paths.txt").read_text("utf-8").splitlines()[1:]


def test_every_path_that_a_release_named_resolves_in_a_new_process():
    """The chart and the supervisor of a running mount start the last two by name, also after an upgrade."""
    program = "import pkgutil, sys; [pkgutil.resolve_name(name) for name in sys.argv[1:]]"
    names = [*RELEASED, "dfs.csi.__main__", "dfs.mount.daemon"]
    done = subprocess.run([sys.executable, "-c", program, *names], capture_output=True, text=True, check=False)
    assert len(RELEASED) > 100
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_old_path_gives_the_same_module(old, new):
    module = importlib.import_module(old)
    assert module is importlib.import_module(new)
    assert module.__name__ == module.__spec__.name == new


def test_class_that_an_earlier_release_pickled_is_found():
    assert pickle.loads(b"cdfs.client.snapshots\nChange\n.") is Change


@pytest.mark.parametrize("name", ["dfs.no_such_module", "dfs.chaos.no_such_module"])
def test_other_modules_are_still_missing(name):
    with pytest.raises(ModuleNotFoundError, match=name):
        importlib.import_module(name)

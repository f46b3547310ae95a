"""Tests that the installed default configuration is the repository's cluster.ini."""

import subprocess
import sys
import zipfile
from pathlib import Path

from dfs.config import DEFAULT_CONFIG

ROOT = Path(__file__).parents[2]


def test_wheel_contains_the_repositorys_cluster_ini(tmp_path: Path) -> None:
    default = (ROOT / "cluster.ini").read_bytes()
    assert DEFAULT_CONFIG.read_text("utf-8").encode() == default
    program = "import sys; from hatchling.build import build_wheel; build_wheel(sys.argv[1])"
    subprocess.run([sys.executable, "-c", program, tmp_path], cwd=ROOT, check=True, capture_output=True)
    (wheel,) = tmp_path.glob("*.whl")
    with zipfile.ZipFile(wheel) as built:
        assert built.read("dfs/config/config_default.ini") == default

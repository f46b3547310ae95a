"""Run the benchmarks against the `dfs` package of another checkout."""

import os
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]


def python_path(checkout: Path, directory: Path) -> str:
    """Return a `PYTHONPATH` with the `dfs` of `checkout` and these benchmarks. `directory` must be empty."""
    (directory / "dfs").symlink_to(checkout.resolve() / "dfs")
    return f"{directory}{os.pathsep}{ROOT}"

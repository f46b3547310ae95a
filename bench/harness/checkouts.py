"""Run the benchmarks against the `dfs` package of another checkout."""

import os
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]


def python_path(checkout: Path, directory: Path) -> str:
    """Return a `PYTHONPATH` with the `dfs` of `checkout` and these benchmarks. `directory` must be empty.

    A checkout without dfs/rules, such as release 0.6.0, lacks modules that these benchmarks import, so it runs its own.
    """
    if not (checkout / "dfs" / "rules").is_dir():
        return str(checkout.resolve())
    (directory / "dfs").symlink_to(checkout.resolve() / "dfs")
    return f"{directory}{os.pathsep}{ROOT}"

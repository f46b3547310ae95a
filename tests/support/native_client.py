"""Build and install the wheel in a new virtual environment, and run the client's contract tests on this system.

Usage: python -m tests.support.native_client DIRECTORY [PYTEST_ARGUMENT...]
"""

import os
import subprocess
import sys
import venv
from pathlib import Path

from tests.support.frontends.client_systems import NATIVE_VARIABLE


def run_tests(python: str | Path, arguments: list[str]) -> int:
    options = ["-q", "-rfEs", "--noconftest", "-p", "tests.support.frontends.native_cluster", "--timeout-method=thread"]
    command = [python, "-m", "pytest", *options, "tests/contract/test_client_systems.py", *arguments]
    return subprocess.run(command, env=os.environ | {NATIVE_VARIABLE: "1"}, check=False).returncode


def main() -> int:
    directory = Path(sys.argv[1]).resolve()
    venv.create(directory, clear=True, symlinks=sys.platform != "win32", with_pip=True)
    python = directory / ("Scripts/python.exe" if sys.platform == "win32" else "bin/python")
    install = ["install", "--quiet", "--constraint", "constraints.txt", ".[fast,fsspec]", "pytest", "pytest-timeout"]
    subprocess.run([python, "-m", "pip", "--disable-pip-version-check", "--no-input", *install], check=True)
    return run_tests(python, sys.argv[2:])


if __name__ == "__main__":
    sys.exit(main())

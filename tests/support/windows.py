"""Install Wine, a Windows Python and the wheel in a directory, and run the client's contract tests with them.

Usage: python -m tests.support.windows DIRECTORY [PYTEST_ARGUMENT...]
"""

import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from packaging.requirements import Requirement

from tests.support.frontends.client_systems import WINDOWS_VARIABLE, wine_environment, wine_server

ROOT = Path(__file__).parents[2]
PYTHON_VERSION = "3.15"
EXTRAS = ("fast", "fsspec")
PIP = ("-m", "pip", "--quiet", "--disable-pip-version-check", "--no-input")


def run(*command: str | Path, **options) -> None:
    subprocess.run(command, check=True, stdin=subprocess.DEVNULL, **options)


def install_programs(directory: Path) -> None:
    if not (shutil.which("wine") and shutil.which("wineserver")):
        print("installing Wine", flush=True)
        sudo = [] if os.geteuid() == 0 else ["sudo"]
        run(*sudo, "apt-get", "update", "-qq")
        run(*sudo, "apt-get", "install", "-qq", "--yes", "--no-install-recommends", "wine", "wine64")
    if not (directory / "python" / "python.exe").exists():
        if not shutil.which("micromamba"):
            sys.exit("micromamba is not installed; it is needed to download Python for Windows from conda-forge")
        print("installing Python for Windows", flush=True)
        source = ("--platform", "win-64", "--override-channels", "--channel", "conda-forge")
        run("micromamba", "create", "-qy", "--prefix", directory / "python", *source, f"python={PYTHON_VERSION}")
    (directory / "python" / "DLLs" / "_wmi.pyd").unlink(missing_ok=True)  # it aborts under Wine 8; Python needs none


def collect_wheels(wheels: Path) -> Path:
    """Download the dependencies for Windows, and return the project's wheel. pip would evaluate markers for Linux."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = project["dependencies"] + [line for extra in EXTRAS for line in project["optional-dependencies"][extra]]
    wanted = [
        f"{requirement.name}{requirement.specifier}"
        for requirement in map(Requirement, [*lines, "pip", "colorama"])  # click may need colorama on Windows
        if requirement.marker is None or requirement.marker.evaluate({"sys_platform": "win32"})
    ]
    target = ("--platform", "win_amd64", "--python-version", PYTHON_VERSION, "--only-binary", ":all:")
    pins = ("--constraint", ROOT / "constraints.txt")
    for old in wheels.glob("dfs_raft-*.whl"):
        old.unlink()
    run(sys.executable, *PIP, "wheel", "--no-deps", "--no-build-isolation", *pins, "-w", wheels, ROOT, "pysyncobj")
    run(sys.executable, *PIP, "download", *target, *pins, "--find-links", wheels, "--dest", wheels, *wanted)
    return next(wheels.glob("dfs_raft-*.whl"))


def install_wheel(directory: Path, wheel: Path) -> None:
    """Install the wheel with the pip of Windows, which checks that all dependencies are there."""
    pip = f"{max(wheel.parent.glob('pip-*.whl')).name}/pip"  # ensurepip does not work under Wine 8
    wine = {**os.environ, **wine_environment(directory)}
    install = ("install", "--no-index", "--find-links", ".", f"{wheel.name}[{','.join(EXTRAS)}]")
    with wine_server(directory):
        for arguments in (("uninstall", "--yes", "dfs-raft"), install):
            command = ["wine", directory / "python" / "python.exe", pip, "--isolated", *arguments]
            done = subprocess.run(command, env=wine, cwd=wheel.parent, input=b"", capture_output=True, check=False)
            if done.returncode:
                sys.exit(f"pip {arguments[0]} failed under Wine:\n{done.stderr.decode(errors='replace')}")


def main() -> int:
    directory = Path(sys.argv[1]).resolve()
    install_programs(directory)
    install_wheel(directory, collect_wheels(directory / "wheels"))
    tests = [sys.executable, "-m", "pytest", "-q", "tests/contract/test_client_systems.py", *sys.argv[2:]]
    return subprocess.run(tests, env={**os.environ, WINDOWS_VARIABLE: str(directory)}, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())

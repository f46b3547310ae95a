"""Run each seed in a process and a temporary directory of its own."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec

from tests.support.swarm import patches
from tests.support.swarm.configuration import Configuration
from tests.support.swarm.report import CONFIGURATION, FAST_FORWARD, LOG_FILES, OPERATIONS, RESULT, Result

OUTPUT = "output.txt"
KEPT_FILES = (OPERATIONS, OUTPUT, "*.history", *LOG_FILES)


def run(configuration: Configuration, keep: Path) -> Result:
    """Run one seed. If it fails, copy its operations and the logs of its daemons into `keep`."""
    with tempfile.TemporaryDirectory(prefix="dfs-swarm-") as name:
        directory = Path(name).resolve()
        (directory / CONFIGURATION).write_bytes(msgspec.json.encode(configuration))
        environ = patches.environment(
            directory,
            configuration.thresholds,
            configuration.delays,
            directory / FAST_FORWARD,
            has_clock_jump="reset-time" in configuration.events,
            has_short_days="expiry" in configuration.features,
        )
        command = [sys.executable, "-P", "-m", "tests.support.swarm.run", str(directory)]
        with (
            (directory / OUTPUT).open("wb") as output,
            subprocess.Popen(command, env=environ, stdin=subprocess.DEVNULL, stdout=output, stderr=output) as process,
        ):
            try:
                process.wait()
            finally:
                process.terminate()
                process.wait()  # it must unmount before the directory is removed
        if process.returncode:
            text = (directory / OUTPUT).read_text(encoding="utf-8", errors="replace")
            result = Result([f"the run exited with status {process.returncode}:\n{text[-5000:]}"])
        else:
            result = msgspec.json.decode((directory / RESULT).read_bytes(), type=Result)
        if result.failures:
            shutil.rmtree(keep, ignore_errors=True)
            keep.mkdir(parents=True)
            for path in [path for pattern in KEPT_FILES for path in directory.glob(pattern)]:
                shutil.copy(path, keep)
        return result


def describe_failure(configuration: Configuration, result: Result, keep: Path) -> str:
    lines = [f"seed {configuration.seed} FAILED", *(f"  {line}" for line in configuration.lines()), *result.failures]
    lines += [f"all operations and logs are in {keep}"]
    options = f"--seed {configuration.seed}" + " --versioning" * bool(configuration.versioning)
    return "\n".join([*lines, f"repeat it with: python -m tests.support.swarm {options}"])

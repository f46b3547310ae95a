"""Coverage-guided fuzzing: `python -m tests.support.fuzz.run TARGET SECONDS`. The target `all` runs each in turn.

`make fuzz` installs the required atheris. A failing input is printed and saved in build/fuzz; add it to a test.
"""

import importlib
import subprocess
import sys
from pathlib import Path
from typing import Any

OUTPUT_DIRECTORY = Path("build/fuzz")
INPUT_SIZE_MAX = 16 * 1024  # bytes
INPUT_TIMEOUT_S = 10  # a longer run counts as a hang
MEMORY_MAX_MIB = 1024


def main() -> int:
    name, seconds = sys.argv[1], sys.argv[2]
    if name != "all":
        return _fuzz(name, int(seconds))
    targets = importlib.import_module("tests.support.fuzz.targets").TARGETS
    failed = []
    for target in targets:
        _print(f"--- {target}")
        command = [sys.executable, "-P", "-m", "tests.support.fuzz.run", target, seconds]
        if subprocess.run(command, check=False).returncode:
            failed.append(target)
    _print(f"failed: {', '.join(failed)}" if failed else f"{len(targets)} parsers, {seconds} s each: no failures")
    return 1 if failed else 0


def _fuzz(name: str, seconds: int) -> int:
    try:
        atheris: Any = importlib.import_module("atheris")
    except ImportError:
        _print("atheris is not installed; run `make fuzz`")
        return 2
    with atheris.instrument_imports(include=["dfs"]):
        targets = importlib.import_module("tests.support.fuzz.targets")
    corpus = OUTPUT_DIRECTORY / name
    corpus.mkdir(parents=True, exist_ok=True)
    for number, sample in enumerate(targets.TARGETS[name].samples):
        (corpus / f"sample{number}").write_bytes(sample)
    options = [
        sys.argv[0],
        str(corpus),
        f"-max_total_time={seconds}",
        f"-max_len={INPUT_SIZE_MAX}",
        f"-timeout={INPUT_TIMEOUT_S}",
        f"-rss_limit_mb={MEMORY_MAX_MIB}",
        f"-artifact_prefix={OUTPUT_DIRECTORY}/{name}-",
        "-print_final_stats=1",
        "-verbosity=0",
    ]
    atheris.Setup(options, lambda data: targets.check(name, data))
    atheris.Fuzz()  # exits the process
    return 0


def _print(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())

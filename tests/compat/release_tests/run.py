"""Runs the tests of earlier releases against the working tree, as far as they use public interfaces: `make compat`.

Run it before a release. In `make compat RELEASE=e75988ad ARGS=tests/integration/s3`, the paths are those of the
release. scope.py selects the tests. The current in-process cluster and fork server replace those of the release, and
`pytest.raises` ignores `match`. If you move or rename a name that `HARNESS` lists, update the tables of scope.py.

Fix a failure in the product, unless a reason in known_failures.toml applies. A test continues after a failed `assert`
at a listed line, but an exception there ends it, even one from an `assert` in a helper. The run fails if an unlisted
line fails, if a listed line passes, or if too few tests run.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from tests.compat.commands import ROOT
from tests.compat.release_tests import release_plugin, scope
from tests.compat.release_tests.pruning import Pruner, tests_in
from tests.compat.release_tests.verdict import KNOWN_FAILURES, Report, count_outcomes, outdated, parse_known_failures
from tests.compat.releases import RELEASES

RAN_MIN = 200  # tests in a complete run of a release; fewer mean that the scope or the machine is broken
PYTEST = (
    *(sys.executable, "-m", "pytest", "-q", "-rs", "--tb=short", "--show-capture=no", "--dist=loadscope"),
    *("-p", "release_plugin", "-p", "no:zarr", "--timeout=400", "-o", "testpaths=tests"),
    *("-o", "filterwarnings=ignore"),  # a deprecation is no break
)


def extract(release: str, tree: Path) -> None:
    """Extract a release without its product code, and add the current parts of the harness."""
    packed = subprocess.run(["git", "archive", release, ":!dfs"], cwd=ROOT, capture_output=True, check=False)
    if packed.returncode:
        sys.exit(f"commit {release} is not in this clone; run `git fetch --unshallow`")
    subprocess.run(["tar", "-x", "-C", tree], input=packed.stdout, check=True)
    (tree / "tests" / "__init__.py").touch()  # a namespace package would yield to the working tree's `tests`
    for module in tree.rglob("*.py"):
        module.write_text(scope.with_current_names(module.read_text(encoding="utf-8")), encoding="utf-8")
    for path in scope.REPLACED:
        (tree / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / path, tree / path)
    shutil.copy(release_plugin.__file__, tree)


def keep_tests_in_scope(tree: Path) -> tuple[set[str], int]:
    """Remove all other tests from an extracted release. Return the IDs of those in scope, and the number removed."""
    modules = sorted(tree.glob("tests/**/test_*.py"))
    total = sum(len(tests_in(module)) for module in modules)
    pruner = Pruner(tree)
    chosen = [module for module in modules if scope.is_module_in_scope(module.relative_to(tree).as_posix())]
    for module in [*chosen, *tree.glob("tests/**/conftest.py")]:
        pruner.prune(module)
    ignored = [module for module in modules if module not in chosen or not tests_in(module)]
    # Other modules may import these, so they stay on disk.
    (tree / "conftest.py").write_text(f"collect_ignore = {list(map(str, ignored))}\n", encoding="utf-8")
    remaining = {f"{module.relative_to(tree)}::{name}" for module in chosen for name in tests_in(module)}
    return remaining, total - len(remaining)


def run_pytest(tree: Path, arguments: list[str]) -> tuple[int, list[Report]]:
    path = os.pathsep.join([str(Path(sys.prefix, "programs", "bin")), os.environ["PATH"]])
    environ = {**os.environ, "PATH": path, "PYTHONPATH": os.pathsep.join([str(tree), str(ROOT)])}
    environ.pop("PYTHONDONTWRITEBYTECODE", None)  # each daemon would recompile dfs
    recorded = tree / release_plugin.REPORTS
    recorded.touch()
    code = subprocess.run([*PYTEST, *arguments], cwd=tree, env=environ, check=False).returncode
    return code, [Report(*json.loads(line)) for line in recorded.read_text(encoding="utf-8").splitlines()]


def check_release(release: str, tree: Path, jobs: int, arguments: list[str]) -> tuple[dict[str, int], list[str]]:
    """Run one release's tests in the empty directory `tree`. Return their counts, and the reasons to fail the run."""
    extract(release, tree)
    in_scope, out_of_scope = keep_tests_in_scope(tree)
    known = [one for one in parse_known_failures(KNOWN_FAILURES.read_text(encoding="utf-8")) if one.release == release]
    listed = {one.test: [other.line for other in known if other.test == one.test] for one in known}
    (tree / release_plugin.LISTED).write_text(json.dumps(listed), encoding="utf-8")

    code, reports = run_pytest(tree, ["-n", str(jobs), *arguments])

    counts = count_outcomes(reports)
    ran = counts["passed"] + counts["listed"] + counts["failed"]
    problems = [f"{report.node_id} failed" for report in reports if report.outcome == "failed"]
    problems += [
        f"{one.test} no longer fails at line {one.line}; remove it from {KNOWN_FAILURES.name}"
        for one in outdated(known, reports, is_complete=not arguments)
    ]
    if not problems and code not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        problems.append(f"pytest exited with {code}")
    if not arguments:
        reported = {report.test for report in reports}  # a skipped module reports only its path
        problems += [f"{test} did not run" for test in sorted(in_scope) if not {test, test.split("::")[0]} & reported]
        if ran < RAN_MIN:
            problems.append(f"only {ran} tests ran")
    return {"ran": ran, **counts, "out of scope": out_of_scope}, problems


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release", choices=RELEASES, help="run only the tests of this release")
    parser.add_argument("--jobs", type=int, default=3, help="the number of pytest workers")
    parser.add_argument("arguments", nargs="*", help="arguments for pytest, after --")
    options = parser.parse_args()
    summaries, problems, ran = [], [], 0
    for release in [options.release] if options.release else RELEASES:
        print(f"Running the tests of {release}", flush=True)
        started = time.monotonic()
        with tempfile.TemporaryDirectory(prefix="dfs-release-") as tree:
            counts, found = check_release(release, Path(tree).resolve(), options.jobs, options.arguments)
        figures = ", ".join(f"{count} {name}" for name, count in counts.items())
        summaries.append(f"{release}: {figures} ({time.monotonic() - started:.0f} s)")
        problems += [f"{release}: {problem}" for problem in found]
        ran += counts["ran"]
    if not ran:
        problems.append("no test ran")
    print("", *problems, *summaries, "FAILED" if problems else "PASSED", sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())

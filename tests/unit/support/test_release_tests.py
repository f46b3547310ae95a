"""`make compat` runs the right tests of a release, and accepts only the listed failures."""

import json
import shutil
from pathlib import Path
from textwrap import dedent

import pytest

from tests.compat.release_tests import pruning, release_plugin, run, verdict
from tests.compat.release_tests.verdict import KnownFailure, Report

MODULE = "tests/integration/test_old.py"


def write(tree: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (tree / name).write_text(dedent(text).lstrip("\n"))


def kept_tests(tree: Path, module: str, others: dict[str, str] | None = None) -> list[str]:
    write(tree, {MODULE: module, **(others or {})})
    run.keep_tests_in_scope(tree)
    return pruning.tests_in(tree / MODULE)


def test_a_test_that_uses_something_internal_is_removed(tmp_path: Path) -> None:
    module = """
        from dfs.client import DfsClient, rpc
        from dfs.master.state import MasterState
        EMPTY = MasterState()
        def test_public(): DfsClient()
        def test_module(): rpc.connect()
        def test_constant(): print(EMPTY)
        def test_private(client): client._core.close()
        def test_patch(monkeypatch): monkeypatch.setattr("dfs.client.rpc.LIMIT", 1)
        def test_script(): run("from dfs.master import daemon")
    """
    assert kept_tests(tmp_path, module) == ["test_public"]


def test_fixtures_and_helpers_of_other_modules_count(tmp_path: Path) -> None:
    conftest = """
        import pytest
        from tests.support import states
        @pytest.fixture
        def state(): return states.empty()
        @pytest.fixture
        def name(): return states.NAME
    """
    states = """
        from dfs.master.state import MasterState
        NAME = "m1"
        def empty(): return MasterState()
    """
    others = {"tests/conftest.py": conftest, "tests/support/states.py": states}
    assert kept_tests(tmp_path, "def test_state(state): ...\ndef test_name(name): ...\n", others) == ["test_name"]


def test_no_test_runs_without_its_autouse_fixture(tmp_path: Path) -> None:
    module = """
        import pytest
        @pytest.fixture(autouse=True)
        def guard(monkeypatch): monkeypatch.setattr("dfs.local.install.run", print)
        def test_install(): ...
    """
    assert kept_tests(tmp_path, module) == []


def test_a_public_name_that_no_longer_exists_stays_imported(tmp_path: Path) -> None:
    assert kept_tests(tmp_path, "from dfs.errors import Gone\ndef test_gone(): Gone()\n") == ["test_gone"]
    assert "from dfs.errors import Gone" in (tmp_path / MODULE).read_text()


@pytest.mark.long
def test_a_listed_assertion_does_not_hide_a_later_failure(tmp_path: Path) -> None:
    module = """
        def test_listed():
            assert "old" == "new"
        def test_broken():
            assert "old" == "new"
            raise KeyError
        def test_passed():
            assert True
    """
    kept_tests(tmp_path, module)
    shutil.copy(release_plugin.__file__, tmp_path)
    listed = {f"{MODULE}::test_listed": [2], f"{MODULE}::test_broken": [4]}
    (tmp_path / release_plugin.LISTED).write_text(json.dumps(listed))
    code, reports = run.run_pytest(tmp_path, [])
    assert code == pytest.ExitCode.TESTS_FAILED
    assert [report[1:] for report in reports] == [("listed", [2]), ("failed", [4, 5]), ("passed", [])]


@pytest.mark.parametrize(
    ("reports", "is_complete", "is_outdated"),
    [
        ([Report("t", "listed", [7])], True, False),
        ([Report("t", "passed", [])], False, True),
        ([Report("t", "listed", [8])], True, True),
        ([Report("t", "skipped", [])], True, False),
        ([Report("t[1]", "passed", []), Report("t[2]", "listed", [7])], True, False),
        ([Report("t[1]", "passed", [])], False, False),
        ([], False, False),
        ([], True, True),
    ],
)
def test_a_listed_line_must_fail(reports: list[Report], *, is_complete: bool, is_outdated: bool) -> None:
    known = [KnownFailure("a39331f", "t", 7, "not promised")]
    assert verdict.outdated(known, reports, is_complete=is_complete) == (known if is_outdated else [])


def test_a_listed_case_must_fail_itself() -> None:
    text = '[[failure]]\nkind = "conflict"\nreason = "r"\ntests = ["a39331f t[a 1] 7", "a39331f t[b] 7"]'
    first, second = verdict.parse_known_failures(text)
    reports = [Report("t[a 1]", "listed", [7]), Report("t[b]", "passed", [])]
    assert verdict.outdated([first, second], reports, is_complete=False) == [second]


def test_every_known_failure_has_an_allowed_reason() -> None:
    known = verdict.parse_known_failures(verdict.KNOWN_FAILURES.read_text(encoding="utf-8"))
    assert known
    with pytest.raises(ValueError, match="one of the kinds"):
        verdict.parse_known_failures('[[failure]]\nkind = "upgrade note"\nreason = "r"\ntests = ["a39331f t 7"]')

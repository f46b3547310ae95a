"""Feature level 1 stores the frozen error text; later levels store the current text."""

import ast
from pathlib import Path
from string import Formatter

import pytest

from dfs.errors import AlreadyExists, Template
from dfs.master.raft_state import MasterState
from dfs.master.state import error_texts
from dfs.master.state.commands import RaiseLevel
from dfs.master.state.levels import LEVEL_FIRST
from dfs.master.state.old_formats.level1_errors import LEVEL_1_TEXTS, stored_text
from dfs.net import messages as m
from dfs.net.parts import CallId, PackedFile
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import SessionId

SESSION = SessionId(b"s" * 16)


@pytest.mark.parametrize(
    ("level", "expected"),
    [
        (LEVEL_FIRST, "'/f' exists already; replacing it must be asked for (overwrite)"),
        (LEVEL, "'/f' already exists; use overwrite to replace it"),
    ],
)
def test_error_text_depends_on_the_feature_level(level: int, expected: str) -> None:
    state = MasterState()
    state.apply(1_000, RaiseLevel(level))
    state.apply(1_000, m.Touch(CallId(SESSION, 1, 1), "/f"))
    single = state.apply(1_000, m.CommitFile(CallId(SESSION, 2, 1), "/f", (), (), 3))
    many = state.apply(1_000, m.CommitMany(CallId(SESSION, 3, 1), (), (PackedFile("/f", ()),), 3))
    assert isinstance(single, m.ErrorReply)
    assert isinstance(many, m.CommitManyReply)
    assert [single.text, *(failure.text for failure in many.failures)] == [expected, expected]


def fields_of(text: str) -> set[str]:
    return {name for _, name, _, _ in Formatter().parse(text) if name}


def test_a_frozen_text_needs_only_the_arguments_of_its_template() -> None:
    assert not [frozen for template, frozen in LEVEL_1_TEXTS.items() if fields_of(frozen) - fields_of(template.text)]


def test_an_argument_that_looks_like_a_template_stays_text() -> None:
    error = AlreadyExists(error_texts.ALREADY_EXISTS(path="'/{path} already exists'"))
    assert stored_text(error, LEVEL) == str(error) == "'/{path} already exists' already exists"
    assert stored_text(error, LEVEL_FIRST) == "'/{path} already exists' exists already"


def test_every_template_is_raised_with_exactly_its_arguments() -> None:
    """A missing argument would only show when the error occurs, and the type checker cannot see it."""
    passed = {
        (node.func.attr, frozenset(keyword.arg for keyword in node.keywords))
        for source in Path(error_texts.__file__).parent.rglob("*.py")
        for node in ast.walk(ast.parse(source.read_text(encoding="utf-8")))
        if isinstance(node, ast.Call) and ast.unparse(node.func).startswith("error_texts.")
    }
    templates = {name: value for name, value in vars(error_texts).items() if isinstance(value, Template)}
    assert passed == {(name, frozenset(fields_of(template.text))) for name, template in templates.items()}
    assert len(LEVEL_1_TEXTS) == len(templates)

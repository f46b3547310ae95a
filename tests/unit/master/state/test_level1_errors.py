"""Feature level 1 stores the frozen error text; later levels store the current text."""

from __future__ import annotations

import ast
import re
from pathlib import Path
from string import Formatter

import pytest

from dfs import paths
from dfs.feature_level import LEVEL, LEVEL_FIRST
from dfs.formatting import shell_quote
from dfs.ids import SessionId
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import RaiseLevel
from dfs.master.state.legacy import level1_errors
from dfs.master.state.legacy.level1_errors import TEMPLATES, stored_text
from dfs.net import messages as m
from dfs.net.parts import CallId, PackedFile
from dfs.paths import shown

SESSION = SessionId(b"s" * 16)
PATHS = ["/a", "/it's", "/'\"\\", "/\n{path}", "/x' already exists", "/ä" * 200]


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


@pytest.mark.parametrize("path", PATHS)
def test_every_template_is_translated_with_its_fields(path: str) -> None:
    for current, frozen in TEMPLATES:
        fields = [(name, conversion) for _, name, _, conversion in Formatter().parse(current) if name]
        values = {
            name: {"r": shown(f"{path}{index}"), "s": shell_quote(path), None: f"-{index}"}[conversion]
            for index, (name, conversion) in enumerate(fields)
        }
        text = re.sub(r"![rs]}", "}", current).format_map(values)
        assert stored_text(text, LEVEL_FIRST) == frozen.format_map(values)
        assert stored_text(text, LEVEL) == text


def test_every_template_matches_a_message_in_the_source() -> None:
    """Rewording a message without updating its template would change the text stored at level 1."""
    table = Path(level1_errors.__file__)
    messages = set()
    for source in {*table.parents[1].rglob("*.py"), Path(paths.__file__)} - {table}:
        for node in ast.walk(ast.parse(source.read_text(encoding="utf-8"))):
            if isinstance(node, ast.JoinedStr | ast.Constant):
                pieces = node.values if isinstance(node, ast.JoinedStr) else [node]
                messages.add("".join(str(piece.value) if isinstance(piece, ast.Constant) else "{}" for piece in pieces))
    assert {re.sub(r"{.*?}", "{}", current) for current, _ in TEMPLATES} <= messages

"""The expressions of wildcards. tests/differential compares their syntax with find and rsync."""

import random
import re

import pytest

from dfs.rules.wildcards import compile_pattern, translate


@pytest.mark.parametrize("is_rsync", [False, True])
def test_expression_matches_the_same_names_as_one_that_backtracks(is_rsync: bool) -> None:
    rng, character = random.Random(0), "[^/]" if is_rsync else "."
    plain = {"*": f"{character}*", "**": ".*", "?": character}
    for _ in range(300):
        pattern = "".join(rng.choices(["a", "b", "/", "?", "*a", "*/", "*", "**"], k=rng.randint(1, 6)))
        expected = re.compile("".join(plain.get(it[:2], it) for it in re.findall(r"\*+|.", pattern)))
        actual = re.compile(translate(pattern, is_rsync=is_rsync))
        for _ in range(40):
            name = "".join(rng.choices("aab/", k=rng.randint(0, 9)))
            assert bool(actual.fullmatch(name)) == bool(expected.fullmatch(name)), (pattern, name)


def test_pattern_with_many_stars_does_not_backtrack() -> None:
    assert not compile_pattern("*0" * 20 + "*1").fullmatch("0" * 255)  # backtracking would never end

"""The test of the manual finds every example, and notices a wrong output."""

import pytest

from tests.support.manual.pages import Example, examples_in
from tests.support.manual.shape import has_shape
from tests.support.manual.shell import Result

PAGE = """
```sh
systemctl stop dfs-s3
```
1. A step:
   ```console
   $ dfs ls \\
       /missing  # exits with 2
   not found
   $ cat <<'END'
   text
   END
   text
   ```
"""


def test_commands_include_continuation_lines_and_here_documents():
    assert [(example.command, example.output, example.exit_code) for example in examples_in(PAGE)] == [
        ("dfs ls \\\n    /missing  # exits with 2", "not found\n", 2),
        ("cat <<'END'\ntext\nEND", "text\n", 0),
    ]


@pytest.mark.parametrize(
    ("output", "shown"),
    [
        ("1 file (12 B) in 80ms", "3 files  (1.5 MiB)\nin 2.1s"),
        ("m1 leader 03fa9c1e", "m2 follower b7710d22"),
        ("healthy\nmore\nlines\nend", "healthy\n...\nend"),
    ],
)
def test_values_and_spacing_may_differ(output, shown):
    assert has_shape(output, shown)


@pytest.mark.parametrize(
    ("output", "shown"),
    [("degraded\nmore", "healthy\n..."), ("warning", ""), ("", "hello"), ("NAME SIZE", "NAME"), ("c1 1 2", "c1 1")],
)
def test_words_and_columns_must_agree(output, shown):
    assert not has_shape(output, shown)


def test_exit_code_must_agree():
    assert [Result(Example("true", ""), "", code).is_as_shown for code in (0, 1, None)] == [True, False, False]

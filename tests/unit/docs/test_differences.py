"""The table of intended differences lists exactly what the differential tests tolerate."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]


def test_rows_match_the_exceptions_in_the_differential_tests():
    table = (ROOT / "docs" / "reference" / "differences.md").read_text("utf-8")
    rows = re.findall(r"^\| `(\w+-[\w-]+)` \|", table, re.MULTILINE)
    sources = "".join(path.read_text("utf-8") for path in (ROOT / "tests" / "differential").glob("*.py"))
    assert rows
    assert sorted(rows) == sorted(set(re.findall(r'intended\(\s*"([\w-]+)"', sources)))

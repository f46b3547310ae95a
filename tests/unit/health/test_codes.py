"""docs/reference/messages.md and the alert rules agree with the codes of the health model."""

from __future__ import annotations

import re
from pathlib import Path

from dfs.health import selections
from dfs.health.codes import Code

ROOT = Path(__file__).parents[3]
EXPORTED = selections.MASTER_EXPORTS | selections.LEADER_EXPORTS
CONSUMERS = {
    "up": selections.UP_AWAITS | selections.ASSESSMENT_PENDING | {Code.STATE_MISSING},
    "chaos": selections.CHAOS_AWAITS | selections.CHAOS_REFUSES,
    "metric": EXPORTED,
}


def columns(code: Code) -> tuple[str, ...]:
    consumers = ", ".join(name for name, codes in CONSUMERS.items() if code in codes)
    return f"`{code.text}`", code.level.value, code.effect.value, consumers


def test_table_lists_every_code_with_its_severity_and_consumers() -> None:
    table = (ROOT / "docs/reference/messages.md").read_text("utf-8").partition("## Codes")[2].partition("\n## ")[0]
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines() if line.startswith("| `")]
    assert [tuple(row[:-1]) for row in rows] == [columns(code) for code in Code]
    assert all(row[-1] for row in rows)


def test_every_code_is_reported_by_some_check() -> None:
    sources = [*(ROOT / "dfs/health/checks").glob("*.py"), ROOT / "dfs/cli/cluster/doctor.py"]
    used = {name for path in sources for name in re.findall(r"\bCode\.(\w+)", path.read_text("utf-8"))}
    assert {name.lower() for name in used} == {code.text for code in Code}


def test_alert_rules_select_exported_codes() -> None:
    used = set(re.findall(r'dfs_health_findings\{code="(\w+)"', (ROOT / "deploy/alert-rules.yml").read_text("utf-8")))
    assert used
    assert used <= {code.text for code in EXPORTED}

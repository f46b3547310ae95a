"""docs/reference/messages.md and the alert rules agree with the codes of the health model."""

import re
from pathlib import Path

from dfs.health import selections
from dfs.health.codes import Code, Effect

ROOT = Path(__file__).parents[3]
EXPORTED = selections.MASTER_EXPORTS | selections.LEADER_EXPORTS


def entry(code: Code) -> str:
    effect = "" if code.effect is Effect.NONE else f", {code.effect.value}"
    return f"`{code.text}`{'†' if code in EXPORTED else ''} ({code.level.value}{effect})"


def test_reference_lists_every_code_with_its_severity_effect_and_metric() -> None:
    section = (ROOT / "docs/reference/messages.md").read_text("utf-8").partition("## Codes")[2].partition("\n## ")[0]
    assert sorted(re.findall(r"`\w+`†? \([A-Z].*?\)", section)) == sorted(map(entry, Code))


def test_every_code_is_reported_by_some_check() -> None:
    sources = [*(ROOT / "dfs/health/checks").glob("*.py"), ROOT / "dfs/cli/cluster/doctor.py"]
    used = {name for path in sources for name in re.findall(r"\bCode\.(\w+)", path.read_text("utf-8"))}
    assert {name.lower() for name in used} == {code.text for code in Code}


def test_alert_rules_select_exported_codes() -> None:
    used = set(re.findall(r'dfs_health_findings\{code="(\w+)"', (ROOT / "deploy/alert-rules.yml").read_text("utf-8")))
    assert used
    assert used <= {code.text for code in EXPORTED}

"""`make deployment` follows every procedure of docs/admin/recovery.md."""

from tests.support.deployment.guide import table_sections
from tests.support.deployment.recovery import SECTIONS


def test_every_row_of_the_table_has_a_deployment_scenario():
    covered = {section for section, scenarios in SECTIONS.items() if scenarios}
    covered.add("fail-over-to-the-mirror")  # needs two clusters: tests/unit/admin/site_settings/test_failover.py
    assert covered == {*table_sections(), "if-a-step-goes-wrong"}

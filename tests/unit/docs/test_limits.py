"""The limits in docs/reference/limits.md and the ports in docs/admin/cluster.md equal those in the source."""

import dataclasses
import pkgutil
import re
import tomllib
from fractions import Fraction
from pathlib import Path

from dfs.admin.local.new_cluster import CHUNK_PORT, MASTER_PORT, RAFT_PORT
from dfs.cli.s3 import s3_command
from dfs.cli.web import web_command

DOCS = Path(__file__).parents[3] / "docs"
UNITS = {"KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "PiB": 2**50, "million": 10**6, "minutes": 60, "days": 86_400}
_QUANTITY = re.compile(rf"(\d+(?:,\d{{3}})*(?:/\d+)?)(?: ({'|'.join(UNITS)}))?")
CONSTANTS = tomllib.loads(Path(__file__).with_name("limits.toml").read_text("utf-8"))
DERIVED = {"Client sessions in 20 minutes", "Replication factor", "Runs of `dfs compact`"}  # from other limits


def quantities(text: str) -> list[Fraction]:
    return [Fraction(number.replace(",", "")) * UNITS.get(unit, 1) for number, unit in _QUANTITY.findall(text)]


def value_of(name: str) -> float:
    """Return the value of a module's constant, or the default of a dataclass field."""
    path, _, attribute = name.rpartition(".")
    owner = pkgutil.resolve_name(path)
    return getattr(owner() if dataclasses.is_dataclass(owner) else owner, attribute)


def test_limits_equal_their_constants() -> None:
    lines = (DOCS / "reference/limits.md").read_text("utf-8").splitlines()
    rows = [line.strip("| ").split(" | ") for line in lines if line.startswith("|")]
    rows = [row for row in rows if row[0] not in ("Item", "---", *DERIVED)]
    assert len(rows) > 50
    documented = {item: quantities(limit) for item, limit, *_ in rows}
    assert documented == {item: [value_of(name) for name in names] for item, names in CONSTANTS.items()}
    assert len(documented) == len(rows), "two rows have the same name"


def test_firewall_table_has_the_default_ports() -> None:
    section = (DOCS / "admin/cluster.md").read_text("utf-8").partition("\n## Network\n")[2]
    options = [*s3_command.params, *web_command.params]
    listening = [option.default for option in options if option.name == "listen"]
    expected = [MASTER_PORT, RAFT_PORT, CHUNK_PORT, *(int(address.rpartition(":")[2]) for address in listening)]
    assert [int(port) for port in re.findall(r"^\| (\d+) \|", section, re.MULTILINE)] == expected

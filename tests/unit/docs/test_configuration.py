"""Tests that docs/reference/configuration.md lists every key with its actual default and range."""

import dataclasses
import math
import re
from pathlib import Path

import pytest

from dfs.client.settings import KEYS, Settings
from dfs.config import (
    ChunkServerConfig,
    ClusterConfig,
    MasterConfig,
    parse_config,
    parse_duration,
    parse_rate,
    parse_size,
)
from dfs.errors import ConfigError

DOCUMENT = Path(__file__).parents[3] / "docs" / "reference" / "configuration.md"
WRITTEN = {True: "yes", False: "no", None: "none", "": "none", (): "none"}
SMALLEST = """
[cluster]
name = dfs
secret_file = secret
run_dir = run
{line}
[master:m1]
address = 127.0.0.1:1
raft_address = 127.0.0.1:2
data_dir = m1
[chunk:c1]
address = 127.0.0.1:3
data_dirs = c1
[chunk:c2]
address = 127.0.0.1:4
data_dirs = c2
[chunk:c3]
address = 127.0.0.1:5
data_dirs = c3
"""
Row = list[str]


def rows(heading: str) -> dict[str, Row]:
    """Return the first table below a heading, as a map from each row's first cell to its other cells."""
    section = DOCUMENT.read_text("utf-8").partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    table = re.search(r"(?:^\|.*\n)+", section, re.MULTILINE)
    assert table, heading
    lines = [[cell.strip() for cell in line.strip("| ").split(" | ")] for line in table[0].splitlines()[2:]]
    return {cells[0].strip("`"): cells[1:] for cells in lines}


def complaint(line: str) -> str:
    """Return the error for a cluster.ini with this line, or "" if it is accepted."""
    try:
        parse_config(SMALLEST.format(line=line), Path("/cluster.ini"))
    except ConfigError as error:
        return error.message
    return ""


def is_refused_alone(key: str, value: str) -> bool:
    """Return whether the value is invalid regardless of the other keys."""
    return f"[cluster] {key}: " in complaint(f"{key} = {value}")


def fields(config: type, *left_out: str) -> dict[str, object]:
    """Return the default of each key of a section, or `MISSING` for a required key."""
    return {
        field.name.removesuffix("_s"): field.default
        for field in dataclasses.fields(config)
        if field.name not in left_out
    }


def value_of(text: str, like: object) -> object:
    if isinstance(like, bool):
        return {"yes": True, "no": False}[text]
    if isinstance(like, float):
        return parse_duration(text, math.inf)
    if isinstance(like, int):
        return int(text) if text.isdigit() else parse_rate(text) if text.endswith("/s") else parse_size(text)
    return text


def check_defaults(shown: dict[str, Row], defaults: dict[str, object]) -> None:
    assert sorted(shown) == sorted(defaults)
    for key, default in defaults.items():
        cell = shown[key][0]
        if default is dataclasses.MISSING:
            assert cell == "required", key
        elif default in (None, "", ()):
            assert cell == "none", key
        else:
            assert value_of(cell, default) == default, key


def test_every_cluster_key_is_documented_with_its_default() -> None:
    no_keys = ("source", "masters", "chunk_servers", "unset_rates", "misread_folders", "warnings")
    shown = rows("`[cluster]`")
    assert shown.pop("encrypt")[0] == "yes, unless every address is loopback"  # see tests/unit/test_config.py
    check_defaults(shown, fields(ClusterConfig, "encrypt", *no_keys))


def test_every_node_key_is_documented_with_its_default() -> None:
    check_defaults(rows("`[master:NAME]`"), fields(MasterConfig, "name"))
    check_defaults(rows("`[chunk:NAME]`"), fields(ChunkServerConfig, "name"))


def test_every_user_setting_is_documented_with_its_default() -> None:
    defaults = Settings()
    shown = rows("Your settings")
    assert sorted(shown) == sorted(set(KEYS) - {"sessions", "cwd_key"})  # internal to `dfs cd`
    for key, cells in shown.items():
        default = getattr(defaults, key)
        assert cells[0] == (str(default) if type(default) in (str, int) else WRITTEN[default]), key


@pytest.mark.parametrize("key", rows("`[cluster]`"))
def test_documented_range_is_exact(key: str) -> None:
    shown = rows("`[cluster]`")[key][1]
    match = re.fullmatch(r"(?:(\d+)(?: (\S+))? to|up to) (\d+) ?(\S+)?", shown)
    if match is None:
        assert shown in ("yes, no", "0 B or more", "a path") or key == "name", shown
        return
    low, low_unit, high, unit = match.groups()
    assert not is_refused_alone(key, f"{high} {unit or ''}")
    assert is_refused_alone(key, f"{int(high) + 1} {unit or ''}")
    if low is None:
        assert is_refused_alone(key, f"0 {unit}")
    else:
        assert not is_refused_alone(key, f"{low} {low_unit or ''}")
        assert is_refused_alone(key, f"{int(low) - 1} {low_unit or ''}")


def test_documented_inconsistent_values_are_rejected() -> None:
    section = DOCUMENT.read_text("utf-8").partition("| rejected | rule |")[2].partition("\n\n")[0]
    lines = re.findall(r"^\| `(.+?)` \|", section, re.MULTILINE)
    assert len(lines) >= 8
    for line in lines:
        assert f"[cluster] {line.split(' = ')[0]} must" in complaint(line), line

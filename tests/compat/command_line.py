"""Extracts the CLI's scripting interface: commands, their options and the shape of their JSON output."""

import re
from collections.abc import Iterator
from typing import Any

from tests.compat.commands import Commands, summary

type Option = list[Any]  # [spellings, whether it takes a value]
type Shape = Any  # keys and types of a JSON document; for an array, what all elements have in common
NODE_NAME = re.compile(r"[cm]\d")


def command_options(dfs: Commands) -> dict[str, list[Option]]:
    """Return every command and subcommand with its options, parsed from the help pages."""
    listing = dfs.do("help").decode()
    found = {"": list(_options(listing))}
    waiting = [[command] for command in _commands(listing)]
    while waiting:
        words = waiting.pop(0)
        text = dfs.do(*words, "--help").decode()
        found[" ".join(words)] = list(_options(text))
        waiting += [[*words, command] for command in _commands(text)]
    return found


def _sections(text: str) -> Iterator[tuple[str, str]]:
    """Yield the indented lines of a help page, each with its heading."""
    heading = ""
    for line in text.splitlines():
        if line and not line.startswith(" "):
            heading = line
        elif line:
            yield heading, line


def _commands(text: str) -> list[str]:
    return [
        match[1]
        for heading, line in _sections(text)
        if heading.endswith(":") and heading not in ("Options:", "Exit codes:")
        if (match := re.match(r"  ([a-z][a-z0-9-]*)(  |$)", line))
    ]


def _options(text: str) -> Iterator[Option]:
    for heading, line in _sections(text):
        if heading == "Options:" and line.startswith("  -"):
            words = re.split(r"\s{2,}", line.strip())[0]
            spelling = r"(?:^|, )(-[\w-]+)"
            yield [re.findall(spelling, words), bool(re.sub(spelling, "", words).strip())]


def refused_options(dfs: Commands, options: dict[str, list[Option]]) -> list[str]:
    """Report commands that reject a recorded option. With --help last, a command only parses its options."""
    found = []
    for command, known in options.items():
        spelled = [(name, has_value) for spellings, has_value in known for name in spellings]
        words = [word for name, has_value in spelled for word in ([name, "1"] if has_value else [name])]
        done = dfs.run(*command.split(), *(word for word in words if word not in ("--help", "--version")), "--help")
        if done.returncode:
            found.append(f"dfs {summary(done)}")
    return found


def shape(value: Any) -> Shape:
    if isinstance(value, dict):
        return {key: shape(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [_common([shape(inner) for inner in value])] if value else []
    if value is None:
        return "null"
    return "truth" if isinstance(value, bool) else "number" if isinstance(value, int | float) else "text"


def _common(shapes: list[Shape]) -> Shape:
    first = shapes[0]
    if all(isinstance(one, dict) for one in shapes):
        return {key: _common([one[key] for one in shapes]) for key in first if all(key in one for one in shapes)}
    return first if all(one == first for one in shapes) else "null"


def _without_node_names(keys: dict[str, Shape]) -> dict[str, Shape]:
    """Give all keys that name a node one name, because the choice of nodes differs between runs."""
    return {"NODE" if NODE_NAME.fullmatch(key) else key: inner for key, inner in keys.items()}


def lost_keys(before: Shape, after: Shape, where: str = "") -> list[str]:
    """Report keys that were removed or changed type. Nulls and empty arrays match anything."""
    if before is None or "null" in (before, after) or [] in (before, after):
        return []
    if isinstance(before, dict) and isinstance(after, dict):
        before, after = _without_node_names(before), _without_node_names(after)
        missing = [f"{where}.{key} was removed" for key in before if key not in after]
        both = [key for key in before if key in after]
        return missing + [line for key in both for line in lost_keys(before[key], after[key], f"{where}.{key}")]
    if isinstance(before, list) and isinstance(after, list):
        return lost_keys(before[0], after[0], f"{where}[]")
    return [] if before == after else [f"{where} was {str(before)[:60]}, is {str(after)[:60]}"]

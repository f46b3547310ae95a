"""Every option and setting of a type accepts the same spellings, with the same meaning."""

import time
from collections.abc import Iterator

import click
import pytest

from dfs.cli.group import cli
from dfs.cli.quantities import Duration, Seconds, Size, SizeBound
from dfs.config import KIB, MIB
from dfs.config.values import CLUSTER_VALUES


def options_of(command: click.Command) -> Iterator[click.Parameter]:
    yield from command.params
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from options_of(command.get_command(context, name))


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("1500ms", 1.5), ("90 s", 90), ("5m", 300), ("5min", 300), ("1.5h", 5400), ("1w", 604_800), ("1y", 31_536_000)],
)
def test_a_duration_means_the_same_everywhere(text: str, seconds: float) -> None:
    parsed = [parse(text) for field, parse in CLUSTER_VALUES.values() if field.endswith("_s")]
    for option in options_of(cli):
        kind = option.type
        if kind.name == "when":
            before = time.time() - 0.001
            expiry_s = kind.convert(text, None, None) / 1000
            assert before <= expiry_s - seconds <= time.time() + 0.001
        elif option.name == "keep" and isinstance(kind, Duration) and text == "5m":
            with pytest.raises(click.BadParameter, match="minutes or months"):
                kind.convert(text, None, None)
        elif isinstance(kind, Duration) or (isinstance(kind, Seconds) and seconds <= (kind.max or seconds)):
            parsed.append(kind.convert(text, None, None))
    assert len(parsed) > 20
    assert set(parsed) == {seconds}


@pytest.mark.parametrize(
    ("text", "rate"),
    [("500K", 500 * KIB), ("1.5m", 1536 * KIB), ("10MB", 10 * MIB), ("10 MiB / s", 10 * MIB), ("65536c", 64 * KIB)],
)
def test_a_rate_means_the_same_everywhere(text: str, rate: int) -> None:
    limits = [option.type for option in options_of(cli) if "--bwlimit" in option.opts]
    settings = [parse for key, (_, parse) in CLUSTER_VALUES.items() if key.endswith("_rate")]
    assert len(limits) >= 4
    assert {limit.convert(text, None, None) for limit in limits} == {parse(text) for parse in settings} == {rate}
    assert {limit.convert("1000", None, None) for limit in limits} == {1000 * KIB}


@pytest.mark.parametrize(("text", "size"), [("1.5G", 1536 * MIB), ("0.5 KiB", 512), ("0.0001k", 1), ("7", 7)])
def test_a_size_with_a_unit_can_have_a_fraction(text: str, size: int) -> None:
    assert Size().convert(text, None, None) == size


@pytest.mark.parametrize(("kind", "text"), [(Size(), "1.5"), (Size(), "1.5B"), (Size(), "1,5G"), (SizeBound(), "1.5G")])
def test_a_fraction_of_a_byte_or_in_a_comparison_is_refused(kind: click.ParamType, text: str) -> None:
    with pytest.raises(click.BadParameter, match="is not a size"):
        kind.convert(text, None, None)

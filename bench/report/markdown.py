"""The Markdown elements of the performance page, and the comments that divide the page among its authors."""

import statistics
import textwrap
from collections.abc import Sequence
from typing import Final

from bench.harness.figures import Figure

WIDTH: Final = 120
S3_SECTION: Final = "<!-- `python -m bench s3 --page` generates the next section. `make performance` keeps it. -->"
HAND_WRITTEN: Final = "<!-- The sections below are not generated. `make performance` keeps them. -->"


def rate_cell(figure: Figure | None) -> str:
    if figure is None:
        return ""
    low, median, high = map(_rounded, (min(figure.samples), figure.median, max(figure.samples)))
    return f"{median} {figure.unit}/s ({low}-{high})"


def median_cell(figure: Figure | None, *, has_unit: bool = True) -> str:
    if figure is None:
        return ""
    return f"{_rounded(figure.median)} {figure.unit}/s" if has_unit else _rounded(figure.median)


def ratio_cell(ratios: Sequence[float]) -> str:
    return f"**{statistics.median(ratios):.2f}** ({min(ratios):.2f}-{max(ratios):.2f})" if ratios else ""


def table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [headings, ["---", *["---:"] * (len(headings) - 1)], *rows]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def paragraph(text: str, indent: str = "") -> str:
    return textwrap.fill(text, WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)


def bullet_list(items: Sequence[str]) -> str:
    return "\n".join(paragraph(f"- {item}", indent="  ") for item in items)


def _rounded(value: float) -> str:
    """Format a rate with three significant digits."""
    return f"{float(f'{value:.3g}'):,.10g}"

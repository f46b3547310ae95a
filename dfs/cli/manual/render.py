"""Render the Markdown of a help topic as text for a terminal.

rich.markdown is unsuitable: it wraps and pads code, which breaks copied commands, and truncates wide table cells.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click
from markdown_it import MarkdownIt
from markdown_it.tree import SyntaxTreeNode

from dfs.cli.manual.topics import DOCS, Topic, all_topics

_NO_BREAK: Final = "\N{NO-BREAK SPACE}"  # stands for the spaces of inline code until the lines are wrapped


def render(markdown: str, topic: Topic, width: int) -> str:
    """Return `markdown`, a part of `topic`, as text with ANSI styles. Only code and URLs may exceed `width`."""
    tree = SyntaxTreeNode(MarkdownIt("commonmark").enable("table").parse(markdown))
    return _Renderer(topic, width).blocks(tree, "", "").replace(_NO_BREAK, " ")


def _length(text: str) -> int:
    return len(click.unstyle(text))


def _bold(text: str) -> str:
    """Style each word separately, because a pager resets the style at the end of a line."""
    return " ".join(click.style(word, bold=True) for word in text.split(" "))


def _code(text: str) -> str:
    return f"`{text.replace(' ', _NO_BREAK)}`"


class _Renderer:
    """Renders the nodes of one page. `first` is the prefix of a block's first line, and `rest` that of the others."""

    def __init__(self, topic: Topic, width: int) -> None:
        self._page = topic.path
        self._width = width
        self._names = {other.path: name for name, other in all_topics().items()} | {DOCS / "README.md": "topics"}

    def blocks(self, parent: SyntaxTreeNode, first: str, rest: str) -> str:
        blocks = (self._block(node, rest if index else first, rest) for index, node in enumerate(parent.children))
        return "\n\n".join(filter(None, blocks))

    def _block(self, node: SyntaxTreeNode, first: str, rest: str) -> str:
        match node.type:
            case "heading":
                text = self._wrap(self._inline(node), first, rest).splitlines()
                rule = {"h1": "=", "h2": "-"}.get(node.tag, "~") * max(map(_length, text), default=0)
                return "\n".join([*(click.style(line, bold=True) for line in text), rule])
            case "paragraph":
                return self._wrap(self._inline(node), first, rest)
            case "fence" | "code_block":  # not indented, so that here-documents and Python work when pasted
                return "\n".join(click.style(line, fg="cyan") for line in node.content.splitlines())
            case "bullet_list" | "ordered_list":
                items = list(self._items(node, rest))
                return ("\n\n" if any("\n\n" in item for item in items) else "\n").join(items)
            case "table":
                return self._table(node, rest)
            case _:  # a block quote; an HTML comment has no children
                return self.blocks(node, f"{first}  ", f"{rest}  ")

    def _items(self, node: SyntaxTreeNode, indent: str) -> Iterator[str]:
        for number, item in enumerate(node.children, int(node.attrs.get("start", 1))):
            marker = f"{number}. " if node.type == "ordered_list" else "- "
            yield self.blocks(item, indent + marker, indent + " " * len(marker))

    def _table(self, node: SyntaxTreeNode, indent: str) -> str:
        """Return aligned columns if they fit, or else one record for each row."""
        header, *rows = ([self._inline(cell) for cell in row.children] for row in node.walk() if row.type == "tr")
        widths = [max(map(_length, column)) for column in zip(header, *rows, strict=True)]
        if len(indent) + sum(widths) + 2 * (len(widths) - 1) <= self._width:
            padded = (
                [cell + " " * (width - _length(cell)) for cell, width in zip(row, widths, strict=True)]
                for row in (header, ["-" * width for width in widths], *rows)
            )
            return "\n".join(indent + "  ".join(row).rstrip() for row in padded)
        return "\n\n".join("\n".join(self._record(header, row, indent)) for row in rows)

    def _record(self, header: list[str], row: list[str], indent: str) -> Iterator[str]:
        for index, (label, cell) in enumerate(zip(header, row, strict=True)):
            if cell:
                text = (f"{label}: " if label else "") + (cell if index else _bold(cell))
                yield self._wrap(text, f"{indent}  " if index else indent, f"{indent}    ")

    def _inline(self, node: SyntaxTreeNode) -> str:
        text = "".join(map(self._inline, node.children))
        match node.type:
            case "text" | "html_inline":
                return node.content
            case "code_inline":
                return _code(node.content)
            case "softbreak" | "hardbreak":
                return " "
            case "strong":
                return _bold(text)
            case "image":
                return ""
            case "link":
                target = self._target(str(node.attrs["href"]))
                return text if target == text else f"{text} ({target})"
            case _:
                return text

    def _target(self, href: str) -> str:
        """Return what replaces the target of a link: a help command, a URL, or a path in the source tree."""
        if re.match(r"\w+:", href):
            return href
        file, _, anchor = href.partition("#")
        path = Path(os.path.normpath(self._page.parent / file)) if file else self._page
        if name := self._names.get(path):
            return _code(f"dfs help {name} {anchor}" if anchor and name != "topics" else f"dfs help {name}")
        return f"{os.path.relpath(path, DOCS.parent)} in the source tree"

    def _wrap(self, text: str, first: str, rest: str) -> str:
        """Wrap `text` at spaces. Unlike textwrap, this does not count ANSI styles."""
        lines: list[str] = []
        for word in filter(None, text.split(" ")):
            if lines and _length(f"{lines[-1]} {word}") <= self._width:
                lines[-1] += f" {word}"
            else:
                lines.append((rest if lines else first) + word)
        return "\n".join(lines)

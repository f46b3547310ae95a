"""The full-text search of `dfs help WORDS`: ranks the commands and the sections of all pages with BM25."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Final, NamedTuple

from dfs.cli.manual.topics import TASK_PARTS, all_topics, anchor
from dfs.cli.registry import ALIASES, COMMANDS

RESULTS_MAX: Final = 8
_SUBCOMMAND_WEIGHT: Final = 0.8  # that of a command is 1
_PART_WEIGHTS: Final = {**dict.fromkeys(TASK_PARTS, 1.0), "Getting started": 0.8, "Reference": 0.7, "Internals": 0.3}
_TYPICAL_WORD_COUNT: Final = 150

_WORD: Final = re.compile(r"[a-z0-9]+(?:[._][a-z0-9]+)*")
_SUFFIX: Final = re.compile(r"(?<=\w{3})(?:ie[sd]|(?:ion|ing|e)s?|ed|(?<![su])s|y)$")
_NOT_TEXT: Final = re.compile(r"\]\([^)]*\)|\b[a-zA-Z]\b")  # the target of a link, or a letter such as that of -x
# The command reference has the help of every command, so the search does not have to import the commands.
_COMMAND_HELP: Final = re.compile(r"^Usage: dfs ([\w -]+?) \[.*?\n\n(.*?)^See also:", re.MULTILINE | re.DOTALL)
_STOP_WORDS: Final = re.compile(
    r"a|an|and|are|can|dfs|do|does|for|from|how|i|in|is|it|me|much|my|of|on|or|s|see|the|there|to|what|where|which|why|with"
)
# Words that users type, and the word that the manual uses.
_SYNONYMS: Final = {
    "computer": "machine",
    "dir": "directory",
    "duplicate": "copy",
    "erase": "delete",
    "folder": "directory",
    "mac": "macos",
    "make": "create",
    "max": "limit",
    "maximum": "limit",
    "new": "create",
    "password": "key",
    "rebalance": "balance",
    "remove": "delete",
    "ssl": "tls",
}


class Result(NamedTuple):
    """A command or a section. `dfs help` shows it when it is given `arguments`."""

    arguments: str
    summary: str


class Document(NamedTuple):
    result: Result
    weight: float
    title: Counter[str]
    text: Counter[str]


def search(words: Sequence[str]) -> list[Result]:
    """Return the best matches first.

    A match has at least half of the words, weighted by rarity, and the first one if that names a command or a topic.
    """
    required = _terms(words[0]).keys() if words[0] in COMMANDS or words[0] in all_topics() else set[str]()
    documents = load_documents()
    rarity = {
        term: math.log(1 + len(documents) / (1 + sum(term in document.text for document in documents)))
        for term in _terms(" ".join(words))
    }
    scores: dict[Result, float] = {}
    for document in documents:
        found = {term: weight for term, weight in rarity.items() if term in document.text}
        if found and required <= found.keys() and 2 * sum(found.values()) >= sum(rarity.values()):
            score = sum(weight * _relevance(term, document) for term, weight in found.items())
            scores[document.result] = document.weight * score * len(found) / len(rarity)
    return sorted(scores, key=lambda result: -scores[result])[:RESULTS_MAX]


def _relevance(term: str, document: Document) -> float:
    """Return BM25's term frequency, which saturates and is lower in a long text, plus a bonus for a short title."""
    count, length = document.text[term], document.text.total() / _TYPICAL_WORD_COUNT
    return count / (count + 0.3 + 0.9 * length) + (term in document.title) / (0.3 + 0.1 * len(document.title))


@cache
def load_documents() -> list[Document]:
    """Return one document for each command, and one for each section without its subsections."""
    return list(_documents())


def _documents() -> Iterator[Document]:
    for topic in all_topics().values():
        for index, section in enumerate(topic.sections()):
            text = section.introduction()
            if helps := _COMMAND_HELP.findall(text):
                notes = text.rpartition("```")[2] if len(helps) == 1 else ""
                yield from (_command(name, f"{help_text} {notes}") for name, help_text in helps)
            else:
                own = Result(f"{topic.name} {anchor(section.heading)}", "")
                result = own if index else Result(topic.name, section.heading)
                yield _document(result, _PART_WEIGHTS[topic.part], section.heading, f"{topic.name} {text}")


def _command(name: str, text: str) -> Document:
    if name not in COMMANDS:
        summary = re.split(r"(?<=[^.]\.) ", " ".join(text.split()), maxsplit=1)[0]
        return _document(Result(name, summary), _SUBCOMMAND_WEIGHT, f"{name} {summary}", text)
    summary, aliases = COMMANDS[name].help, (alias for alias, meaning in ALIASES.items() if meaning == (name,))
    return _document(Result(name, summary), 1.0, " ".join([name, summary, *aliases]), text)


def _document(result: Result, weight: float, title: str, text: str) -> Document:
    return Document(result, weight, _terms(title), _terms(f"{title} {_NOT_TEXT.sub('', text)}"))


def _terms(text: str) -> Counter[str]:
    return Counter(filter(None, map(_term, _WORD.findall(text.lower()))))


@cache
def _term(word: str) -> str:
    """Return the stem that the forms and synonyms of `word` share, or an empty string for a stop word."""
    stem = "" if _STOP_WORDS.fullmatch(word) else _SUFFIX.sub("", word)
    return next((_SUFFIX.sub("", ours) for other, ours in _SYNONYMS.items() if _SUFFIX.sub("", other) == stem), stem)

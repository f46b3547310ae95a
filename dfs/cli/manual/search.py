"""The full-text search of `dfs help WORDS`: ranks the commands and the sections of all pages with BM25."""

import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence, Set
from functools import cache
from typing import Final, NamedTuple

from dfs.cli.manual.topics import PAGE_KEY, TASK_PARTS, all_keywords, all_topics, anchor
from dfs.cli.registry import ALIASES, COMMANDS

RESULTS_MAX: Final = 8
# Task sections rank first, because they have the steps.
_PART_WEIGHTS: Final = {**dict.fromkeys(TASK_PARTS, 1.0), "Getting started": 0.8, "Reference": 0.7, "Internals": 0.3}
_COMMAND_WEIGHT: Final = 0.95
_SUBCOMMAND_WEIGHT: Final = 0.75
_TYPICAL_WORD_COUNT: Final = 150
_COUNT_PRIOR: Final = 5  # keeps an everyday word that the manual happens to use once from dominating a query

_WORD: Final = re.compile(r"[a-z0-9]+(?:[._][a-z0-9]+)*")
_SUFFIX: Final = re.compile(r"(?<=\w{3})(?:ie[sd]|(?:ion|ing|e)s?|ed|(?<![su])s|y)$")
_DOUBLED: Final = re.compile(r"([bgmnpt])\1$")  # as in "stopped"
_NEGATION: Final = re.compile(r"\b(?:\w+n['’]t|(?:ca|do|does|is|wo)nt|cannot|unable)\b")
_NOT_TEXT: Final = re.compile(r"\]\([^)]*\)|\b[a-zA-Z]\b")  # the target of a link, or a letter such as that of -x
# The command reference has the help of every command, so the search does not have to import the commands.
_COMMAND_HELP: Final = re.compile(r"^Usage: dfs ([\w -]+?) \[.*?\n\n(.*?)^See also:", re.MULTILINE | re.DOTALL)
_STOP_WORDS: Final = re.compile(
    r"a|about|am|an|and|any|are|as|at|be|been|but|by|can|could|dfs|did|do|does|for|from|get|gets|got|had|has|have|how|i|"
    r"if|in|into|is|it|its|just|m|me|much|my|need|of|on|or|our|please|possible|s|say|says|see|should|so|that|the|their|"
    r"them|there|this|to|too|very|want|was|way|we|were|what|when|where|which|why|will|with|would|you|your"
)
# Words that users type, and the word that the manual uses.
_SYNONYMS: Final = {
    "accidentally": "accident",
    "automatically": "automatic",
    "box": "machine",
    "computer": "machine",
    "dir": "directory",
    "drive": "disk",
    "duplicate": "copy",
    "erase": "delete",
    "folder": "directory",
    "host": "machine",
    "hung": "hang",
    "k8s": "kubernetes",
    "mac": "macos",
    "make": "create",
    "max": "limit",
    "maximum": "limit",
    "node": "server",
    "password": "key",
    "rebalance": "balance",
    "remove": "delete",
    "room": "space",
    "ssl": "tls",
    "synchronize": "sync",
    "update": "upgrade",
}


class Result(NamedTuple):
    """A command or a section. `dfs help` shows it when it is given `arguments`."""

    arguments: str
    summary: str


class Document(NamedTuple):
    """The terms of a command or a section. `phrases` are its title and keywords, which `text` includes too."""

    result: Result
    weight: float
    phrases: list[frozenset[str]]
    text: Counter[str]


def search(words: Sequence[str]) -> list[Result]:
    """Return the best matches first. Words that the manual does not contain are ignored.

    If such words are all that follows the name of a command or a topic, the result is empty. They are more likely a
    mistyped subcommand or section than a question.
    """
    documents, words = load_documents(), " ".join(words).split()
    counts = {term: sum(term in it.text for it in documents) for term in _terms(" ".join(words))}
    rarity = {term: math.log(1 + len(documents) / (count + _COUNT_PRIOR)) for term, count in counts.items() if count}
    names = {document.result.arguments for document in documents}
    name_length = max((length for length in range(len(words)) if " ".join(words[:length]) in names), default=0)
    if (rest := _terms(" ".join(words[name_length:]))) and not rest.keys() & rarity.keys():
        return []
    scores = {document.result: score for document in documents if (score := _score(document, rarity))}
    return sorted(scores, key=lambda result: -scores[result])[:RESULTS_MAX]


def _score(document: Document, rarity: dict[str, float]) -> float:
    """Add up the relevance of the query's terms, and prefer a document that has most of them."""
    found = {term: weight for term, weight in rarity.items() if term in document.text}
    if not found:
        return 0
    score = sum(weight * _relevance(term, document, rarity.keys()) for term, weight in found.items())
    return document.weight * score * math.sqrt(sum(found.values()) / sum(rarity.values()))


def _relevance(term: str, document: Document, query: Set[str]) -> float:
    """Return BM25's term frequency, which saturates and is lower in a long text, plus a bonus for a title or keyword.

    The bonus grows with the share of that title or phrase that the query has.
    """
    count, length = document.text[term], document.text.total() / _TYPICAL_WORD_COUNT
    shares = [len(phrase & query) / len(phrase) for phrase in document.phrases if term in phrase]
    return count / (count + 0.3 + 0.9 * length) + (0.25 + 1.25 * max(shares) ** 2 if shares else 0)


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
                key = anchor(section.heading) if index else PAGE_KEY
                result = Result(f"{topic.name} {key}", "") if index else Result(topic.name, section.heading)
                keywords = [topic.name.rpartition("/")[2], *all_keywords().get((topic.name, key), ())]
                yield _document(result, _PART_WEIGHTS[topic.part], [section.heading, *keywords], text)


def _command(name: str, text: str) -> Document:
    keywords = [name, *all_keywords().get(("commands", name), ())]
    if name not in COMMANDS:
        summary = re.split(r"(?<=[^.]\.) ", " ".join(text.split()), maxsplit=1)[0]
        return _document(Result(name, summary), _SUBCOMMAND_WEIGHT, [summary, *keywords], text)
    keywords += [alias for alias, meaning in ALIASES.items() if meaning == (name,)]
    return _document(Result(name, COMMANDS[name].help), _COMMAND_WEIGHT, [COMMANDS[name].help, *keywords], text)


def _document(result: Result, weight: float, phrases: Sequence[str], text: str) -> Document:
    terms = _terms(" ".join([*phrases, _NOT_TEXT.sub("", text)]))
    return Document(result, weight, [frozenset(_terms(it)) for it in phrases], terms)


def _terms(text: str) -> Counter[str]:
    return Counter(filter(None, map(_term, _WORD.findall(_NEGATION.sub("not", text.lower())))))


@cache
def _term(word: str) -> str:
    """Return the stem that the forms and synonyms of `word` share, or an empty string for a stop word."""
    stem = "" if _STOP_WORDS.fullmatch(word) else _stem(word)
    return _SYNONYM_STEMS.get(stem, stem)


def _stem(word: str) -> str:
    return _DOUBLED.sub(r"\1", _SUFFIX.sub("", word))


_SYNONYM_STEMS: Final = {_stem(other): _stem(ours) for other, ours in _SYNONYMS.items()}

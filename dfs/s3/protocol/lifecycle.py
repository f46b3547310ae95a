"""Lifecycle rules: their XML form, and the time at which they expire an object.

Rules delete data, so the parser refuses every element that it does not know: an ignored filter would select more
objects. Rules are stored as XML and read by the same parser, so a gateway also refuses those of a later release.

Unlike in S3, an expiration with `Date` acts as one day from then on, so a past date spares an object that was just
written, and `AbortIncompleteMultipartUpload` counts from the last part. `x-amz-expiration` does not show the delay that
renaming a directory above the object causes.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, time
from functools import lru_cache
from typing import Final
from xml.etree.ElementTree import Element, SubElement

from dfs import paths
from dfs.client.object_metadata.stored_tags import OBJECT_TAGS_MAX, Tags, tags_of
from dfs.net.parts import FileStatus, Kind
from dfs.rules.upload_names import UPLOADS
from dfs.s3.protocol.documents import element, escaped, malformed, parse_document
from dfs.s3.protocol.errors import S3Error, not_implemented
from dfs.s3.protocol.request import parse_number
from dfs.s3.protocol.tags import checked_tags

ROOT: Final = "LifecycleConfiguration"
DAY_MS: Final = 24 * 3600 * 1000
LIFECYCLE_SIZE_MAX: Final = 512 * 1024  # bytes of a document
RULES_MAX: Final = 1000
ID_LENGTH_MAX: Final = 255
PARSED_MAX: Final = 256  # configurations that a process keeps in parsed form

_CONDITIONS: Final = ("Prefix", "Tag", "ObjectSizeGreaterThan", "ObjectSizeLessThan")
_ACTIONS: Final = ("Expiration", "AbortIncompleteMultipartUpload", "NoncurrentVersionExpiration")
_CHILDREN: Final[Mapping[str, tuple[str, ...]]] = {  # all other elements contain only text
    ROOT: ("Rule",),
    "Rule": ("ID", "Status", "Prefix", "Filter", *_ACTIONS),
    "Filter": (*_CONDITIONS, "And"),
    "And": _CONDITIONS,
    "Tag": ("Key", "Value"),
    "Expiration": ("Days", "Date", "ExpiredObjectDeleteMarker"),
    "AbortIncompleteMultipartUpload": ("DaysAfterInitiation",),
    "NoncurrentVersionExpiration": ("NoncurrentDays", "NewerNoncurrentVersions"),
}
_REPEATABLE: Final = (f"{ROOT}/Rule", "And/Tag")
_MISSING_FEATURES: Final = (  # of S3, and of MinIO
    *("Transition", "NoncurrentVersionTransition"),
    *("DelMarkerExpiration", "ExpiredObjectAllVersions", "AllVersionsExpiration"),
)
_DATE: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}(T.*)?")


@dataclass(frozen=True, slots=True)
class Rule:
    """An enabled rule. A number of days is 0 if it does not expire objects, uploads or old versions, respectively."""

    id: str
    prefix: str = ""
    tags: Tags = ()
    size_above: int = -1
    size_below: int | None = None
    days: int = 0  # 1 for a rule with a date, so that it spares new objects
    date_ms: int = 0
    upload_days: int = 0
    noncurrent_days: int = 0
    noncurrent_count: int = 0  # the newest old versions of each key that stay, whatever their age
    expires_markers: bool = False  # the delete markers that hide nothing

    @property
    def has_size_filter(self) -> bool:
        return self.size_above >= 0 or self.size_below is not None

    def selects(self, key: str, status: FileStatus) -> bool:
        size = status.size if status.kind is Kind.FILE else 0
        return (
            key.startswith(self.prefix)
            and self.size_above < size
            and (self.size_below is None or size < self.size_below)
            and (not self.tags or set(self.tags).issubset(tags_of(status)))
        )


def due_ms(status: FileStatus, days: int, day_ms: int = DAY_MS) -> int:
    """Return the first midnight, in UTC, at which an entry has been unchanged for more than `days` days.

    The mtime alone would not do: `rsync -a`, a rename and a restore all bring an old mtime, but a new ctime.
    """
    return midnight_after(max(status.mtime_ms, status.ctime_us // 1000), days, day_ms)


def midnight_after(time_ms: int, days: int, day_ms: int) -> int:
    return (time_ms // day_ms + days + 1) * day_ms


def expiry_of(rules: Iterable[Rule], key: str, status: FileStatus, day_ms: int = DAY_MS) -> tuple[int, Rule] | None:
    """Return the time at which an object expires and the rule that expires it, or None if no rule does."""
    selecting = (rule for rule in rules if rule.days and rule.selects(key, status))
    times = ((max(rule.date_ms, due_ms(status, rule.days, day_ms)), rule) for rule in selecting)
    return min(times, key=lambda found: found[0], default=None)


def normalized(content: bytes) -> bytes:
    """Validate the configuration in a request, and return the form to store, in which every rule has an ID."""
    configuration = _parse(content)
    taken = {rule.findtext("ID") for rule in configuration}
    free_ids = (name for number in range(1, 2 * RULES_MAX) if (name := f"rule-{number}") not in taken)
    for rule in configuration:
        _rule(rule)
        if not rule.findtext("ID"):
            found = rule.find("ID")
            (SubElement(rule, "ID") if found is None else found).text = next(free_ids)
    if len({rule.findtext("ID") for rule in configuration}) < len(configuration):
        raise S3Error("InvalidArgument", "The IDs of the rules must be unique.")
    return _markup(configuration).encode()


def rule_elements(stored: bytes) -> str:
    return stored.decode().removeprefix(f"<{ROOT}>").removesuffix(f"</{ROOT}>")


def without_rule(stored: bytes, rule_id: str) -> bytes | None:
    """Return stored rules without one of them, or None if no other is left."""
    rules = [_markup(rule) for rule in _parse(stored) if rule.findtext("ID") != rule_id]
    return element(ROOT, rules).encode() if rules else None


@lru_cache(maxsize=PARSED_MAX)
def enabled_rules(stored: bytes) -> tuple[Rule, ...]:
    return tuple(_rule(rule) for rule in _parse(stored) if _text(rule, "Status") == "Enabled")


def _parse(content: bytes) -> Element:
    configuration = parse_document(content, ROOT)
    _check_structure(configuration)
    if not 1 <= len(configuration) <= RULES_MAX:
        raise malformed(f"it must have 1 to {RULES_MAX} rules")
    return configuration


def _check_structure(parent: Element) -> None:
    if parent.tag in _CHILDREN and any(text and text.strip() for text in (parent.text, *(it.tail for it in parent))):
        raise malformed(f"{parent.tag} must not contain text")
    seen = set()
    for child in parent:
        if child.tag in _MISSING_FEATURES:
            raise not_implemented(f"the lifecycle action {child.tag}")
        if child.tag not in _CHILDREN.get(parent.tag, ()):
            raise malformed(f"{parent.tag} must not contain {child.tag[:40]}")
        if child.tag in seen and f"{parent.tag}/{child.tag}" not in _REPEATABLE:
            raise malformed(f"{parent.tag} contains {child.tag} twice")
        seen.add(child.tag)
        _check_structure(child)


def _markup(node: Element) -> str:
    return element(node.tag, map(_markup, node) if node.tag in _CHILDREN else escaped(node.text or ""))


def _rule(source: Element) -> Rule:
    """Convert a Rule element. An object must meet all of its conditions, wherever in the rule they are."""
    if _text(source, "Status") not in ("Enabled", "Disabled"):
        raise malformed("the Status of a rule must be Enabled or Disabled")
    if len(rule_id := source.findtext("ID", "")) > ID_LENGTH_MAX:
        raise S3Error("InvalidArgument", f"The ID of a rule must not exceed {ID_LENGTH_MAX} characters.")
    actions = [child for child in source if child.tag in _ACTIONS]
    if not actions or not all(len(action) for action in actions):
        raise malformed("a rule must have an action, and an action must not be empty")
    days, date = _days(source, "Expiration/Days"), _text(source, "Expiration/Date")
    if days and date is not None:
        raise malformed("an Expiration must not have both Days and Date")
    pairs = ((tag.findtext("Key", ""), tag.findtext("Value", "")) for tag in source.iter("Tag"))
    rule = Rule(
        rule_id,
        _prefix(source),
        checked_tags(pairs, OBJECT_TAGS_MAX),
        max(_sizes(source, "ObjectSizeGreaterThan"), default=-1),
        min(_sizes(source, "ObjectSizeLessThan"), default=None),
        days if date is None else 1,
        0 if date is None else _date_ms(date),
        _days(source, "AbortIncompleteMultipartUpload/DaysAfterInitiation"),
        *_actions_on_versions(source),
    )
    if rule.size_below is not None and rule.size_below <= rule.size_above:
        raise S3Error("InvalidArgument", "ObjectSizeLessThan must be greater than ObjectSizeGreaterThan.")
    if rule.upload_days and (rule.tags or rule.has_size_filter):
        raise S3Error("InvalidRequest", "AbortIncompleteMultipartUpload can be filtered only by a prefix.")
    return rule


def _actions_on_versions(source: Element) -> tuple[int, int, bool]:
    """Return the last three fields of a `Rule`.

    S3 refuses absent or zero NoncurrentDays, but stored rules can have them. With a count they mean one day, and
    without one nothing expires.
    """
    days, count = (
        parse_number(source.findtext(f"NoncurrentVersionExpiration/{name}", "0").strip(), name)
        for name in _CHILDREN["NoncurrentVersionExpiration"]
    )
    if (markers := _text(source, "Expiration/ExpiredObjectDeleteMarker")) not in (None, "true", "false"):
        raise malformed("ExpiredObjectDeleteMarker must be true or false")
    return days or min(count, 1), count, markers == "true"


def _text(source: Element, path: str) -> str | None:
    text = source.findtext(path)
    return text and text.strip()


def _prefix(source: Element) -> str:
    prefixes = [found.text or "" for found in source.iter("Prefix")]
    prefix = max(prefixes, key=len, default="")
    if not all(map(prefix.startswith, prefixes)):
        raise S3Error("InvalidArgument", "The prefixes of a rule contradict each other.")
    if not {"", ".", "..", UPLOADS, paths.SNAPSHOTS}.isdisjoint(prefix.split("/")[:-1]):
        raise S3Error(
            "InvalidArgument",
            f"No object can expire under the prefix {prefix[:100]!r}: it begins with a slash, or has a part between "
            f"slashes that is empty, '.', '..', {UPLOADS!r} or {paths.SNAPSHOTS!r}.",
        )
    return prefix


def _sizes(source: Element, name: str) -> list[int]:
    return [parse_number((found.text or "").strip(), name) for found in source.iter(name)]


def _days(source: Element, path: str) -> int:
    """Return a number of days, or 0 if the element is absent."""
    if (text := _text(source, path)) is None:
        return 0
    if not (days := parse_number(text, path)):
        raise S3Error("InvalidArgument", f"{path} must be at least 1.")
    return days


def _date_ms(text: str) -> int:
    try:
        date = datetime.fromisoformat(text)
    except ValueError:
        date = None
    if date is None or not _DATE.fullmatch(text) or date.utcoffset() or date.time() != time.min:
        raise S3Error("InvalidArgument", "Date must be midnight in UTC, such as 2030-01-31T00:00:00Z.")
    return int(date.replace(tzinfo=UTC).timestamp()) * 1000

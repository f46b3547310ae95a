"""CORS rules: the document that defines them, and the response headers that they yield for a request.

The first rule that matches a request applies, as in S3. The rules only tell a browser what a page may read and send;
they grant no access.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Final
from xml.etree.ElementTree import Element

from dfs.client.object_metadata import digests
from dfs.errors import InvalidArgument
from dfs.s3.protocol import checksums
from dfs.s3.protocol.documents import element, fields, malformed, parse_document
from dfs.s3.protocol.errors import S3Error

ROOT: Final = "CORSConfiguration"
CONFIGURATION_SIZE_MAX: Final = 64 * 1024  # bytes of the document, as in S3
RULES_MAX: Final = 100
ID_LENGTH_MAX: Final = 255
EXPOSED_SIZE_MAX: Final = 2048  # bytes of a rule's ExposeHeader names; proxies limit the headers of a response
REQUESTED_HEADERS_MAX: Final = 100  # in a preflight; each is compared with every AllowedHeader
METHODS: Final = ("GET", "HEAD", "PUT", "POST", "DELETE")
DEFAULT_MAX_AGE_S: Final = 600
DEFAULT_EXPOSED: Final = (  # a browser ignores the `*` if the request has cookies, so the usual names are listed too
    *("ETag", "Location", "Date", "Accept-Ranges", "Content-Range", "Content-Disposition", "Content-Encoding"),
    *("x-amz-request-id", *(checksums.HEADER + name for name in digests.ALGORITHMS), "*"),
)
_ELEMENTS: Final = ("ID", "AllowedOrigin", "AllowedMethod", "AllowedHeader", "ExposeHeader", "MaxAgeSeconds")
_HEADER_NAME: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
_VISIBLE: Final = re.compile(r"[!-~]+")
_SECONDS: Final = re.compile(r"[0-9]{1,10}")
_ORIGIN: Final = re.compile(r"\*|[a-z][a-z0-9+.-]*://([a-z0-9_.*-]+|\[[0-9a-f:.]+\])(:([0-9]{1,5}|\*))?")
_DEFAULT_PORT: Final = re.compile(r"http://.*:80|https://.*:443")


@dataclass(frozen=True, slots=True)
class Rule:
    """Each of `origins` and `headers` is a pattern with at most one `*`."""

    origins: tuple[str, ...]
    methods: tuple[str, ...]
    headers: tuple[str, ...] = ()
    exposed: tuple[str, ...] = ()
    max_age_s: int | None = None
    id: str | None = None

    def allows(self, origin: str, method: str, headers: Iterable[str]) -> bool:
        return (
            method in self.methods
            and _matches(self.origins, origin)
            and all(_matches(self.headers, name) for name in headers)
        )

    def response_headers(self, origin: str) -> dict[str, str]:
        """As in S3, a rule for every origin does not allow requests with cookies."""
        headers = {"Access-Control-Allow-Origin": "*", "Access-Control-Allow-Methods": ", ".join(self.methods)}
        if "*" not in self.origins:
            headers |= {"Access-Control-Allow-Origin": origin, "Access-Control-Allow-Credentials": "true"}
        if self.exposed:
            headers["Access-Control-Expose-Headers"] = ", ".join(self.exposed)
        if self.max_age_s is not None:
            headers["Access-Control-Max-Age"] = str(self.max_age_s)
        return headers


def _matches(patterns: Iterable[str], text: str) -> bool:
    text = text.lower()
    for pattern in patterns:
        prefix, star, suffix = pattern.lower().partition("*")
        if (text.startswith(prefix) and text[len(prefix) :].endswith(suffix)) if star else text == prefix:
            return True
    return False


# --- requests -------------------------------------------------------------------------------------------


def response_headers(rules: Sequence[Rule], method: str, headers: Mapping[str, str]) -> dict[str, str]:
    """Return the CORS headers of the response to a request other than a preflight; none if no rule matches."""
    return _first_match(rules, headers.get("origin", ""), headers.get("access-control-request-method", method), ())


def preflight_headers(rules: Sequence[Rule], headers: Mapping[str, str]) -> dict[str, str]:
    """Return the headers that allow the request that a preflight announces; raise `S3Error`."""
    origin, method = headers.get("origin"), headers.get("access-control-request-method")
    if not (origin and method):
        raise S3Error("BadRequest", "An OPTIONS request needs the headers Origin and Access-Control-Request-Method.")
    names = headers.get("access-control-request-headers", "").lower().replace(",", " ").split()
    if len(names) > REQUESTED_HEADERS_MAX or not all(map(_HEADER_NAME.fullmatch, names)):
        raise S3Error("BadRequest", f"Access-Control-Request-Headers must be up to {REQUESTED_HEADERS_MAX} names.")
    if not rules:
        raise S3Error(
            "AccessForbidden", "The bucket has no CORS rules. Set them with PutBucketCors, or use `dfs s3 --cors`."
        )
    allowed = _first_match(rules, origin, method, names)
    if not allowed:
        wanted = f"{method[:20]!r} from the origin {origin[:200]!r}" + (" with these headers" if names else "")
        raise S3Error("AccessForbidden", f"No CORS rule allows {wanted}.")
    return allowed | ({"Access-Control-Allow-Headers": ", ".join(names)} if names else {})


def _first_match(rules: Sequence[Rule], origin: str, method: str, headers: Sequence[str]) -> dict[str, str]:
    if _VISIBLE.fullmatch(origin):  # it is repeated in a header
        for rule in rules:
            if rule.allows(origin, method, headers):
                return rule.response_headers(origin)
    return {}


# --- the gateway's default ------------------------------------------------------------------------------


def parse_origins(text: str) -> tuple[str, ...]:
    """Parse the comma-separated value of `--cors`. Raise `InvalidArgument` for an origin that no browser would send."""
    origins = tuple(origin.strip().lower().removesuffix("/") for origin in text.split(","))
    for origin in origins:
        if not _ORIGIN.fullmatch(origin) or origin.count("*") > 1:
            raise InvalidArgument(
                f"{origin!r} is not an origin; use * or SCHEME://HOST[:PORT] in ASCII, without a path and with at most "
                "one *, such as https://app.example.com or https://*.example.com"
            )
    return tuple(origin.rpartition(":")[0] if _DEFAULT_PORT.fullmatch(origin) else origin for origin in origins)


@cache
def default_rules(origins: tuple[str, ...]) -> tuple[Rule, ...]:
    """Return the rules that allow every request from these origins."""
    return (Rule(origins, METHODS, ("*",), DEFAULT_EXPOSED, DEFAULT_MAX_AGE_S),) if origins else ()


# --- the document ---------------------------------------------------------------------------------------


def parse_rules(content: bytes) -> tuple[Rule, ...]:
    """Parse a CORSConfiguration; raise `S3Error`."""
    children = list(parse_document(content, ROOT))
    if not 1 <= len(children) <= RULES_MAX or any(child.tag != "CORSRule" for child in children):
        raise malformed(f"it must consist of 1 to {RULES_MAX} CORSRule elements")
    return tuple(map(_parse_rule, children))


def _parse_rule(rule: Element) -> Rule:
    if unknown := [child.tag for child in rule if child.tag not in _ELEMENTS or len(child)]:
        raise malformed(f"a CORSRule has the unknown or nested element {unknown[0][:40]!r}")
    ids, origins, methods, headers, exposed, ages = (
        tuple((child.text or "").strip() for child in rule.findall(name)) for name in _ELEMENTS
    )
    if not (origins and methods):
        raise malformed("a CORSRule needs an AllowedOrigin and an AllowedMethod")
    if len(ids) > 1 or any(len(text) > ID_LENGTH_MAX for text in ids):
        raise malformed(f"a CORSRule can have one ID of up to {ID_LENGTH_MAX} characters")
    if len(ages) > 1 or not all(map(_SECONDS.fullmatch, ages)):
        raise malformed("a CORSRule can have one MaxAgeSeconds, which is a non-negative integer")
    if unknown := [method for method in methods if method not in METHODS]:
        raise S3Error("InvalidRequest", f"AllowedMethod must be one of {', '.join(METHODS)}, got {unknown[0][:40]!r}.")
    _check_patterns("AllowedOrigin", origins, _VISIBLE)
    _check_patterns("AllowedHeader", headers, _HEADER_NAME)
    _check_patterns("ExposeHeader", exposed, _HEADER_NAME)
    if len(", ".join(exposed)) > EXPOSED_SIZE_MAX:
        raise S3Error("InvalidRequest", f"The ExposeHeader names of a rule must not exceed {EXPOSED_SIZE_MAX} bytes.")
    max_age_s = int(ages[0]) if ages else None
    return Rule(origins, tuple(dict.fromkeys(methods)), headers, exposed, max_age_s, ids[0] if ids else None)


def _check_patterns(name: str, patterns: Iterable[str], form: re.Pattern[str]) -> None:
    for pattern in patterns:
        if not form.fullmatch(pattern) or pattern.count("*") > 1:
            raise S3Error(
                "InvalidRequest", f"{name} must be one name in ASCII with at most one *, got {pattern[:200]!r}."
            )


def rule_element(rule: Rule) -> str:
    lists = {
        "AllowedOrigin": rule.origins,
        "AllowedMethod": rule.methods,
        "AllowedHeader": rule.headers,
        "ExposeHeader": rule.exposed,
    }
    repeated = [fields(**{name: value}) for name, values in lists.items() for value in values]
    return element("CORSRule", [fields(ID=rule.id), *repeated, fields(MaxAgeSeconds=rule.max_age_s)])

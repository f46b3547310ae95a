"""Fuzz targets for what browsers send to the S3 gateway: CORS requests and POST forms. Bad input raises `S3Error`."""

import base64
from contextlib import suppress

from dfs.client.object_metadata.record import is_valid_header
from dfs.http.messages import Request
from dfs.s3.protocol import cors
from dfs.s3.protocol.documents import element
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.form import FIELDS_MAX, FIELDS_SIZE_MAX, Form, read_form
from dfs.s3.protocol.post_object import form_request
from dfs.s3.protocol.post_policy import CONDITIONS_MAX, parse_post_policy
from dfs.s3.protocol.request import parse_request
from dfs.s3.protocol.signature import parse_form_signature
from tests.support.frontends.forms import CONTENT_TYPE, END, encoded_policy, form_body, in_pieces, part
from tests.support.fuzz.file_targets import Target

_RULE = cors.Rule(("https://*.example.com", "*"), ("GET", "PUT"), ("x-amz-*",), ("ETag",), 600, "id")
_FIELDS = {
    "key": "a/${filename}",
    "acl": "private",
    "success_action_redirect": "https://example.com/done?a=b#c",
    "tagging": "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>",
    "x-amz-algorithm": "AWS4-HMAC-SHA256",
    "x-amz-credential": "AB/20231114/us-east-1/s3/aws4_request",
    "x-amz-date": "20231114T221320Z",
    "x-amz-signature": "00",
    "policy": "e30=",
}
_CONDITIONS = ({"bucket": "b"}, ["starts-with", "$key", "a/"], ["eq", "$acl", ""], ["content-length-range", 1, 9])
_FILE_START = form_body({}, bytes(FIELDS_SIZE_MAX)).removesuffix(b"\r\n" + END)


def _assert_valid(headers: dict[str, str]) -> None:
    assert all(is_valid_header(name.lower(), value) for name, value in headers.items()), "a header can be injected"


def s3_cors(data: bytes) -> None:
    """Parse a rule set, and apply it to the origin and the header names on the lines before it."""
    origin, names, content = (data + b"\n\n").split(b"\n", 2)
    with suppress(S3Error):
        rules = cors.parse_rules(content)
        assert len(rules) <= cors.RULES_MAX
        assert cors.parse_rules(element(cors.ROOT, map(cors.rule_element, rules)).encode()) == rules
        headers = {"origin": origin.decode("latin-1"), "access-control-request-headers": names.decode("latin-1")}
        _assert_valid(cors.response_headers(rules, "GET", headers))
        _assert_valid(cors.preflight_headers(rules, headers | {"access-control-request-method": "PUT"}))


def _request(pieces) -> Request:
    return Request("POST", "/b", "", {"content-type": CONTENT_TYPE, "host": "h"}, pieces)


def s3_form(data: bytes) -> None:
    """Read a form, and turn it into a put under a policy that allows all of its fields."""
    with suppress(S3Error):
        http = _request(iter([data]))
        form = read_form(http)
        assert len(form.fields) < FIELDS_MAX
        assert sum(map(len, form.fields.values())) <= FIELDS_SIZE_MAX
        with suppress(S3Error):
            assert not parse_form_signature(form.fields).verify("secret"), "a forged signature was accepted"
        policy = encoded_policy(*(["starts-with", f"${name}", ""] for name in ("bucket", *form.fields)))
        put = form_request(parse_request(http), Form(form.fields | {"policy": policy}, form.file), "http", 0)
        assert not {"", ".", ".."} & set(put.key.removesuffix("/").split("/"))
        _assert_valid(put.response({"ETag": '"e"'}).headers)
        assert b"".join(put.body) in data


def s3_form_file(data: bytes) -> None:
    """The rest of a file, after the part that is read with the fields, must not depend on how the network splits it."""

    def content(size: int) -> bytes | None:
        try:
            return b"".join(read_form(_request(iter([_FILE_START, *in_pieces(data, size)]))).file)
        except S3Error:
            return None

    assert content(1) == content(7) == content(len(data) + 1)


def s3_post_policy(data: bytes) -> None:
    with suppress(S3Error):
        policy = parse_post_policy(base64.b64encode(data).decode())
        assert len(policy.conditions) + len(policy.size_ranges) <= CONDITIONS_MAX
        policy.check({"key": "a/b"}, "b", 0)
        assert {"key", "bucket"} <= {condition.name for condition in policy.conditions}
        list(policy.limited([b"12345"]))
        assert all(low <= 5 <= high for low, high in policy.size_ranges)


BROWSER_TARGETS: dict[str, Target] = {
    "s3_cors": Target(
        s3_cors, (b"https://a.example.com\nx-amz-date\n" + element(cors.ROOT, cors.rule_element(_RULE)).encode(),)
    ),
    "s3_form": Target(s3_form, (form_body(_FIELDS, after=part("submit", "Upload")),)),
    "s3_form_file": Target(s3_form_file, (b"a\r\n--b\r\n" + END, b"\r\n" + part("submit", "Upload") + END)),
    "s3_post_policy": Target(s3_post_policy, (base64.b64decode(encoded_policy(*_CONDITIONS)),)),
}

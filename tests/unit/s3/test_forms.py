"""POST forms: their body, their policy, and the put that they describe."""

import base64
import itertools
import random
from xml.etree import ElementTree as ET

import pytest

from dfs.http.body import SMALL_BODY_SIZE
from dfs.http.messages import BodyIncomplete, Request
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.form import FIELDS_MAX, FIELDS_SIZE_MAX, read_form
from dfs.s3.protocol.post_object import form_request
from dfs.s3.protocol.post_policy import CONDITIONS_MAX, parse_post_policy
from dfs.s3.protocol.request import parse_request
from dfs.s3.protocol.signature import parse_form_signature
from tests.support.frontends.forms import BOUNDARY, CONTENT_TYPE, END, encoded_policy, form_body, in_pieces, part

NOW_S = 1_700_000_000
ALMOST_BOUNDARIES = f"\r\n--{BOUNDARY[:-1]}\r\n--{BOUNDARY}x\r\n--{BOUNDARY}-x\r\r\n".encode()
CONTENT = random.Random(0).randbytes(FIELDS_SIZE_MAX) + ALMOST_BOUNDARIES
BUCKET, ANY_KEY = {"bucket": "b"}, ["starts-with", "$key", ""]
ETAG = {"ETag": '"e"'}


def request(pieces, content_type=CONTENT_TYPE, **headers):
    return Request("POST", "/b", "", {"content-type": content_type, "host": "s3:9000", **headers}, iter(pieces))


def outcome(call):
    try:
        call()
    except S3Error as error:
        return error.code
    return "ok"


def put_of(fields, filename="a.txt", **headers):
    """Return the put of a form whose policy allows each of its fields."""
    policy = encoded_policy(BUCKET, *(["starts-with", f"${name}", ""] for name in fields))
    http = request([form_body({**fields, "policy": policy}, filename=filename)], **headers)
    return form_request(parse_request(http), read_form(http), "https", NOW_S)


# --- the body -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 7, 4096, 1_000_000])
def test_a_form_does_not_depend_on_how_the_network_splits_it(size):
    body = form_body({"Key": "é", "x-ignore-a": b"\xff"}, CONTENT, after=part("submit", "Upload") + part("key", "late"))
    form = read_form(request(in_pieces(body, size)))
    assert (b"".join(form.file), form.fields) == (CONTENT, {"key": "é"})


def test_a_form_can_be_read_again_after_its_request_has_waited():
    http = request(in_pieces(form_body({"key": "k"}, CONTENT * 3), 1000))
    forms = [read_form(http) for _ in range(3)]
    assert (forms[-1].fields, b"".join(forms[-1].file)) == ({"key": "k"}, CONTENT * 3)


@pytest.mark.parametrize("start", [b"", part("key", "")[:-2], part("file", "")[:-2]])
def test_only_what_the_server_has_prefetched_is_read_before_authentication(start):
    pieces = in_pieces(start + b"x" * 1_000_000, 1024)
    result = outcome(lambda: read_form(request(pieces)))
    assert len(start) + 1_000_000 - sum(map(len, pieces)) <= SMALL_BODY_SIZE
    assert result == ("ok" if b'"file"' in start else "MaxPostPreDataLengthExceededError")


def test_a_file_is_passed_on_while_it_arrives():
    form = read_form(request(itertools.chain([part("file", "")[:-2]], itertools.repeat(bytes(4096)))))
    assert max(map(len, itertools.islice(form.file, 1000))) <= FIELDS_SIZE_MAX


@pytest.mark.parametrize("content", [b"small", CONTENT])
def test_a_file_does_not_end_before_the_closing_boundary(content):
    body = form_body({"key": "k"}, content, after=part("submit", "Upload"))
    for missing in range(3, 200):
        pieces = [body[:-missing]]
        assert outcome(lambda pieces=pieces: list(read_form(request(pieces)).file)) == "MalformedPOSTRequest"


def test_a_file_does_not_end_before_the_request_body():
    def pieces():
        yield form_body({}, CONTENT)
        raise BodyIncomplete

    form = read_form(request(pieces()))
    with pytest.raises(BodyIncomplete):
        list(form.file)


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (b"", "MalformedPOSTRequest"),
        (b"--other\r\n", "MalformedPOSTRequest"),
        (form_body({}).replace(b"\r\n", b"\n"), "MalformedPOSTRequest"),
        (form_body({}).replace(b' name="file";', b""), "MalformedPOSTRequest"),
        (
            form_body({}).replace(b"Content-Type: text/html", b"Content-Transfer-Encoding: base64"),
            "MalformedPOSTRequest",
        ),
        (form_body(dict.fromkeys(range(FIELDS_MAX), "")), "MalformedPOSTRequest"),
        (part("key", "k") + END, "IncorrectNumberOfFilesInPostRequest"),
        (form_body({}, CONTENT, after=part("file", "second")), "IncorrectNumberOfFilesInPostRequest"),
        (form_body({"key": "a", "KEY": "b"}), "InvalidArgument"),
        (form_body({"key": "é".encode("latin-1")}), "InvalidArgument"),
        (form_body({"key": "${filename}" * 100}, filename="f" * 1000), "MaxPostPreDataLengthExceededError"),
        (form_body({}, after=part("late", CONTENT)), "MaxPostPreDataLengthExceededError"),
        (form_body({}) + CONTENT, "MaxPostPreDataLengthExceededError"),
    ],
    ids=itertools.count(),
)
def test_an_invalid_body_is_refused(body, code):
    assert outcome(lambda: list(read_form(request(in_pieces(body, 1000))).file)) == code


@pytest.mark.parametrize(
    ("content_type", "reason"),
    [
        ("application/x-www-form-urlencoded", "enctype"),
        ("multipart/form-data", "no boundary"),
        ("multipart/form-data; boundary=" + "b" * 1000, "Boundary length"),
    ],
    ids=["encoding", "no boundary", "long boundary"],
)
def test_a_wrong_content_type_is_named(content_type, reason):
    with pytest.raises(S3Error, match=reason):
        read_form(request([form_body({})], content_type))


# --- the signature and the policy -----------------------------------------------------------------------

VERSION_2 = {"policy": "p", "awsaccesskeyid": "id", "signature": "s"}
VERSION_4 = {
    "policy": "p",
    "x-amz-algorithm": "AWS4-HMAC-SHA256",
    "x-amz-signature": "s",
    "x-amz-credential": "id/20300101/eu/s3/aws4_request",
    "x-amz-date": "20300101T000000Z",
}


@pytest.mark.parametrize("fields", [VERSION_2, VERSION_4])
def test_a_signature_needs_all_of_its_fields(fields):
    assert parse_form_signature(fields).key_id == "id"
    for name in fields:
        assert outcome(lambda name=name: parse_form_signature(fields | {name: ""})) == "InvalidArgument"


def test_an_anonymous_form_is_refused():
    assert outcome(lambda: parse_form_signature({"key": "k", "acl": "public-read"})) == "AccessDenied"


@pytest.mark.parametrize(
    ("conditions", "fields", "reason"),
    [
        ([{"KEY": "k"}], {}, ""),
        ([["EQ", "$Key", "k"], {"success_action_status": 201}], {"success_action_status": "201"}, ""),
        ([ANY_KEY, ["starts-with", "$x-amz-meta-a", ""]], {"x-amz-checksum-sha1": "s", "bucket": "b"}, ""),
        ([ANY_KEY, ["starts-with", "$content-type", "image/"]], {"content-type": "image/png, image/gif"}, ""),
        ([ANY_KEY, ["starts-with", "$content-type", "image/"]], {"content-type": "image/png,text/html"}, "failed"),
        ([{"key": "K"}], {}, "failed"),
        ([{"key": ""}], {}, "failed"),
        ([ANY_KEY, ["starts-with", "$key", "a/"]], {}, r'failed: \["starts-with", "\$key", "a/"\]'),
        ([ANY_KEY, {"acl": "private"}], {}, "failed"),
        ([ANY_KEY, {"bucket": "c"}], {}, "failed"),
        ([ANY_KEY], {"bucket": "c"}, "differs"),
        ([], {}, "Extra input fields: key"),
        ([ANY_KEY], {"x-amz-meta-a": "", "acl": "private"}, "Extra input fields: acl, x-amz-meta-a"),
    ],
)
def test_every_condition_must_hold_and_every_field_needs_one(conditions, fields, reason):
    policy, fields = parse_post_policy(encoded_policy(BUCKET, *conditions)), {"key": "k", **VERSION_2, **fields}
    if not reason:
        policy.check(fields, "b", NOW_S)
        return
    with pytest.raises(S3Error, match=f"AccessDenied: .*{reason}"):
        policy.check(fields, "b", NOW_S)


def test_a_policy_must_name_the_bucket():
    with pytest.raises(S3Error, match="Extra input fields: bucket"):
        parse_post_policy(encoded_policy(ANY_KEY)).check({"key": "k"}, "b", NOW_S)


@pytest.mark.parametrize("time", ["2023-11-14T22:13:20Z", "2023-11-14T22:13:20.000Z", "2023-11-14T23:13:20+01:00"])
def test_a_policy_expires(time):
    policy = parse_post_policy(encoded_policy(BUCKET, expiration=time))
    assert [outcome(lambda at=at: policy.check({}, "b", at)) for at in (NOW_S, NOW_S + 1)] == ["ok", "AccessDenied"]


@pytest.mark.parametrize(("size", "code"), [(1, "EntityTooSmall"), (2, "ok"), (4, "ok"), (None, "EntityTooLarge")])
def test_the_size_must_be_in_every_range_and_is_checked_while_the_file_arrives(size, code):
    policy = parse_post_policy(encoded_policy(["content-length-range", "0", 4.0], ["content-length-range", 2, 9]))
    passed = []
    assert outcome(lambda: passed.extend(policy.limited(itertools.islice(itertools.repeat(b"x"), size)))) == code
    assert len(passed) == (size or 4)


def policy_text(conditions):
    return base64.encodebytes(b'{"expiration": "2030-01-01T00:00:00Z", "conditions": [%s]}' % conditions).decode()


def test_a_policy_can_have_line_breaks_and_the_escapes_of_s3():
    assert parse_post_policy(policy_text(rb'{"key": "\$\\$\v"}')).conditions[0].value == "$\\$\v"


@pytest.mark.parametrize(
    "policy",
    [
        *("é", "not base64!", "bnVsbA==", "e30=", policy_text(b"[" * 40_000), policy_text(b'{"a": "b", "a": "c"}')),
        *(
            encoded_policy(expiration=it)
            for it in ("2030-01-01 00:00:00Z", "2030-01-01T00:00:00", "2030-13-01T00:00:00Z")
        ),
        *map(encoded_policy, [{}, [], "key", {"key": None}, ["eq", "$key"], ["eq", "key", "k"], ["in", "$key", "k"]]),
        *(encoded_policy(["content-length-range", *it]) for it in ([0], [-1, 0], [2, 1], [0, 1.5], [0, True])),
        encoded_policy({"content-length-range": ""}),
        encoded_policy(*[ANY_KEY] * (CONDITIONS_MAX + 1)),
    ],
    ids=itertools.count(),
)
def test_a_policy_that_cannot_be_enforced_is_refused(policy):
    assert outcome(lambda: parse_post_policy(policy)) == "InvalidPolicyDocument"


# --- the put and its response ---------------------------------------------------------------------------


@pytest.mark.parametrize("filename", ["é 1.txt", "dir/é 1.txt", "C:\\Users\\é 1.txt", "../é 1.txt"])
def test_the_name_of_the_file_replaces_the_variable_in_every_field(filename):
    put = put_of({"key": "/in/${filename}", "x-amz-meta-name": "${filename}"}, filename)
    assert (put.key, put.headers["x-amz-meta-name"].encode("latin-1").decode()) == ("in/é 1.txt", "é 1.txt")


@pytest.mark.parametrize("key", ["", "in/${filename}", "in/../k", ".snapshot/k", ".s3-uploads/k"])
def test_a_form_needs_a_valid_key(key):
    assert outcome(lambda: put_of({"key": key}, "..")) == "InvalidArgument"


def test_only_fields_become_headers_because_the_policy_does_not_cover_http_headers():
    tags = "<Tagging><TagSet><Tag><Key>a b</Key><Value>é+=</Value></Tag></TagSet></Tagging>"
    put = put_of({"key": "k", "acl": "private", "tagging": tags, "Content-MD5": ""}, **{"x-amz-meta-a": "b"})
    assert put.headers.keys() == {"key", "policy", "x-amz-acl", "x-amz-tagging"}
    assert put.headers["x-amz-tagging"] == "a%20b=%C3%A9%2B%3D"


@pytest.mark.parametrize(("given", "status"), [("200", 200), ("204", 204), ("404", 204), ("", 204)])
def test_the_form_chooses_the_status(given, status):
    response = put_of({"key": "a b", "success_action_status": given}).response(ETAG)
    assert (response.status, response.body) == (status, b"")
    assert response.headers == ETAG | {"Location": "https://s3:9000/b/a%20b"}


def test_the_status_201_has_a_document():
    response = put_of({"key": "<k>", "success_action_status": "201"}).response(ETAG)
    found = {child.tag: child.text for child in ET.fromstring(response.body)}
    assert response.status == 201
    assert found == {"Location": "https://s3:9000/b/%3Ck%3E", "Bucket": "b", "Key": "<k>", **ETAG}


@pytest.mark.parametrize(
    ("url", "status", "location"),
    [
        ("http://app/done", 303, "http://app/done?bucket=b&key=a%26b&etag=%22e%22"),
        ("https://app/é\r\n?a=%20#top", 303, "https://app/%C3%A9%0D%0A?a=%20&bucket=b&key=a%26b&etag=%22e%22#top"),
        *((url, 204, "https://s3:9000/b/a%26b") for url in ("javascript://a", "/done", "http://[")),
    ],
)
def test_a_redirect_names_the_object(url, status, location):
    response = put_of({"key": "a&b", "success_action_redirect": url}).response(ETAG)
    assert (response.status, response.headers["Location"]) == (status, location)

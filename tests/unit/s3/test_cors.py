"""CORS rules, and the headers that the gateway derives from them."""

from contextlib import closing
from unittest import mock

import pytest

from dfs.errors import InvalidArgument
from dfs.http.messages import Request, Response
from dfs.s3.bucket_settings import BucketSettings, Setting
from dfs.s3.context import Settings
from dfs.s3.gateway import Gateway
from dfs.s3.handlers.cors import add_headers
from dfs.s3.protocol import cors
from dfs.s3.protocol.cors import Rule
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.request import parse_request

APP = "https://app.example.com"
ALLOW_ORIGIN = "Access-Control-Allow-Origin"
MINIMAL = "<AllowedOrigin>*</AllowedOrigin><AllowedMethod>GET</AllowedMethod>"
UPLOAD = Rule((APP,), ("PUT", "POST"), ("Content-Type", "x-amz-meta-*"), ("ETag",), 0, "<uploads>")
RULES = (UPLOAD, Rule(("*",), ("GET", "PUT")))


def configuration(*rules):
    return f"<CORSConfiguration>{''.join(f'<CORSRule>{rule}</CORSRule>' for rule in rules)}</CORSConfiguration>"


def preflight(rules, origin, method, names=""):
    headers = {"origin": origin, "access-control-request-method": method, "access-control-request-headers": names}
    try:
        return cors.preflight_headers(rules, headers)
    except S3Error as error:
        return error.status


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_rules_are_read_as_they_were_written(encoding):
    text = f"<CORSConfiguration>{''.join(map(cors.rule_element, RULES))}</CORSConfiguration>"
    assert cors.parse_rules(text.replace("><", ">\r\n  <").encode(encoding)) == RULES


@pytest.mark.parametrize(
    ("rules", "reason"),
    [
        ([], "1 to 100"),
        ([MINIMAL] * (cors.RULES_MAX + 1), "1 to 100"),
        (["<AllowedOrigin>*</AllowedOrigin>"], "needs an AllowedOrigin and an AllowedMethod"),
        (["<AllowedMethod>GET</AllowedMethod>"], "needs an AllowedOrigin and an AllowedMethod"),
        ([MINIMAL + "<AllowedHeaders>*</AllowedHeaders>"], "'AllowedHeaders'"),
        ([MINIMAL + "<AllowedHeader><a/></AllowedHeader>"], "nested"),
        ([MINIMAL + "<AllowedMethod>OPTIONS</AllowedMethod>"], "'OPTIONS'"),
        ([MINIMAL + "<AllowedOrigin>https://*.*.com</AllowedOrigin>"], "at most one"),
        ([MINIMAL + "<AllowedOrigin/>"], "AllowedOrigin must be"),
        ([MINIMAL + "<AllowedHeader>a, b</AllowedHeader>"], "AllowedHeader must be"),
        ([MINIMAL + "<ExposeHeader>a&#13;&#10;Set-Cookie: b</ExposeHeader>"], "ExposeHeader must be"),
        ([MINIMAL + "<ExposeHeader>ETag</ExposeHeader>" * 400], "2048 bytes"),
        ([MINIMAL + "<MaxAgeSeconds>-1</MaxAgeSeconds>"], "MaxAgeSeconds"),
        ([MINIMAL + f"<ID>{'i' * 256}</ID>"], "255 characters"),
    ],
)
def test_an_invalid_document_is_refused_with_its_reason(rules, reason):
    with pytest.raises(S3Error, match=reason) as raised:
        cors.parse_rules(configuration(*rules).encode())
    assert raised.value.status == 400


@pytest.mark.parametrize(
    ("pattern", "origin", "is_allowed"),
    [
        (APP, APP, True),
        (APP.upper(), APP, True),
        (APP, APP + ".example.org", False),
        (APP, APP + ":8443", False),
        ("https://*.example.com", APP, True),
        ("https://*.example.com", "https://example.com", False),
        ("https://*.example.com", "https://app-example.com", False),
        ("https://*.example.com", "http://app.example.com", False),
        ("https://a*a", "https://a", False),
        ("*", "null", True),
        ("*", "", False),
        ("https://*", "https://a\x7f", False),
    ],
)
def test_an_origin_must_match_as_a_whole(pattern, origin, is_allowed):
    assert bool(cors.response_headers([Rule((pattern,), ("GET",))], "GET", {"origin": origin})) == is_allowed


def test_the_first_matching_rule_answers_a_preflight():
    assert preflight(RULES, APP, "PUT", "content-type,X-Amz-Meta-Name") == {
        ALLOW_ORIGIN: APP,
        "Access-Control-Allow-Credentials": "true",
        "Access-Control-Allow-Methods": "PUT, POST",
        "Access-Control-Allow-Headers": "content-type, x-amz-meta-name",
        "Access-Control-Expose-Headers": "ETag",
        "Access-Control-Max-Age": "0",
    }
    assert preflight(RULES, APP, "GET") == {ALLOW_ORIGIN: "*", "Access-Control-Allow-Methods": "GET, PUT"}


@pytest.mark.parametrize(
    ("rules", "origin", "method", "names", "status"),
    [
        ((), APP, "GET", "", 403),
        (RULES, APP, "DELETE", "", 403),
        (RULES, APP, "PUT", "content-type, x-amz-acl", 403),
        (RULES, "https://example.org", "POST", "", 403),
        (RULES, "", "GET", "", 400),
        (RULES, APP, "", "", 400),
        (RULES, APP, "PUT", "x-amz-meta-(", 400),
        (RULES, APP, "PUT", "x-amz-meta-a," * (cors.REQUESTED_HEADERS_MAX + 1), 400),
    ],
)
def test_any_other_preflight_is_refused(rules, origin, method, names, status):
    assert preflight(rules, origin, method, names) == status


def test_the_origins_of_the_option_are_normalized_as_a_browser_sends_them():
    given = "HTTPS://App.example.com:443/, http://localhost:*,http://[::1]:3000,https://*.example.com:80,*"
    assert cors.parse_origins(given) == (
        *(APP, "http://localhost:*", "http://[::1]:3000", "https://*.example.com:80", "*"),
    )


@pytest.mark.parametrize("text", ["", "example.com", f"{APP}/path", f"{APP},", "https://*.*.com", "https://é.example"])
def test_the_option_refuses_an_origin_that_could_never_match(text):
    with pytest.raises(InvalidArgument, match="is not an origin"):
        cors.parse_origins(text)


def headers_added(stored, headers):
    buckets = mock.Mock(BucketSettings)
    buckets.last_known.return_value = {"cors": Setting(b"", 1, stored.encode())} if stored else {}
    request, response = parse_request(Request("PUT", "/b/k", "", headers, iter(()))), Response(204)
    add_headers(request, response, buckets, Settings("/", cors_origins=(APP,)))
    return response.headers


def test_the_default_applies_only_to_a_bucket_without_rules():
    assert "ETag" in headers_added("", {"origin": APP})["Access-Control-Expose-Headers"]
    assert ALLOW_ORIGIN not in headers_added(configuration(MINIMAL), {"origin": APP})
    assert ALLOW_ORIGIN not in headers_added("<FromALaterRelease/>", {"origin": APP})


@pytest.mark.parametrize("headers", [{}, {"origin": APP}, {"origin": "https://example.org"}])
def test_every_response_varies_with_the_origin(headers):
    assert "Origin" in headers_added("", headers)["Vary"].split(", ")


@pytest.mark.parametrize(("status", "allowed"), [(204, "*"), (503, None)])
def test_evicted_rules_are_looked_up_again_unless_the_cluster_may_be_unavailable(status, allowed):
    buckets, known = mock.Mock(BucketSettings), {}
    buckets.last_known.return_value = known
    buckets.cached.side_effect = lambda _: known.update(cors=Setting(b"", 1, configuration(MINIMAL).encode()))
    request, response = parse_request(Request("GET", "/b/k", "", {"origin": APP}, iter(()))), Response(status)
    add_headers(request, response, buckets, Settings("/"))
    assert response.headers.get(ALLOW_ORIGIN) == allowed


def test_a_document_is_parsed_once():
    stored = configuration(MINIMAL + "<ID>parsed once</ID><AllowedMethod>PUT</AllowedMethod>")
    with mock.patch.object(cors, "parse_rules", wraps=cors.parse_rules) as parse:
        assert [headers_added(stored, {"origin": APP})[ALLOW_ORIGIN] for _ in range(3)] == ["*"] * 3
    assert parse.call_count == 1


def test_a_page_can_read_the_response_of_an_overloaded_gateway():
    request = Request("PUT", "/b/k", "", {"origin": APP}, iter(()))
    with (
        mock.patch("dfs.s3.gateway.ForwardingClient"),
        closing(Gateway(mock.Mock(), Settings("/", cors_origins=(APP,)), mock.Mock(), 0)) as gateway,
    ):
        response = gateway.overloaded(request)
    assert (response.status, response.headers[ALLOW_ORIGIN]) == (503, APP)

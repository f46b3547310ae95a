"""The time of a signature, and what version 2 covers."""

import base64
import hmac

import pytest

from dfs.http.messages import Request
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.host_names import HostNames
from dfs.s3.protocol.request import parse_request
from dfs.s3.protocol.signature import parse_signature

NOW_S = 1_700_000_000


def signed_at(date):
    authorization = "AWS4-HMAC-SHA256 Credential=AB/20231114/r/s3/aws4_request, SignedHeaders=date;host, Signature=00"
    headers = {"authorization": authorization, "date": date, "x-amz-content-sha256": "UNSIGNED-PAYLOAD"}
    return parse_signature(parse_request(Request("GET", "/", "", headers, iter(()))), NOW_S).time


@pytest.mark.parametrize(
    "date", ["Tue, 14 Nov 2023 22:13:20 GMT", "Tue, 14 Nov 2023 23:13:20 +0100", "20231114T221320Z"]
)
def test_a_date_header_can_replace_x_amz_date(date):
    assert signed_at(date) == "20231114T221320Z"


@pytest.mark.parametrize(
    ("date", "code"),
    [
        ("Tue, 14 Nov 2023 21:13:20 GMT", "RequestTimeTooSkewed"),
        ("Tue, 14 Nov 9999 22:13:20 GMT", "AccessDenied"),
        ("", "AccessDenied"),
    ],
)
def test_a_wrong_date_header_is_refused(date, code):
    with pytest.raises(S3Error, match=code):
        signed_at(date)


DATE = "Tue, 14 Nov 2023 22:13:20 GMT"


def accepts_version_2(text, target, **headers):
    """Whether a PUT is accepted with the signature of `text`. The bucket `b` also has the host `b.example.com`."""
    signature = base64.b64encode(hmac.digest(b"secret", text.encode(), "sha1")).decode()
    headers = {"authorization": f"AWS a:b:{signature}"} | {name.replace("_", "-"): it for name, it in headers.items()}
    path, _, query = target.partition("?")
    request = parse_request(Request("PUT", path, query, headers, iter(())), HostNames(("example.com",), ()))
    claim = parse_signature(request, NOW_S)
    return claim.key_id == "a:b" and claim.verify("secret")


@pytest.mark.parametrize(
    ("signed", "target", "headers", "is_accepted"),
    [
        (f"m\nt\n{DATE}\n/b/a%20b", "/b/a%20b", {"content_md5": "m", "content_type": "t"}, True),
        (f"\n\n{DATE}\n/b/k", "/b/k", {"content_md5": "m"}, False),
        (f"\n\n{DATE}\n/b/k", "/b/k", {"x_amz_copy_source": "/b/other"}, False),
        (f"\n\n{DATE}\n/b/k", "/b/k?x-amz-copy-source=/b/other", {}, False),
        (f"\n\n\nx-amz-date:{DATE}\n/b/k", "/b/k", {"x_amz_date": DATE, "date": "ignored"}, True),
        (f"\n\n{DATE}\nx-amz-date:{DATE}\n/b/k", "/b/k", {"x_amz_date": DATE}, True),
        ("\n\n\n/b/k", "/b/k", {}, False),
        (f"\n\n{DATE}\n/b/k?partNumber=1&uploadId=a b", "/b/k?uploadId=a%20b&other=1&partNumber=1", {}, True),
        (f"\n\n{DATE}\n/b", "/b", {}, True),
        (f"\n\n{DATE}\n/b/", "/b", {}, True),
        (f"\n\n{DATE}\n/b/", "/b?policy", {}, False),
        (f"\n\n{DATE}\n/b/?object-lock", "/b/?object-lock", {}, True),
        (f"\n\n{DATE}\n/b/", "/b/?object-lock", {}, True),
        (f"\n\n{DATE}\n/b/k", "/b/k/", {}, False),
        (f"\n\n{DATE}\n/b/k", "/k", {"host": "b.example.com"}, True),
        (f"\n\n{DATE}\n/b/k", "/k", {"host": "other.example.com"}, False),
    ],
)
def test_version_2_in_a_header_covers_what_selects_the_effect(signed, target, headers, is_accepted):
    assert accepts_version_2(f"PUT\n{signed}", target, **{"date": DATE} | headers) == is_accepted


@pytest.mark.parametrize(
    ("headers", "code"),
    [
        ({"date": "Tue, 14 Nov 2023 21:13:20 GMT"}, "RequestTimeTooSkewed"),
        ({"date": DATE, "x_amz_date": "Tue, 14 Nov 2023 23:13:20 GMT"}, "RequestTimeTooSkewed"),
        ({"date": str(NOW_S)}, "AccessDenied"),  # the signature of a presigned URL must not work in a header
        ({"date": DATE, "x_amz_date": ""}, "AccessDenied"),
        ({}, "AccessDenied"),
        ({"date": DATE, "authorization": "AWS key"}, "InvalidArgument"),
    ],
)
def test_version_2_in_a_header_needs_a_current_time_and_a_signature(headers, code):
    with pytest.raises(S3Error, match=code):
        accepts_version_2("", "/b/k", **headers)


@pytest.mark.parametrize("name", ["x-amz-date", "X-Amz-Date"])
def test_an_old_signature_of_version_2_cannot_be_renewed_through_the_query(name):
    old = "20230101T000000Z"
    with pytest.raises(S3Error, match="InvalidArgument"):
        accepts_version_2(f"\n\n\nx-amz-date:{old}\n/b/k", f"/b/k?{name}={old}", x_amz_date=DATE)

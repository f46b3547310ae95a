"""The time of a signature."""

import pytest

from dfs.http.messages import Request
from dfs.s3.protocol.errors import S3Error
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

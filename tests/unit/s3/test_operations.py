"""The selection of an operation, checked against botocore's description of the S3 API."""

import re

import pytest
from botocore.loaders import Loader

from dfs.http.messages import Request
from dfs.s3.operations import OPERATIONS, select_operation
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.request import parse_request

pytestmark = pytest.mark.guarantee("The gateway answers like MinIO, and refuses only missing features")


def selected(method, target, headers=None):
    """Return the name of the operation, or the error code."""
    path, _, query = target.partition("?")
    try:
        return select_operation(parse_request(Request(method, path, query, headers or {}, iter(())))).name
    except S3Error as error:
        return error.code


def test_no_operation_of_s3_is_taken_for_another():
    model, found = Loader().load_service_model("s3", "service-2"), {}
    for name, operation in model["operations"].items():
        shape = model["shapes"][operation["input"]["shape"]] if "input" in operation else {}
        required = [shape["members"][member] for member in shape.get("required", ())]
        query = [f"{it['locationName']}=1" for it in required if it.get("location") == "querystring"]
        headers = {it["locationName"].lower(): "1" for it in required if it.get("location") == "header"}
        target = re.sub(r"\{.*?\}", "name", operation["http"]["requestUri"])
        target += ("&" if "?" in target else "?") + "&".join(query)
        found[name] = selected(operation["http"]["method"], target, headers)
    del found["ListDirectoryBuckets"]  # differs from ListBuckets only in the host name
    found["PostObject"] = found.pop("WriteGetObjectResponse")  # a POST to a bucket; the model has no forms
    for name, result in found.items():
        expected = name.replace("LifecycleConfiguration", "Lifecycle")  # two names of one request
        assert result in (expected, "NotImplemented") or ("Bucket" in result and result.endswith("Configuration")), name
    assert set(found.values()) == {"NotImplemented", *(operation.name for operation in OPERATIONS)}


@pytest.mark.parametrize(
    ("method", "target", "headers", "expected"),
    [
        ("GET", "/b?list-type=2&metadata=true&marker=a", {}, "ListObjectsV2"),
        ("GET", "/?bucket-region=us-east-1", {}, "ListBuckets"),
        ("GET", "/b/k?1700000000", {"x-amz-acl": "public-read"}, "GetObject"),
        ("PUT", "/b/k?trace=1", {"x-amz-unknown": "1", "x-amz-expected-bucket-owner": "1"}, "PutObject"),
        ("PUT", "/b/k", {"x-amz-tagging": "", "x-amz-object-lock-legal-hold": "OFF"}, "PutObject"),
        ("PUT", "/b/k", {"if-modified-since": "Tue, 14 Nov 2023 22:13:20 GMT"}, "PutObject"),
        ("PUT", "/b/k", {"if-unmodified-since": "Tue, 14 Nov 2023 22:13:20 GMT"}, "NotImplemented"),
        ("PUT", "/b/k", {"x-amz-tagging": "a=b"}, "PutObject"),
        ("PUT", "/b/k", {"x-amz-grant-read": "id=1"}, "NotImplemented"),
        ("PUT", "/b/k", {"x-amz-object-lock-unknown": "ON"}, "NotImplemented"),
        ("PUT", "/b/k", {"x-amz-checksum-xxhash64": "AA=="}, "NotImplemented"),
        ("PUT", "/b/k", {"content-range": "bytes 0-9/10"}, "PutObject"),
        ("PUT", "/b/k", {"content-range": "bytes 5-9/10"}, "NotImplemented"),
        ("PUT", "/b/k", {"content-range": "bytes 0-4/10"}, "NotImplemented"),
        ("PUT", "/b/k?partNumber=2&uploadId=1", {"content-range": "bytes 5-9/10"}, "UploadPart"),
        ("PUT", "/b/k?partNumber=1", {}, "InvalidArgument"),
        ("GET", "/b/k", {"x-amz-server-side-encryption-customer-key": "AA=="}, "NotImplemented"),
        ("GET", "/b?events=s3:ObjectCreated:*&events=s3:ObjectRemoved:*", {}, "NotImplemented"),
        ("DELETE", "/b/k", {"x-amz-if-match-size": "1"}, "NotImplemented"),
        ("DELETE", "/b/k", {"if-none-match": "*"}, "NotImplemented"),
        ("DELETE", "/b?unknown", {}, "NotImplemented"),
        ("DELETE", "/b?cors&policy", {}, "NotImplemented"),
        ("POST", "/b/k?uploads", {"if-match": "1"}, "NotImplemented"),
    ],
)
def test_only_a_request_for_a_missing_feature_is_refused(method, target, headers, expected):
    assert selected(method, target, headers) == expected

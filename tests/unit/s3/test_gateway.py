"""The answers of the gateway that need no cluster."""

import time
from contextlib import closing
from unittest import mock

import pytest

from dfs.http.messages import Request
from dfs.paths import shown
from dfs.s3.context import Settings
from dfs.s3.gateway import Gateway
from dfs.s3.handlers.multipart import without_upload_paths


@pytest.mark.parametrize(("waited_s", "code"), [(0, b"AccessDenied"), (45, b"InvalidAccessKeyId")])
def test_a_presigned_url_does_not_expire_while_its_request_waits_for_a_slot(waited_s, code):
    query = f"AWSAccessKeyId=unknown&Expires={int(time.time()) - 5}&Signature=s"
    request = Request("GET", "/b/k", query, {}, iter(()), began_s=time.monotonic() - waited_s)
    with (
        mock.patch("dfs.s3.gateway.ForwardingClient"),
        closing(Gateway(mock.Mock(), Settings("/", False), mock.Mock(), 0)) as gateway,
    ):
        assert b"<Code>%s</Code>" % code in gateway.handle(request).body


@pytest.mark.parametrize("bucket", ["b", "it's", "'\"\\"])
@pytest.mark.parametrize("rest", ["", "/k6b-01/00001", "/" + "k" * 250])
def test_an_error_does_not_show_the_path_of_an_upload(bucket, rest):
    message = f"the key's rights exclude {shown(f'/{bucket}/.s3-uploads{rest}')} in {shown('/b')}"
    assert without_upload_paths(message) == "the key's rights exclude the upload in '/b'"


@pytest.mark.parametrize("key", ["notes.s3-uploads.txt", "'\"/x.s3-uploads" + "\\" * 150])
def test_an_error_shows_a_key_that_resembles_the_path_of_an_upload(key):
    message = f"{shown('/b/' + key)} is a directory"
    assert without_upload_paths(message) == message

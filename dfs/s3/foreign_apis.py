"""Refusals for MinIO's admin API and for STS, which share its S3 port, in the forms that their clients display."""

import re
from typing import Final

import msgspec

from dfs.http.messages import Response
from dfs.s3.protocol.documents import PROLOG, element, fields
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.request import S3Request

_ADMIN_PATH: Final = re.compile(r"/minio/admin/v[0-9]+/")
_ADMIN: Final = (
    "dfs does not implement MinIO's admin API. For users and their rights, list credentials in the file of "
    "`--credentials`, or run `dfs key create`. For the state of the cluster, run `dfs status`."
)
_STS: Final = (
    "dfs does not implement STS. For temporary credentials, run `dfs key create NAME --path DIR --expires 1h`; for one "
    "object, use a presigned URL."
)


class ForeignRequest(S3Error):
    def __init__(self, *, is_sts: bool) -> None:
        super().__init__("NotImplemented", _STS if is_sts else _ADMIN)
        self._is_sts = is_sts

    def response(self, request_id: str) -> Response:
        if not self._is_sts:
            body = msgspec.json.encode({"Code": self.code, "Message": self.message, "RequestId": request_id})
            return Response(self.status, {"Content-Type": "application/json"}, body)
        content = element("Error", fields(Type="Sender", Code=self.code, Message=self.message))
        content += fields(RequestId=request_id)
        text = f'{PROLOG}<ErrorResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/">{content}</ErrorResponse>'
        return Response(self.status, {"Content-Type": "application/xml"}, text.encode())


def check_is_s3(request: S3Request) -> None:
    """Raise `ForeignRequest` for a request of another API. Other clients can still use a bucket named `minio`."""
    if request.is_virtual_hosted:
        return
    headers = request.headers
    if request.bucket == "minio":
        if _ADMIN_PATH.match(request.raw_path) and "minio" in headers.get("user-agent", "").lower():
            raise ForeignRequest(is_sts=False)
    elif not request.bucket:
        is_urlencoded = headers.get("content-type", "").lower().startswith("application/x-www-form-urlencoded")
        if "Action" in request.query or (request.method == "POST" and is_urlencoded):
            raise ForeignRequest(is_sts=True)

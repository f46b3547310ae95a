"""PostObject: the upload of a file with an HTML form."""

from dfs.http.messages import Response
from dfs.s3.context import Context
from dfs.s3.handlers.writes import put_object
from dfs.s3.protocol.post_object import FormRequest


def post_object(context: Context) -> Response:
    assert isinstance(context.request, FormRequest), "admission has turned the form into a put"
    return context.request.response(put_object(context).headers)

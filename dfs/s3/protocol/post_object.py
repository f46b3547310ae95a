"""The meaning of a POST form: the put that its fields describe, and the response that they ask for."""

from dataclasses import dataclass
from typing import Final
from urllib.parse import quote, urlencode, urlsplit

from dfs.client.object_metadata.record import USER_PREFIX
from dfs.http.messages import Response
from dfs.s3.protocol.documents import PROLOG, element, fields
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.form import Form
from dfs.s3.protocol.post_policy import parse_post_policy
from dfs.s3.protocol.request import SUBRESOURCES, S3Request, check_key, normalized_key
from dfs.s3.protocol.tags import parse_tagging

_URL_CHARACTERS: Final = "%/:?#[]@!$&'()*+,;="


@dataclass(slots=True, kw_only=True)
class FormRequest(S3Request):
    """The put that a form describes. Its headers are the fields of the form, and its body is the file."""

    location: str  # the URL of the object
    redirect: str
    status: str

    def response(self, stored: dict[str, str]) -> Response:
        """Return the response to the form, given the headers of the response to the put."""
        headers, etag = {**stored, "Location": self.location}, stored["ETag"]
        if url := _redirect_url(self.redirect, bucket=self.bucket, key=self.key, etag=etag):
            return Response(303, headers | {"Location": url})
        if self.status != "201":
            return Response(200 if self.status == "200" else 204, headers)
        result = fields(Location=self.location, Bucket=self.bucket, Key=self.key, ETag=etag)
        content = PROLOG + element("PostResponse", result)  # S3 sends this document without a namespace
        return Response(201, headers | {"Content-Type": "application/xml"}, content.encode())


def is_form(request: S3Request) -> bool:
    return request.method == "POST" and not request.key and SUBRESOURCES.isdisjoint(request.query)


def form_request(request: S3Request, form: Form, scheme: str, now_s: float) -> FormRequest:
    """Check a form whose signature is verified against its policy, and return its put; raise `S3Error`.

    The HTTP headers of the request are not signed, so none of them applies to the object.
    """
    policy = parse_post_policy(form.fields["policy"])
    if not form.fields.get("key"):
        raise S3Error("InvalidArgument", "The form needs a field named 'key', before the file.")
    policy.check(form.fields, request.bucket, now_s)
    check_key(key := normalized_key(form.fields["key"]))
    scheme = "https" if request.headers.get("x-forwarded-proto") == "https" else scheme  # only this client sees it
    return FormRequest(
        request.method,
        request.raw_path,
        request.bucket,
        key,
        query={},
        headers=_headers(form.fields),
        body=policy.limited(form.file),
        is_virtual_hosted=request.is_virtual_hosted,
        location=f"{scheme}://{request.headers.get('host', '')}{request.object_path(key)}",
        redirect=form.fields.get("success_action_redirect") or form.fields.get("redirect", ""),
        status=form.fields.get("success_action_status", ""),
    )


def _headers(given: dict[str, str]) -> dict[str, str]:
    """Return the fields as headers. Browsers also send the inputs that were left empty, which count as absent."""
    headers = {
        name: value.encode().decode("latin-1") for name, value in given.items() if value or name.startswith(USER_PREFIX)
    }
    for name in ("acl", "tagging"):
        if name in headers and f"x-amz-{name}" in headers:
            raise S3Error("InvalidArgument", f"The form must not have both {name} and x-amz-{name}.")
    if "acl" in headers:
        headers["x-amz-acl"] = headers.pop("acl")
    if "tagging" in headers:
        headers["x-amz-tagging"] = urlencode(parse_tagging(headers.pop("tagging").encode("latin-1")), quote_via=quote)
    return headers


def _redirect_url(url: str, **parameters: str) -> str:
    """Add parameters to an HTTP URL. Return "" for any other text, which S3 ignores too."""
    try:
        parts = urlsplit(quote(url, safe=_URL_CHARACTERS))
    except ValueError:
        return ""
    if parts.scheme not in ("http", "https") or not parts.netloc:
        return ""
    query = "&".join(filter(None, [parts.query, urlencode(parameters, quote_via=quote)]))
    return parts._replace(query=query).geturl()

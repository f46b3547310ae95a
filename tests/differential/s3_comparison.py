"""Sends each request to MinIO and to dfs, and compares the answers apart from the intended differences."""

import re
from dataclasses import replace
from itertools import zip_longest

from tests.differential.differences import intended
from tests.differential.s3_calls import INVALID_KEYS, MISSING_BUCKET, MISSING_FEATURES
from tests.differential.s3_endpoint import Call, Endpoint

OBJECT_WRITES = ("PutObject", "CopyObject", "CompleteMultipartUpload")
OBJECT_READS = ("GetObject", "HeadObject")
STANDARD_CODES = {  # MinIO's own codes, and those that S3 has for the same faults
    "NoSuchVersion": {"NoSuchKey"},
    "XAmzContentChecksumMismatch": {"BadDigest"},
    "XMinioAdminInvalidArgument": {"InvalidArgument"},
    "XMinioInvalidObjectName": {"InvalidArgument", "KeyTooLongError"},
    "XMinioInvalidResourceName": {"InvalidArgument"},
}
TWO_FAULTS = {  # MinIO checks the destination first, and dfs what the request sends
    ("NoSuchBucket", "BadDigest"),
    ("PreconditionFailed", "EntityTooSmall"),
    ("PreconditionFailed", "InvalidPart"),
}
PAGE_FACTS = ("MaxKeys", "IsTruncated", "KeyCount", "NextContinuationToken")


class Comparison:
    """One sequence of requests. It remembers the objects that differ because of an intended difference in a copy."""

    def __init__(self, minio: Endpoint, dfs: Endpoint):
        self._minio, self._dfs = minio, dfs
        self._equal_etags: set[tuple[str, str]] = set()
        self._copies: set[str] = set()  # keys whose object was made by CopyObject
        self._copied_parts: set[str] = set()  # keys whose latest upload has a copied part
        self._has_marker = False  # whether a key that ends with a slash was put

    def differences(self, call: Call) -> dict[str, tuple]:
        """Return (MinIO's value, dfs's value) of each fact that differs for no reason in the table of differences."""
        reference = self._reference_call(call)
        minio, dfs = self._minio.answer(reference), self._dfs.answer(call)
        if misspelled := _spelling_differences(minio.pop("spellings"), dfs.pop("spellings")):
            return misspelled
        if (minio["status"], minio.get("code")) != (dfs["status"], dfs.get("code")):
            if not _is_intended_outcome(call, minio, dfs):
                return {"status": (minio["status"], dfs["status"]), "code": (minio.get("code"), dfs.get("code"))}
            if call.name in OBJECT_WRITES and 200 in (minio["status"], dfs["status"]):
                for endpoint in (self._minio, self._dfs):  # only one server has stored the object
                    endpoint.send(Call("DeleteObject", "DELETE", call.bucket, call.key))
            return {}
        if dfs["status"] == 200:
            self._record(call, minio, dfs)
        _drop_prefixes_before_marker(call, minio)
        names = (minio | dfs).keys() - (PAGE_FACTS if reference is not call else ())
        found = {name: (minio.get(name), dfs.get(name)) for name in names if minio.get(name) != dfs.get(name)}
        return {name: pair for name, pair in found.items() if not self._is_intended(call, dfs["status"], name, *pair)}

    def _reference_call(self, call: Call) -> Call:
        """Ask MinIO for a single page where its paging is faulty. All pages of dfs together must equal that page."""
        delimiter = call.query.get("delimiter")
        is_faulty = delimiter and (delimiter != "/" or self._has_marker)
        is_faulty = is_faulty or (call.query.get("prefix") and call.query.get("max-keys") == "1")
        if is_faulty and call.query.get("max-keys") in ("1", "2", "3") and intended("s3-listing-pages"):
            return replace(call, query=call.query | {"max-keys": "1000"})
        return call

    def _record(self, call: Call, minio: dict, dfs: dict) -> None:
        key = call.key.lstrip("/")
        if call.name in OBJECT_WRITES:
            self._has_marker |= key.endswith("/")
            (self._copies.add if call.name == "CopyObject" else self._copies.discard)(key)
        elif call.name in ("CreateMultipartUpload", "UploadPartCopy"):
            (self._copied_parts.add if call.name == "UploadPartCopy" else self._copied_parts.discard)(key)
        is_derived = call.name.startswith(("Complete", "UploadPartCopy")) and key in self._copied_parts
        if (is_derived or (call.name == "CopyObject" and "-" in dfs["ETag"][0])) and intended("s3-copy-etag"):
            self._equal_etags.add((minio["ETag"][0].strip('"'), dfs["ETag"][0].strip('"')))

    def _are_equal_etags(self, theirs, ours) -> bool:
        """Compare two headers, or two tuples of elements, with their quotes."""
        pairs = zip_longest(*((it,) if isinstance(it, str) else it or () for it in (theirs, ours)), fillvalue="")
        return all(a == b or (a.strip('"'), b.strip('"')) in self._equal_etags for a, b in pairs)

    def _is_intended(self, call: Call, status: int, name: str, theirs, ours) -> bool:
        if name.endswith(("etag", "ETag")) and self._are_equal_etags(theirs, ours):
            return True
        is_copy = call.key.lstrip("/") in self._copies and call.name.startswith(("Get", "Head", "Copy"))
        if is_copy and re.match("x-amz-checksum-|Checksum" + ("|expires|x-amz-mp-" if ours else ""), name):
            return intended("s3-copy-metadata")
        return _is_intended_value(call, status, name, theirs, ours)


def _spelling_differences(minio: dict[str, str], dfs: dict[str, str]) -> dict[str, tuple]:
    """Compare the names of the headers that both send. MinIO capitalizes some `x-amz-` names, which S3 does not."""
    expected = {name: name if name.startswith("x-amz-") else minio[name] for name in minio.keys() & dfs.keys()}
    return {f"spelling of {name}": (it, dfs[name]) for name, it in expected.items() if it != dfs[name]}


def _drop_prefixes_before_marker(call: Call, minio: dict) -> None:
    marker = max(call.query.get(name, "") for name in ("marker", "start-after", "key-marker"))
    prefixes = minio.get("CommonPrefixes/Prefix", ())
    if prefixes and prefixes[0] <= marker and intended("s3-marker-in-prefix"):
        minio["CommonPrefixes/Prefix"] = prefixes[1:] or None
        if "KeyCount" in minio:
            minio["KeyCount"] = (str(int(minio["KeyCount"][0]) - 1),)


def _is_intended_value(call: Call, status: int, name: str, theirs, ours) -> bool:
    if theirs is None and re.fullmatch(r"x-amz-checksum-type|(Checksum/)?ChecksumType", name):
        return intended("s3-optional-fields")
    if call.name in ("CopyObject", "CompleteMultipartUpload") and re.fullmatch("etag|x-amz-checksum-.*", name):
        return ours is None and intended("s3-optional-fields")
    if re.search("(ID|DisplayName|Grantee/Type)$", name):
        return (theirs is None or name.endswith("Type")) and intended("s3-owner")
    if name in ("MaxKeys", "MaxParts", "MaxUploads"):
        return ours == ("1000",) and int(theirs[0]) > 1000 and intended("s3-page-size")
    if name.startswith("x-amz-checksum-") and call.name in OBJECT_READS and "partNumber" in call.query:
        return ours is None and intended("s3-object-attributes")
    if "/Internal/" in name:
        return ours is None and intended("s3-listed-metadata")
    if name == "Upload/StorageClass":
        return theirs is None and intended("s3-optional-fields")
    if name == "IsPublic":
        return theirs == (ours[0].upper(),) and intended("s3-optional-fields")
    if re.fullmatch("Next.*Marker", name):
        return intended("s3-next-marker")
    if (call.name, name) == ("ListObjects", "Prefix"):
        return "encoding-type" in call.query and intended("s3-encoded-prefix")
    if call.name == "GetObjectAttributes" and (name == "root" or name.startswith("ObjectParts/") or ours == ("0",)):
        return intended("s3-object-attributes")
    return status == 304 and f"response-{name}" in call.query and intended("s3-not-modified")


def _is_intended_outcome(call: Call, minio: dict, dfs: dict) -> bool:
    theirs, ours = ((facts.get("code") or (str(facts["status"]),))[0] for facts in (minio, dfs))  # HEAD has no code
    statuses = minio["status"], dfs["status"]
    if statuses[0] == statuses[1] and ours in STANDARD_CODES.get(theirs, ()):
        return intended("s3-error-codes")
    if min(statuses) >= 400 and (ours in _evident_faults(call) or (theirs, ours) in TWO_FAULTS):
        return intended("s3-error-precedence")
    if statuses[1] == 400 and re.search(r"\.snapshot|\.s3-uploads", f"{call.key} {call.source}"):
        return intended("s3-reserved-names")
    if ours == "NotImplemented" and not MISSING_FEATURES.items().isdisjoint(call.headers.items()):
        return intended("s3-missing-features")
    if call.name in OBJECT_READS:
        return _is_intended_read(call, minio, dfs)
    if call.name.startswith("List") and ours == "200":
        prefix, marker = call.query.get("prefix", ""), call.query.get("marker") or call.query.get("key-marker")
        if theirs == "NotImplemented":
            return bool(marker) and not marker.startswith(prefix) and intended("s3-listing-arguments")
        return theirs.startswith("XMinioInvalid") and intended("s3-listing-arguments")
    if (call.name, ours) == ("PutObject", "NoSuchKey"):
        return "if-match" in call.headers and intended("s3-if-match-missing")
    if (call.name, theirs, ours) == ("CopyObject", "200", "InvalidRequest"):
        has_new_tags = call.headers.get("x-amz-tagging-directive") == "REPLACE"
        is_allowed_by_minio = has_new_tags or "versionId" in call.headers["x-amz-copy-source"]
        return call.key == call.source and is_allowed_by_minio and intended("s3-self-copy")
    if call.name.endswith("Bucket") and (theirs, ours) in (("InvalidBucketName", "NoSuchBucket"), ("400", "404")):
        return intended("s3-bucket-names")
    if (call.name, theirs, ours) in (
        ("UploadPartCopy", "InvalidArgument", "InvalidRange"),
        ("CompleteMultipartUpload", "InvalidRequest", "MalformedXML"),
    ):
        return intended("s3-error-codes")
    if ours == "InvalidTag" and theirs in ("BadRequest", "MalformedXML"):
        return intended("s3-error-codes")
    if (theirs, ours) == ("200", "NoSuchTagSet"):
        return "TagSet/Tag/Key" not in minio and intended("s3-empty-tag-set")
    if (
        statuses[0] < 300
        and ours == "NoSuchBucket"
        and call.name.startswith(("List", "DeleteBucketConfiguration", "DeleteTagging"))
    ):
        return call.bucket == MISSING_BUCKET and intended("s3-bucket-names")
    if theirs == "PreconditionFailed" and "x-amz-copy-source-if-unmodified-since" in call.headers:
        return call.headers.get("x-amz-copy-source-if-match") in ("*", "<etag>") and intended("s3-condition-order")
    repeated = (("AbortMultipartUpload", "204", "NoSuchUpload"), ("CreateBucket", "BucketAlreadyOwnedByYou", "200"))
    return (call.name, theirs, ours) in repeated and intended("s3-repeated-requests")


def _is_intended_read(call: Call, minio: dict, dfs: dict) -> bool:
    headers, theirs, ours = call.headers, minio["status"], dfs["status"]
    if theirs == 416 and headers.get("range") in ("bytes=3-1", "bytes=-0"):
        return intended("s3-invalid-range")
    if theirs in (206, 416) and ours == 200 and headers.get("if-range", "<etag>") not in ("<etag>", "<modified>"):
        return intended("s3-if-range")
    if theirs == 206 and minio["content-length"] == "0":
        return ours == (200 if "partNumber" in call.query else 416) and intended("s3-empty-object")
    if (theirs, ours) == (416, 400) and "partNumber" in call.query:
        return intended("s3-missing-part")
    if (theirs, ours) == (416, 200) and "x-amz-mp-parts-count" in dfs:
        return dfs["content-length"] == "0" and intended("s3-empty-object")
    if theirs == 304 and headers.get("if-none-match") == '"0"' and "if-modified-since" in headers:
        return intended("s3-condition-order")
    return (theirs, ours) in ((304, 412), (416, 304), (416, 412)) and intended("s3-condition-order")


def _evident_faults(call: Call) -> set[str]:
    """Return the errors that a request deserves whatever the servers have stored."""
    faults = set()
    if call.bucket == MISSING_BUCKET:
        faults |= {"NoSuchBucket", "404"}
    if call.key in INVALID_KEYS or call.source in INVALID_KEYS:
        faults |= {"InvalidArgument", "KeyTooLongError", "400"}
    if call.query.get("max-keys") in ("-1", "x") or call.query.get("partNumber") in ("0", "10001"):
        faults |= {"InvalidArgument", "400"}
    if call.name == "CopyObject" and call.key == call.source:
        faults.add("InvalidRequest")
    return faults

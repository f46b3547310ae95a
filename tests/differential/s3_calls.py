"""Generates a sequence of S3 requests from a seed. The sequence does not depend on any response."""

import random
from collections.abc import Iterator
from urllib.parse import quote, quote_plus, urlencode
from xml.sax.saxutils import escape

from tests.differential.differences import intended
from tests.differential.s3_endpoint import ENCODINGS, Call, checksum

PART_SIZE = 5 * 1024 * 1024
PAST, FUTURE = "Tue, 14 Nov 2023 22:13:20 GMT", "Fri, 01 Jan 2100 00:00:00 GMT"
KEYS = (
    *("a", "a.html", "a-b", "a b", "a+b", "A", "ab", "d/a", "d/b", "d/e/f", "d/e-f", "d-e", "d.e/f", "d0", "z/y/x/w"),
    *(
        "ü/é",
        "😀",
        "%41",
        "q?r#s",
        "<&>'\"",
        "a=b;c,d",
        "tab\tbed",
        " x ",
        "...",
        "x" * 255,
        "/lead",
        "//d/lead",
        "m/",
        "d/",
    ),
)
INVALID_KEYS = ("a//b", "./a", "d/../a", "x" * 256, "n\0", "/", ".snapshot/x", "d/.s3-uploads/x")
MISSING_BUCKET = "no-such-bucket"
MISSING_FEATURES = {"x-amz-acl": "public-read-write", "x-amz-server-side-encryption": "AES256"}
TAGS = {"a": ("1", ""), "A": ("x y",), "k+-=._:/@": ("v+-=._:/@",), "k" * 128: ("v" * 256,)}
INVALID_TAGS = (
    *([("a", "1"), ("a", "2")], [("k" * 129, "")], [("a", "v" * 257)], [("", "1")], [("a", "*")]),
    [(str(number), "") for number in range(51)],
)
ALGORITHMS = ("crc32", "crc32c", "sha1", "sha256", "crc64nvme")
STORED_HEADERS = {
    "content-type": ("text/plain", "application/json; charset=utf-8"),
    "cache-control": ("no-cache", "max-age=60, public"),
    "content-disposition": ('attachment; filename="a b.txt"',),
    "content-encoding": ("gzip",),
    "content-language": ("de",),
    "expires": (FUTURE,),
    "x-amz-meta-colour": ("red", "a  b, c"),
    "x-amz-meta-a_b.c": ("1",),
}
HARMLESS_HEADERS = {
    "x-amz-unknown": ("1",),
    "x-unknown": ("1",),
    "x-amz-expected-bucket-owner": ("123456789012",),
    "x-amz-request-payer": ("requester",),
    "x-amz-acl": ("private", "bucket-owner-full-control"),
    "x-amz-storage-class": ("STANDARD",),
}
HARMLESS_PARAMETERS = {"x-id": ("Any",), "unknown": ("1", "a b"), "_": ("1700000000",)}
CONDITIONS = {
    "if-match": ("<etag>", '"0"', "*"),
    "if-none-match": ("<etag>", '"0"', "*"),
    "if-modified-since": ("<modified>", PAST, FUTURE, "never"),
    "if-unmodified-since": ("<modified>", PAST, FUTURE, "never"),
}
RANGES = (
    *("bytes=0-0", "bytes=1-3", "bytes=2-", "bytes=-3", "bytes=0-", "bytes=0-99999999", "bytes=-99999999"),
    *("bytes=99999999-", "bytes=-0", "bytes=3-1", "bytes=0-1,3-4", "lines=1-2", "bytes=5242879-5242880"),
)
BUCKET_CONFIGURATIONS = (
    *("accelerate", "acl", "cors", "encryption", "lifecycle", "location", "logging", "notification", "object-lock"),
    *("policy", "policyStatus", "replication", "requestPayment", "tagging", "versioning", "website"),
)


class Generator:
    def __init__(self, seed: int, bucket: str):
        self._random, self._bucket = random.Random(seed), bucket
        self._keys = self._random.sample(KEYS, self._random.randint(3, 10))
        if not intended("s3-path-conflict"):
            self._keys.append("a/below-a-file")

    def calls(self, count: int) -> Iterator[Call]:
        """Yield about `count` steps, and then the requests that read all that they have stored."""
        yield Call("CreateBucket", "PUT", self._bucket)
        kinds = {self._put: 8, self._get: 8, self._copy: 3, self._list: 6, self._delete: 1, self._delete_many: 1}
        kinds |= {self._multipart: 1, self._attributes: 1, self._configuration: 2, self._on_bucket: 1, self._tagging: 4}
        for kind in [self._put] * 4 + self._random.choices(list(kinds), list(kinds.values()), k=count):
            yield from kind()
        yield Call("ListObjectsV2", "GET", self._bucket, query={"list-type": "2"})
        for key in self._keys:
            yield Call("GetObject", "GET", self._bucket, key)
            yield Call("GetTagging", "GET", self._bucket, key, {"tagging": ""})

    def _call(self, name, method, key="", query=None, headers=None, body=b"", *, encoding="", source="", bucket=""):
        query = self._some(HARMLESS_PARAMETERS, 0.05) | (query or {})
        headers = self._some(HARMLESS_HEADERS, 0.03) | (headers or {})
        encoding = encoding or self._random.choice(("signed", "signed", "unsigned", "presigned", "date header"))
        bucket = bucket or (MISSING_BUCKET if self._chance(0.02) else self._bucket)
        return Call(name, method, bucket, key, query, headers, body, encoding, source)

    def _chance(self, probability):
        return self._random.random() < probability

    def _some(self, choices, probability):
        return {name: self._random.choice(values) for name, values in choices.items() if self._chance(probability)}

    def _key(self, *, is_file=False):
        key = self._random.choice(INVALID_KEYS if self._chance(0.02) else self._keys)
        return "file" if is_file and key.endswith("/") else key

    def _tags(self):
        return self._random.choice(INVALID_TAGS) if self._chance(0.1) else list(self._some(TAGS, 0.5).items())

    def _tagging_header(self, probability):
        text = urlencode(self._tags(), quote_via=self._random.choice((quote, quote_plus)))
        return {"x-amz-tagging": text} if text and self._chance(probability) else {}

    def _upload(self, name, key, query, headers, size, algorithm):
        """Return a request with a body in any encoding. Some have a wrong digest."""
        body = self._random.randbytes(size)
        digested = body + b"!" if self._chance(0.07) else body
        if algorithm:
            headers[f"x-amz-checksum-{algorithm}"] = checksum(algorithm, digested)
        elif self._chance(0.4):
            headers["content-md5"] = checksum("md5", digested)
        encoding = self._random.choice([it for it in ENCODINGS if algorithm or "trailer" not in it])
        return self._call(name, "PUT", key, query, headers, body, encoding=encoding)

    def _put(self):
        key, headers = self._key(), self._some(STORED_HEADERS, 0.15) | self._tagging_header(0.3)
        headers |= self._some({name: CONDITIONS[name] for name in ("if-match", "if-none-match")}, 0.1)
        headers |= self._some({name: (value,) for name, value in MISSING_FEATURES.items()}, 0.005)
        headers = ({"x-amz-acl": "public-read"} if len(headers) == 2 else {}) | headers  # both ignore it
        size = self._random.choices((0, 1, 10, 5000, 65536, 140_000, 1_100_000), (2, 2, 9, 4, 1, 1, 0.3))[0]
        if key.endswith("/") and intended("s3-directory-content"):
            size = 0
        yield self._upload("PutObject", key, {}, headers, size, self._random.choice(("", "", "", *ALGORITHMS)))

    def _get(self, key=""):
        headers = self._some(CONDITIONS, 0.1) | self._some({"range": RANGES, "x-amz-checksum-mode": ("ENABLED",)}, 0.35)
        if "range" in headers:
            headers |= self._some({"if-range": ("<etag>", "<modified>", '"0"', PAST)}, 0.2)
        overrides = {f"response-{name}": values for name, values in STORED_HEADERS.items() if "x-amz" not in name}
        query = self._some(overrides | {"versionId": ("null",)}, 0.04)
        query |= self._some({"partNumber": ("1", "2", "3", "0")}, 0.5 if key and "range" not in headers else 0.07)
        name, method = self._random.choice((("GetObject", "GET"), ("GetObject", "GET"), ("HeadObject", "HEAD")))
        yield self._call(name, method, key or self._key(), query, headers)

    def _attributes(self, key=""):
        names = self._random.sample(("ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"), 3)
        headers = {"x-amz-object-attributes": ",".join(names)}
        yield self._call("GetObjectAttributes", "GET", key or self._key(), {"attributes": ""}, headers)

    def _source(self, key):
        encode = quote_plus if self._chance(0.2) and not (" " in key and intended("s3-copy-source-plus")) else quote
        suffix = self._random.choice(("", "", "?versionId=null"))
        headers = {"x-amz-copy-source": f"{self._random.choice(('', '/'))}{self._bucket}/{encode(key, '/')}{suffix}"}
        return headers | {f"x-amz-copy-source-{name}": value for name, value in self._some(CONDITIONS, 0.06).items()}

    def _copy(self):
        source = self._key()
        headers = self._source(source) | self._some(STORED_HEADERS, 0.15)
        headers |= self._some({"x-amz-metadata-directive": ("COPY", "REPLACE", "REPLACE", "OTHER")}, 0.5)
        headers |= self._some({"x-amz-tagging-directive": ("COPY", "REPLACE", "REPLACE")}, 0.4)
        if headers.get("x-amz-tagging-directive") == "REPLACE" or not intended("s3-copy-tags"):
            headers |= self._tagging_header(0.8)
        headers |= self._some({"x-amz-checksum-algorithm": [name.upper() for name in ALGORITHMS]}, 0.1)
        yield self._call("CopyObject", "PUT", self._key(is_file=True), {}, headers, source=source)

    def _list(self):
        starts = [key[: self._random.randint(0, len(key))] for key in self._keys] + self._keys
        query = self._some({"prefix": starts, "encoding-type": ("url",)}, 0.4)
        query |= self._some({"metadata": ("true",)}, 0.3)
        query |= self._some({"delimiter": ("/", "/", "/", "/", "-", "a", "/e", "")}, 0.6)
        query |= self._some({"max-keys": ("1", "1", "2", "2", "3", "0", "1000", "5000", "-1", "x")}, 0.5)
        name, selector, marker = self._random.choice(
            (
                ("ListObjects", {}, "marker"),
                ("ListObjectsV2", {"list-type": "2", **self._some({"fetch-owner": ("true",)}, 0.2)}, "start-after"),
                ("ListObjectVersions", {"versions": ""}, "key-marker"),
            )
        )
        if not (query.get("max-keys") == "0" and intended("s3-listing-pages")):
            query |= self._some({marker: starts}, 0.3)
        yield self._call(name, "GET", "", query | selector)

    def _delete(self):
        yield self._call("DeleteObject", "DELETE", self._key(), self._some({"versionId": ("null",)}, 0.1))

    def _delete_many(self):
        keys = self._random.sample([*self._keys, "missing"], self._random.randint(1, 3))
        objects = "".join(f"<Object><Key>{escape(key)}</Key></Object>" for key in keys)
        body = f"<Delete>{objects}{self._random.choice(('', '<Quiet>true</Quiet>'))}</Delete>".encode()
        body = body[:-1] if self._chance(0.05) else body
        yield self._call("DeleteObjects", "POST", "", {"delete": ""}, {"content-md5": checksum("md5", body)}, body)

    def _multipart(self):
        key, upload = self._random.choice([it for it in self._keys if it[-1] != "/"]), {"uploadId": "<upload>"}
        algorithm = self._random.choice(("", "", "", "crc32", "sha256"))
        headers = self._some(STORED_HEADERS, 0.15) | (
            {"x-amz-checksum-algorithm": algorithm.upper()} if algorithm else {}
        )
        headers |= self._some({"x-amz-tagging": ("a=1&b=",)}, 0.3)
        yield self._call("CreateMultipartUpload", "POST", key, {"uploads": ""}, headers, bucket=self._bucket)
        numbers, parts = self._random.choice(((1,), (1,), (7,), (1, 2), (2, 10_000))), {}
        for number in self._random.sample(numbers, len(numbers)) + self._random.choice(
            ([], [], [numbers[-1]], [10_001])
        ):
            query = upload | {"partNumber": str(number)}
            if not algorithm and self._chance(0.25):
                source = self._key(is_file=True)
                source = source.lstrip("/") if intended("s3-part-copy-slash") else source
                headers = self._source(source) | self._some({"x-amz-copy-source-range": RANGES[:3] + RANGES[5:6]}, 0.5)
                call = self._call("UploadPartCopy", "PUT", key, query, headers, source=source)
            else:
                size = PART_SIZE if number != numbers[-1] and self._chance(0.6) else self._random.choice((0, 10, 5000))
                call = self._upload("UploadPart", key, query, {}, size, algorithm)
            tag = f"Checksum{algorithm.upper()}"
            parts[number] = f"<{tag}>{checksum(algorithm, call.body)}</{tag}>" if algorithm else ""
            yield call
        markers = ("0",) if intended("s3-listing-pages") else ("0", "1", "5")  # following the pages sends others
        paging = self._some({"max-parts": ("1", "2"), "part-number-marker": markers}, 0.3)
        yield self._call("ListParts", "GET", key, upload | paging)
        yield self._call("ListMultipartUploads", "GET", "", {"uploads": "", "prefix": key.lstrip("/")})
        listed = self._random.choices((numbers, numbers[::-1], numbers[-1:], (*numbers, 9), ()), (9, 1, 1, 1, 0.5))[0]
        body = "".join(
            f"<Part><PartNumber>{number}</PartNumber><ETag><part {number}></ETag>{parts.get(number, '')}</Part>"
            for number in listed
        )
        if self._chance(0.85):
            body = f"<CompleteMultipartUpload>{body}</CompleteMultipartUpload>".encode()
            yield self._call(
                "CompleteMultipartUpload", "POST", key, upload, self._some({"if-none-match": "*"}, 0.1), body
            )
            for read in (self._get, self._get, self._attributes):
                yield from read(key)
        yield self._call("AbortMultipartUpload", "DELETE", key, upload, bucket=self._bucket)
        yield self._call("ListParts", "GET", key, upload)

    def _configuration(self):
        key, name = self._key(), self._random.choice(BUCKET_CONFIGURATIONS)
        deleted = self._random.choice(("encryption", "lifecycle", "policy", "tagging"))
        yield self._random.choice(
            (
                *[self._call("GetBucketConfiguration", "GET", "", {name: ""})] * 4,
                self._call("DeleteBucketConfiguration", "DELETE", "", {deleted: ""}),
                self._call("PutAcl", "PUT", self._random.choice(("", key)), {"acl": ""}, {"x-amz-acl": "private"}),
                self._call("PutAcl", "PUT", key, {"acl": ""}, {"x-amz-acl": "public-read-write"}),
                self._call("GetObjectConfiguration", "GET", key, {self._random.choice(("acl", "tagging")): ""}),
                self._call("GetObjectLock", "GET", key, {self._random.choice(("retention", "legal-hold")): ""}),
            )
        )

    def _tagging(self):
        key, query = "" if self._chance(0.3) else self._key(), {"tagging": ""}
        tags = "".join(f"<Tag><Key>{name}</Key><Value>{value}</Value></Tag>" for name, value in self._tags())
        body = f"<Tagging><TagSet>{tags}</TagSet></Tagging>".encode()
        if self._chance(0.2):
            yield self._call("DeleteTagging", "DELETE", key, query)
        else:
            yield self._call("PutTagging", "PUT", key, query, {"content-md5": checksum("md5", body)}, body)
        yield self._call("GetTagging", "GET", key, query)

    def _on_bucket(self):
        other = self._random.choice((f"{self._bucket}.2", f"{self._bucket}.2", "UPPER", "ab", "a..b", "192.168.0.1"))
        yield self._random.choice(
            (
                self._call("CreateBucket", "PUT", bucket=self._random.choice((other, other, self._bucket))),
                self._call("HeadBucket", "HEAD", bucket=self._random.choice((other, self._bucket))),
                self._call("DeleteBucket", "DELETE", bucket=other),
                Call("ListBuckets", "GET", ""),
            )
        )
        if self._chance(0.3):
            yield Call("PutObject", "PUT", self._bucket, "file", body=b"keeps the bucket")
            yield self._call("DeleteBucket", "DELETE")

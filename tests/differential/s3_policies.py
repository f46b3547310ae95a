"""Generated bucket policies with Deny statements, and the anonymous requests that show their effect."""

import base64
import hashlib
import json
import random

from tests.support.frontends.s3 import Gateway

KEYS = ("a.txt", "b.png", "dir/a.txt", "dir/private/a.txt", "private/a.txt", "private/b.png", "privateer")
PATTERNS = ("*", "private/*", "private*", "private", "dir/*", "*.png", "*/a.txt", "?.txt", "private/a.txt")
PREFIXES = ("", "dir/", "dir/private/", "private", "private/")
WRITES = ("s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload", "s3:ListMultipartUploadParts")
ON_OBJECTS = ("s3:GetObject", "s3:GetObjectVersion", *WRITES, "s3:*")
NEVER_ANONYMOUS = ("s3:PutObjectTagging", "s3:GetObjectTagging", "s3:DeleteObjectVersion")
ON_BUCKET = ("s3:ListBucket", "s3:GetBucketLocation", "s3:ListBucketMultipartUploads")


def generated_policy(seed: int, bucket: str) -> bytes:
    rng, arn = random.Random(seed), f"arn:aws:s3:::{bucket}"
    allowed = rng.choice((["s3:*"], ["s3:GetObject", "s3:GetObjectVersion", *ON_BUCKET, *rng.sample(WRITES, 2)]))
    statements = [{"Effect": "Allow", "Action": allowed, "Resource": [arn, f"{arn}/{rng.choice(('*', '*', 'p*'))}"]}]
    for _ in range(rng.randint(1, 3)):
        keys = f"{rng.choice((arn, arn, 'arn:aws:s3:::*'))}/{rng.choice(PATTERNS)}"
        on_objects = {"Action": rng.sample(ON_OBJECTS + NEVER_ANONYMOUS, 2), "Resource": [keys]}
        prefixes = {rng.choice(("StringEquals", "StringLike")): {"s3:prefix": rng.sample(PATTERNS + PREFIXES, 2)}}
        choices = (
            *[on_objects] * 3,
            on_objects | {"Condition": {"Bool": {"aws:SecureTransport": "false"}}},
            {"Action": rng.sample((*ON_BUCKET, "s3:DeleteBucket", "s3:ListBucketVersions"), 2), "Resource": [arn]},
            {"Action": "s3:ListBucket", "Resource": [arn], "Condition": prefixes},
        )
        statements.append({"Effect": "Deny", **rng.choice(choices)})
    rng.shuffle(statements)
    return json.dumps({"Version": "2012-10-17", "Statement": [it | {"Principal": "*"} for it in statements]}).encode()


def refusals(server: Gateway, bucket: str) -> set[str]:
    """Return the anonymous requests that are denied. None of them changes the objects in `KEYS`."""
    requests = [("GET", it) for it in ("?location", "?uploads", *(f"?list-type=2&prefix={it}" for it in PREFIXES))]
    requests += [(method, f"/{key}{it}") for key in KEYS for method, it in (("GET", ""), ("HEAD", "?versionId=null"))]
    new_keys = ("c.txt", "dir/c.png", "private/c", "dir/private/c")
    for key in new_keys:
        requests += [("PUT", f"/{key}"), ("DELETE", f"/{key}"), ("POST", f"/{key}?uploads")]
        requests += [(method, f"/{key}?uploadId=none") for method in ("GET", "DELETE")]
    requests.append(("GET", "/private/"))
    found = {f"{method} {rest}" for method, rest in requests if server.send(method, f"/{bucket}{rest}")[0] == 403}
    for key in KEYS:
        if server.send("PUT", f"/{bucket}/public-copy", headers={"x-amz-copy-source": f"{bucket}/{key}"})[0] == 403:
            found.add(f"copy {key}")
    for key in new_keys:
        body = f"<Delete><Object><Key>{key}</Key></Object></Delete>".encode()
        digest = base64.b64encode(hashlib.md5(body).digest()).decode()
        if b"AccessDenied" in server.send("POST", f"/{bucket}?delete", body, {"Content-MD5": digest})[2]:
            found.add(f"DeleteObjects {key}")
    return found

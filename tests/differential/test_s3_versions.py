"""Compare versioning and object lock with MinIO on generated requests. SEEDS and SEED work as in test_s3.py.

Each server chooses its own version IDs, so both are translated to the number of the step that returned them.
"""

import random
from datetime import UTC, datetime, timedelta

import pytest
from botocore.exceptions import ClientError

from dfs.testing.cluster import ClusterUnderTest
from tests.differential.differences import intended, seeds
from tests.support.frontends import minio
from tests.support.frontends.s3 import Gateway, new_credentials, running_gateway

STEPS = 80
KEYS = ("a", "d/b", "d/c ü")
START = datetime.now(UTC).replace(microsecond=0)
IDS = ("VersionId", "DeleteMarkerVersionId", "CopySourceVersionId")
FACTS = (
    *("Key", "Prefix", "ETag", "Size", "ContentRange", "IsLatest", "DeleteMarker", "Status", "TagSet", "Retention"),
    *("ObjectLockMode", "ObjectLockRetainUntilDate", "Code"),
)
LISTS = ("Versions", "DeleteMarkers", "CommonPrefixes", "Contents", "Deleted", "Errors")
CHANGES = ("tagging", "retention", "legal_hold")
CODES = {  # (MinIO's code, dfs's code): how the names of the operations begin
    ("InvalidRequest", "AccessDenied"): ("delete_", "put_object_retention"),  # a locked version
    ("MethodNotAllowed", "InvalidRequest"): ("copy_",),  # from a delete marker
    ("NoSuchVersion", "NoSuchKey"): ("",),  # `null` in an unversioned bucket
}

pytestmark = [
    pytest.mark.full,
    pytest.mark.guarantee("The gateway answers like MinIO, and refuses only missing features"),
    pytest.mark.skipif(minio.PROGRAM is None, reason="minio is not on PATH (conda-forge: minio-server)"),
]


@pytest.fixture(scope="module")
def clients(tmp_path_factory):
    settings = {"replication": "1", "fsync": "no", "dead_after": "5 m", "repair_after": "10 m"}
    with (
        minio.running_minio(tmp_path_factory.mktemp("minio")) as (address, credentials),
        ClusterUnderTest(tmp_path_factory.mktemp("s3"), masters=1, chunk_servers=1, settings=settings) as cluster,
        cluster.client() as client,
        running_gateway(cluster) as gateway,
        Gateway(f"http://{address}", None).boto3(credentials) as theirs,
        gateway.boto3(new_credentials(client, "all", "/", "read,list,write,govern")) as ours,
    ):
        theirs.meta.events.register("before-call.s3", minio.add_md5)
        yield theirs, ours


class Server:
    def __init__(self, s3, bucket):
        self._s3, self._bucket, self._names = s3, bucket, {"null": "null"}

    def answer(self, step, operation, arguments):
        arguments = {"Bucket": self._bucket, **self._resolved(arguments)}
        try:
            if operation.startswith("list_"):
                response = self._s3.get_paginator(operation).paginate(**arguments).build_full_result()
            else:
                response = (self._upload if operation == "upload" else getattr(self._s3, operation))(**arguments)
        except ClientError as error:
            return {"Code": error.response["Error"]["Code"]}
        return self._facts(step, response)

    def _upload(self, **arguments):
        body, target = arguments.pop("Body"), {"Bucket": self._bucket, "Key": arguments["Key"]}
        target["UploadId"] = self._s3.create_multipart_upload(**arguments)["UploadId"]
        parts = [{"PartNumber": 1, "ETag": self._s3.upload_part(**target, PartNumber=1, Body=body)["ETag"]}]
        return self._s3.complete_multipart_upload(**target, MultipartUpload={"Parts": parts})

    def _resolved(self, value):
        if isinstance(value, list):
            return [self._resolved(it) for it in value]
        if isinstance(value, dict):
            return {name: self._resolved(it) for name, it in value.items()}
        return next((own for own, name in self._names.items() if name == value), value)

    def _facts(self, step, response):
        facts = {name: response[name] for name in FACTS if response.get(name)}
        facts |= {name: self._names.setdefault(response[name], f"v{step}") for name in IDS if response.get(name)}
        facts |= {name: [self._facts(step, it) for it in response[name]] for name in LISTS if response.get(name)}
        if response.get("ObjectLockLegalHoldStatus") == "ON":
            facts["is_held"] = True
        return facts | ({"Body": response["Body"].read()} if "Body" in response else {})


def generate(rng, bucket, seen, *, has_locks):
    """Return an operation and its arguments. `seen` has the versions that were ever listed, as (key, name)."""
    key = {"Key": rng.choice(KEYS)}
    versions = [{"Key": it[0], "VersionId": it[1]} for it in rng.sample(seen[-8:], min(3, len(seen)))]
    target = rng.choice([key, *versions])
    mode, until = rng.choice(("GOVERNANCE", "GOVERNANCE", "COMPLIANCE")), START + timedelta(rng.randint(1, 9))
    lock = {"ObjectLockMode": mode, "ObjectLockRetainUntilDate": until} if has_locks and rng.random() < 0.4 else {}
    bypass = {"BypassGovernanceRetention": True} if has_locks and rng.random() < 0.5 else {}
    written = {**key, **lock, "Body": rng.randbytes(rng.randint(3, 9))}
    listed = {"Prefix": rng.choice(("", "d", "d/")), "Delimiter": rng.choice(("", "/")), "MaxKeys": rng.randint(1, 5)}
    choices = [
        *[("put_object", written)] * 3,
        ("upload", written),
        ("copy_object", {**key, **lock, "CopySource": {"Bucket": bucket, **target}}),
        ("get_object", target),
        ("get_object", {**target, "Range": "bytes=1-2"}),
        ("head_object", target),
        *[("delete_object", key), ("delete_object", target | bypass)] * 2,
        ("delete_objects", {"Delete": {"Objects": versions or [key]}, **bypass}),
        ("put_object_tagging", {**target, "Tagging": {"TagSet": [{"Key": "k", "Value": rng.choice("xyz")}]}}),
        ("get_object_tagging", target),
        ("list_object_versions", listed),
        ("list_objects_v2", {}),
        ("get_bucket_versioning", {}),
    ]
    if has_locks:
        choices += [
            ("put_object_retention", {**target, **bypass, "Retention": {"Mode": mode, "RetainUntilDate": until}}),
            ("get_object_retention", target),
            ("put_object_legal_hold", {**target, "LegalHold": {"Status": rng.choice(("ON", "OFF"))}}),
        ]
    else:
        choices += [
            ("put_bucket_versioning", {"VersioningConfiguration": {"Status": it}}) for it in ("Enabled", "Suspended")
        ]
    return rng.choice(choices)


def named_entry(listing, target):
    """Return the kind of the version that a request names: "Versions", "DeleteMarkers", or None if it is missing."""
    for kind in ("Versions", "DeleteMarkers"):
        for entry in listing.get(kind, ()):
            is_named = entry["VersionId"] == target["VersionId"] if "VersionId" in target else entry.get("IsLatest")
            if is_named and entry["Key"] == target.get("Key"):
                return kind
    return None


def is_avoided(operation, arguments, listing, seen):
    """Whether a request would leave the servers in different states."""
    if arguments.get("VersioningConfiguration") == {"Status": "Suspended"}:
        return all(name == "null" for _, name in seen) and intended("s3-suspend-unversioned")
    if operation.startswith("delete_"):
        targets = arguments["Delete"]["Objects"] if "Delete" in arguments else [arguments]
        cases = {(it.get("VersionId"), named_entry(listing, it)) for it in targets}
        differing = {(None, None), (None, "DeleteMarkers"), ("null", "DeleteMarkers")}
        return bool(cases & differing) and intended("s3-delete-markers")
    source = arguments.get("CopySource", {})
    is_self_copy = bool(source) and source["Key"] == arguments["Key"]
    return is_self_copy and source.get("VersionId", "null") == "null" and intended("s3-self-copy")


def differences(theirs, ours):
    """Yield the name and both values of each fact that differs, also in lists of equal length."""
    for name in theirs.keys() | ours.keys():
        if name in LISTS and len(theirs.get(name, ())) == len(ours.get(name, ())):
            for pair in zip(theirs[name], ours[name], strict=True):
                yield from differences(*pair)
        elif theirs.get(name) != ours.get(name):
            yield name, theirs.get(name), ours.get(name)


def is_intended(operation, name, theirs, ours):
    if name == "Code":
        return operation.startswith(CODES.get((theirs, ours), ())) and intended("s3-error-codes")
    if name == "ETag":  # MinIO computes a new one for the copy of a multipart object
        return "-" in (ours or "") and "-" not in (theirs or "-") and intended("s3-copy-etag")
    if operation.startswith("delete_") and name in ("DeleteMarker", *IDS):
        return theirs is None and intended("s3-delete-markers")
    if name in IDS:
        is_added = theirs is None and (name == "CopySourceVersionId" or operation.endswith(CHANGES))
        return (is_added or (theirs, ours) == ("null", None)) and intended("s3-version-headers")
    return False


@pytest.mark.parametrize("seed", seeds(6))
def test_versions_and_locks_behave_as_in_minio(clients, seed):
    rng, bucket, has_locks = random.Random(seed), f"bucket-{seed}", seed % 3 == 2
    servers, seen, transcript, listing = [Server(s3, bucket) for s3 in clients], [], [], {}

    def compare(step, operation, arguments):
        theirs, ours = (server.answer(step, operation, arguments) for server in servers)
        found = [it for it in differences(theirs, ours) if not is_intended(operation, *it)]
        assert not found, "\n".join((f"SEED={seed}", *transcript, f"{operation} (fact, MinIO, dfs): {found}"))
        return ours

    compare(0, "create_bucket", {"ObjectLockEnabledForBucket": has_locks})
    for step in range(STEPS):
        operation, arguments = generate(rng, bucket, seen, has_locks=has_locks)
        if not is_avoided(operation, arguments, listing, seen):
            transcript.append(f"{step}: {operation} {arguments}")
            compare(step, operation, arguments)
            listing = compare(step, "list_object_versions", {})
            found = [(it["Key"], it["VersionId"]) for entries in listing.values() for it in entries]
            seen += [it for it in found if it not in seen]

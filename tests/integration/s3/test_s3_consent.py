"""Through the gateway, compliance mode needs the administrator's consent."""

from datetime import UTC, datetime, timedelta

import pytest
from botocore.exceptions import ClientError

from dfs.testing.cluster import ClusterUnderTest
from tests.support.frontends.s3 import new_credentials, running_gateway
from tests.support.in_process.commands import Dfs

pytestmark = pytest.mark.long

REMEDY = "versions set /backups --allow-compliance 30d"


def compliance_requests(s3):
    until, target = datetime.now(UTC) + timedelta(days=30), {"Bucket": "backups", "Key": "k"}
    locked = {**target, "ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": until}
    default = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 30}}}
    s3.put_object(**target, Body=b"x")
    upload = {**target, "UploadId": s3.create_multipart_upload(**locked)["UploadId"]}
    parts = [{"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"x")["ETag"]}]
    return [
        lambda: s3.put_object_retention(**target, Retention={"Mode": "COMPLIANCE", "RetainUntilDate": until}),
        lambda: s3.put_object(**locked, Body=b"x"),
        lambda: s3.put_object(**locked, Body=bytes(3 << 20)),
        lambda: s3.copy_object(**locked | {"Key": "copy"}, CopySource=target),
        lambda: s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts}),
        lambda: s3.put_object_lock_configuration(Bucket="backups", ObjectLockConfiguration=default),
    ]


def test_each_refusal_names_a_command_that_permits_the_request(tmp_path):
    settings = {"replication": "1", "compliance_consent": "yes"}
    with (
        ClusterUnderTest(tmp_path, masters=1, chunk_servers=1, settings=settings) as cluster,
        cluster.client() as client,
        running_gateway(cluster) as gateway,
        gateway.boto3(new_credentials(client, "backup", "/", "read,list,write")) as s3,
    ):
        s3.create_bucket(Bucket="backups", ObjectLockEnabledForBucket=True)
        requests = compliance_requests(s3)
        for request in requests:
            with pytest.raises(ClientError, match=rf"\(AccessDenied\).*`dfs {REMEDY}`"):
                request()
        assert b"compliance mode for 30 days" in Dfs(client)(*REMEDY.split())
        for request in requests:
            request()

"""The gateway and the dashboard do not fill the disks with uploads that a quota refuses."""

import os

import pytest

from tests.support.frontends.s3 import error_code, new_credentials, running_gateway

pytestmark = pytest.mark.long

DATA = os.urandom(500_000)


def stored_count(cluster):
    """Return how often the disks hold `DATA`. Other large files, such as metadata backups, can appear at any time."""
    files = [path for server in cluster.config.chunk_servers for disk in server.data_dirs for path in disk.rglob("*")]
    large = [path for path in files if path.is_file() and path.stat().st_size >= len(DATA)]
    return sum(path.read_bytes().count(DATA[:64]) for path in large)


def test_the_dashboard_stores_nothing_of_an_upload_that_exceeds_its_quota(cluster, client, operator, home):
    version = client.put(b"old", f"{home}/old").version
    client.quotas.set(home, stored_size=len(DATA))
    before = stored_count(cluster)
    assert operator.send("PUT", "/api/file", DATA, path=f"{home}/new/f").status == 507
    assert operator.send("PUT", "/api/file", DATA, path=f"{home}/old", version=version).status == 507
    assert stored_count(cluster) <= before


def test_the_gateway_stores_only_the_first_of_many_refused_puts(cluster, client):
    credentials = new_credentials(client, "refused", "/refused")
    client.quotas.set("/refused", stored_size=30 * len(DATA))
    filler = client.put(DATA * 10, "/refused/filler")
    with running_gateway(cluster) as gateway, gateway.boto3(credentials) as s3:
        before = stored_count(cluster)
        assert before >= 10 * filler.replication
        for number in range(30):
            assert error_code(s3.put_object, Bucket="refused", Key=f"k{number}", Body=DATA) == "QuotaExceeded"
        assert stored_count(cluster) <= before + filler.replication
        s3.delete_object(Bucket="refused", Key="filler")
        s3.put_object(Bucket="refused", Key="k", Body=DATA)

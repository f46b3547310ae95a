"""Compare the S3 gateway with MinIO: statuses, error codes, headers and bodies for generated requests.

SEEDS=500 runs more sequences and SEED=7 repeats one. A failure prints the requests up to the first difference.
"""

import random

import pytest

from dfs.testing.cluster import ClusterUnderTest
from tests.differential.differences import sampled_seeds
from tests.differential.s3_calls import PART_SIZE, Generator
from tests.differential.s3_comparison import Comparison
from tests.differential.s3_endpoint import ENCODINGS, Call, Endpoint, checksum
from tests.support.frontends import minio
from tests.support.frontends.certificate import write_certificate
from tests.support.frontends.s3 import new_credentials, running_gateway

STEPS = 60
TRANSPORTS = {  # the settings of the cluster behind each
    "http": {"fsync": "no"},  # the gateway reaches the chunk server through its Unix socket
    "https": {"fsync": "yes", "encrypt": "yes", "local_reads": "no"},  # through TLS, which enables direct I/O
}

pytestmark = [
    pytest.mark.long,
    pytest.mark.guarantee("The gateway answers like MinIO, and refuses only missing features"),
    pytest.mark.skipif(minio.PROGRAM is None, reason="minio is not on PATH (conda-forge: minio-server)"),
]


@pytest.fixture(scope="module", params=TRANSPORTS)
def endpoints(request, tmp_path_factory):
    settings = {"replication": "1", "dead_after": "5 m", "repair_after": "10 m", **TRANSPORTS[request.param]}
    certificate, options = None, []
    if request.param == "https":
        certificate, private_key = write_certificate(tmp_path_factory.mktemp("tls"))
        options = ["--certificate", certificate, "--private-key", private_key]
    with (
        minio.running_minio(tmp_path_factory.mktemp("minio")) as reference,
        ClusterUnderTest(tmp_path_factory.mktemp("s3"), masters=1, chunk_servers=1, settings=settings) as cluster,
        cluster.client() as client,
    ):
        credentials = new_credentials(client, "all", "/s3")
        with running_gateway(cluster, "--root", "/s3", *options) as gateway:
            yield Endpoint(*reference), Endpoint(gateway.address, credentials, certificate)


@pytest.mark.parametrize("seed", sampled_seeds(10))
def test_the_gateway_answers_like_minio(endpoints, seed):
    comparison, transcript = Comparison(*endpoints), []
    for call in Generator(seed, f"bucket-{seed}").calls(STEPS):
        transcript.append(str(call))
        if differences := comparison.differences(call):
            lines = [f"{name}: MinIO {theirs!r}, dfs {ours!r}" for name, (theirs, ours) in sorted(differences.items())]
            pytest.fail("\n".join((f"SEED={seed} differs at the last request:", *transcript, *lines)), pytrace=False)


@pytest.mark.parametrize(("number", "encoding"), list(enumerate(ENCODINGS)))
def test_a_large_object_is_stored_and_refused_as_by_minio(endpoints, number, encoding):
    """Few generated requests have a body that is streamed."""
    comparison, bucket, body = Comparison(*endpoints), f"large-{number}", random.Random(number).randbytes(PART_SIZE + 7)
    headers = {"x-amz-checksum-crc32": checksum("crc32", body)}
    assert not comparison.differences(Call("CreateBucket", "PUT", bucket))
    for sent in body, body[:-1]:
        assert not comparison.differences(Call("PutObject", "PUT", bucket, "key", {}, headers, sent, encoding))
        assert endpoints[1].send(Call("GetObject", "GET", bucket, "key"))[2] == body
        assert not comparison.differences(Call("GetObject", "GET", bucket, "key"))

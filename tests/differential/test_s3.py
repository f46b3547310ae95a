"""Compare the S3 gateway with MinIO: statuses, error codes, headers and bodies for generated requests.

SEEDS=500 runs more sequences and SEED=7 repeats one. A failure prints the requests up to the first difference.
"""

import pytest

from dfs.testing.cluster import ClusterUnderTest
from tests.differential.differences import sampled_seeds
from tests.differential.s3_calls import Generator
from tests.differential.s3_comparison import Comparison
from tests.differential.s3_endpoint import Endpoint
from tests.support.frontends import minio
from tests.support.frontends.s3 import new_credentials, running_gateway

STEPS = 60

pytestmark = [
    pytest.mark.long,
    pytest.mark.guarantee("The gateway answers like MinIO, and refuses only missing features"),
    pytest.mark.skipif(minio.PROGRAM is None, reason="minio is not on PATH (conda-forge: minio-server)"),
]


@pytest.fixture(scope="module")
def endpoints(tmp_path_factory):
    settings = {"replication": "1", "fsync": "no", "dead_after": "5 m", "repair_after": "10 m"}
    with (
        minio.running_minio(tmp_path_factory.mktemp("minio")) as reference,
        ClusterUnderTest(tmp_path_factory.mktemp("s3"), masters=1, chunk_servers=1, settings=settings) as cluster,
        cluster.client() as client,
    ):
        credentials = new_credentials(client, "all", "/s3")
        with running_gateway(cluster, "--root", "/s3") as gateway:
            yield Endpoint(*reference), Endpoint(gateway.address, credentials)


@pytest.mark.parametrize("seed", sampled_seeds(10))
def test_the_gateway_answers_like_minio(endpoints, seed):
    comparison, transcript = Comparison(*endpoints), []
    for call in Generator(seed, f"bucket-{seed}").calls(STEPS):
        transcript.append(str(call))
        if differences := comparison.differences(call):
            lines = [f"{name}: MinIO {theirs!r}, dfs {ours!r}" for name, (theirs, ours) in sorted(differences.items())]
            pytest.fail("\n".join((f"SEED={seed} differs at the last request:", *transcript, *lines)), pytrace=False)

"""The options of `dfs s3` for operators: chosen credentials, virtual hosts, health checks and renewed certificates."""

import io
import json
import shutil
import socket
import ssl
import subprocess
import sys
from urllib.parse import urlsplit

import minio
import pytest
import urllib3
from botocore.credentials import Credentials

from dfs.s3.credentials import ID_VARIABLE, SECRET_VARIABLE
from dfs.s3.health import LIVENESS_PATHS, READINESS_PATHS
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.frontends.certificate import write_certificate
from tests.support.frontends.s3 import REGION, Gateway, error_code, running_gateway

pytestmark = pytest.mark.long
WAIT_S = 60
DOMAIN = "s3.dfs.test"
ADMIN = Credentials("admin", "100% 'admin' #pässword")
READER = Credentials("app/reader", "AB" * 16)  # the secret has the form of a generated ID
LEAVER = Credentials("leaver", "leaver-secret")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ClusterUnderTest(tmp_path_factory.mktemp("s3"), masters=1, chunk_servers=1) as made:
        yield made


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.client() as made:
        yield made


@pytest.fixture(scope="module")
def log_file(tmp_path_factory):
    return tmp_path_factory.mktemp("log") / "gateway.log"


@pytest.fixture(scope="module")
def gateway(cluster, client, log_file):
    file, text = log_file.with_name("credentials"), ""
    for name, rights, chosen in (("reader", "read,list", READER), ("leaver", "read,list,write", LEAVER)):
        client.keys.create(name, "/s3", rights)
        text += f"[{name}]\r\naccess_key_id = {chosen.access_key}\r\nsecret_access_key = {chosen.secret_key}\r\n"
    file.write_bytes(text.encode("utf-16"))
    options = "--root", "/s3", "--credentials", str(file), "--domain", DOMAIN, "--cors", "https://app.test"
    variables = f"{ID_VARIABLE}={ADMIN.access_key}", f"{SECRET_VARIABLE}={ADMIN.secret_key}"
    launcher = "env", *variables, "sh", "-c", 'exec "$@" 2>"$0"', str(log_file)
    with running_gateway(cluster, *options, launcher=launcher) as made:
        yield made


@pytest.fixture
def named(gateway, monkeypatch):
    """The gateway under its domain. In this process, every name resolves to the loopback address."""
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *rest, **options: resolve("127.0.0.1", *rest, **options))
    return Gateway(gateway.url.replace("127.0.0.1", DOMAIN), gateway.process)


def fetch(gateway, url, method="GET", body=b"", **headers):
    parts = urlsplit(url)
    return gateway.send(method, f"{parts.path}?{parts.query}", body, {"Host": parts.netloc, **headers})


def make_public(s3, bucket):
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{bucket}/*"}
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))


def test_chosen_credentials_have_the_rights_and_the_name_of_their_key(gateway, client, log_file):
    with gateway.boto3(ADMIN) as admin, gateway.boto3(READER) as reader:
        admin.create_bucket(Bucket="chosen")
        admin.put_object(Bucket="chosen", Key="k", Body=b"data")
        assert reader.get_object(Bucket="chosen", Key="k")["Body"].read() == b"data"
        assert error_code(reader.delete_object, Bucket="chosen", Key="k") == "AccessDenied"
    swapped, wrong = Credentials(READER.secret_key, READER.access_key), Credentials("admin", "wrong")
    assert gateway.send_signed(swapped, "GET", "/chosen/swapped")[1] == "InvalidAccessKeyId"
    assert gateway.send_signed(wrong, "GET", "/chosen/wrong")[1] == "SignatureDoesNotMatch"
    [key] = [key for key in client.keys.list() if key.name == "s3-admin"]
    line = f"key=s3-admin key_id={key.key_id.hex()} operation=GetObject bucket=chosen object=wrong status=403"
    wait_until(
        lambda: line in log_file.read_text() and "object=swapped" in log_file.read_text(), WAIT_S, "both are logged"
    )
    assert not [it for it in (ADMIN, READER, LEAVER) if it.secret_key.lower() in log_file.read_text().lower()]


def test_a_revocation_ends_signed_and_anonymous_access_and_the_doctor_reports_it(gateway, cluster, client):
    with gateway.boto3(LEAVER) as s3:
        s3.create_bucket(Bucket="left")
        s3.put_object(Bucket="left", Key="k", Body=b"data")
        make_public(s3, "left")
    assert gateway.send("GET", "/left/k") == (200, "", b"data")
    client.keys.revoke("leaver")
    wait_until(lambda: gateway.send("GET", "/left/k")[0] == 403, WAIT_S, "anonymous access ends")
    wait_until(
        lambda: gateway.send_signed(LEAVER, "GET", "/left/k")[1] == "InvalidAccessKeyId", WAIT_S, "signed access ends"
    )
    command = [sys.executable, "-P", "-m", "dfs", "--config", str(cluster.config_path), "doctor", "--json"]
    findings = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout)["findings"]
    assert [it["where"] for it in findings if it["code"] == "bucket_setting_inactive"] == ["/s3/left"]


@pytest.mark.parametrize("bucket", ["virtual", "with.two.dots"])
def test_boto3_with_virtual_hosts(named, client, bucket):
    base, key = named.url.replace("://", f"://{bucket}."), "minio/health/live"
    with named.boto3(ADMIN, s3={"addressing_style": "virtual"}, signature_version="s3v4") as s3:
        s3.create_bucket(Bucket=bucket)
        s3.put_object(Bucket=bucket, Key="a b", Body=b"data")
        s3.copy_object(Bucket=bucket, Key=key, CopySource={"Bucket": bucket, "Key": "a b"})
        assert [it["Key"] for it in s3.list_objects_v2(Bucket=bucket)["Contents"]] == ["a b", key]
        upload = {"Bucket": bucket, "Key": "parts"}
        upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
        parts = [{"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"data")["ETag"]}]
        assert s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})["Location"] == "/parts"
        assert bucket in [it["Name"] for it in s3.list_buckets()["Buckets"]]
        assert client.read_file(f"/s3/{bucket}/{key}")[1] == b"data"
        assert fetch(named, f"{base}/{key}")[0] == 403
        make_public(s3, bucket)
        assert fetch(named, f"{base}/{key}") == (200, "", b"data")
    for version in ("s3v4", "s3"):
        with named.boto3(READER, s3={"addressing_style": "virtual"}, signature_version=version) as s3:
            url = s3.generate_presigned_url("get_object", {"Bucket": bucket, "Key": "a b"})
            assert (url.startswith(f"{base}/a%20b?"), fetch(named, url)) == (True, (200, "", b"data"))
            assert fetch(named, url.replace(bucket, "other"))[1] == "SignatureDoesNotMatch"
            listing = s3.generate_presigned_url("list_objects", {"Bucket": bucket})
            assert f"<Name>{bucket}</Name>".encode() in fetch(named, listing)[2]
    for origin, status in (("https://app.test", 200), ("https://other.test", 403)):
        headers = {"Origin": origin, "Access-Control-Request-Method": "PUT"}
        assert fetch(named, f"{base}/k", "OPTIONS", **headers)[0] == status


@pytest.mark.parametrize("version", ["s3v4", "s3"])
def test_a_form_for_a_virtual_host_returns_its_location(named, client, version):
    client.make_directory("/s3/uploads", parents=True)
    with named.boto3(ADMIN, s3={"addressing_style": "virtual"}, signature_version=version) as s3:
        form = s3.generate_presigned_post("uploads", f"{version} form")
    with urllib3.PoolManager(retries=False) as pool:
        response = pool.request("POST", form["url"], fields={**form["fields"], "file": ("name", b"data")})
    location = f"{named.url.replace('://', '://uploads.')}/{version}%20form"
    assert (response.status, response.headers["Location"]) == (204, location)
    assert client.read_file(f"/s3/uploads/{version} form")[1] == b"data"


def test_minio_py_with_virtual_hosts(named, client):
    client.make_directory("/s3/hosted")
    with urllib3.PoolManager() as pool:
        secrets = {"access_key": ADMIN.access_key, "secret_key": ADMIN.secret_key}
        s3 = minio.Minio(named.address, **secrets, secure=False, region=REGION, http_client=pool)
        s3.enable_virtual_style_endpoint()
        s3.put_object("hosted", "k", io.BytesIO(b"data"), 4)
        url = s3.presigned_get_object("hosted", "k")
        assert (url.startswith(f"http://hosted.{DOMAIN}"), fetch(named, url)[2]) == (True, b"data")


def test_a_virtual_host_outside_the_domain_is_refused(gateway):
    status, _, content = gateway.send_signed(ADMIN, "PUT", "/a/k", b"data", {"Host": "photos.127.0.0.1"})
    assert (status, b"--domain" in content) == (501, True)


def test_probes_are_not_logged_and_do_not_hide_objects(gateway, client, log_file):
    for path in LIVENESS_PATHS | READINESS_PATHS:
        for method in ("GET", "HEAD"):
            wait_until(lambda: gateway.send(method, path)[0] == 200, WAIT_S, f"{path} succeeds")  # noqa: B023
    client.put(b"object", "/s3/-/live", parents=True)
    assert gateway.send_signed(READER, "GET", "/-/live") == (200, "", b"object")
    wait_until(lambda: "object=live " in log_file.read_text(), WAIT_S, "the signed request is logged")
    assert (log_file.read_text().count("object=live "), "bucket=minio" in log_file.read_text()) == (1, False)


@pytest.mark.skipif(not shutil.which("mc"), reason="needs MinIO's mc")
def test_mc_ready(gateway, tmp_path):
    if b"MinIO" not in subprocess.run(["mc", "--version"], capture_output=True, check=False).stdout:
        pytest.skip("mc is Midnight Commander")
    environ = {**gateway.environment(ADMIN), "MC_HOST_dfs": gateway.url}
    subprocess.run(["mc", "--config-dir", str(tmp_path), "ready", "dfs"], env=environ, check=True, timeout=60)


def test_a_renewed_certificate_is_served_without_a_restart(cluster, tmp_path):
    (tmp_path / "new").mkdir()
    old, new = write_certificate(tmp_path), write_certificate(tmp_path / "new")
    with running_gateway(cluster, "--certificate", str(old[0]), "--private-key", str(old[1])) as secure:
        address = "127.0.0.1", urlsplit(secure.url).port
        assert ssl.get_server_certificate(address) == old[0].read_text() != new[0].read_text()
        for source, target in zip(new, old, strict=True):
            source.rename(target)
        wait_until(
            lambda: ssl.get_server_certificate(address) == old[0].read_text(), WAIT_S, "the new certificate is served"
        )

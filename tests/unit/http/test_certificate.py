"""A renewed certificate is used for new connections, and a broken one is not."""

import ssl
from contextlib import suppress
from unittest import mock

import pytest
from cryptography.hazmat.primitives import serialization

from dfs.errors import ConfigError
from dfs.http import certificate
from dfs.http.certificate import CertificateFiles, RenewableContext
from tests.support.frontends.certificate import write_certificate


@pytest.fixture
def pairs(tmp_path):
    """The paths of the certificate and of the private key, in the directories `old` and `new`."""
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    return write_certificate(tmp_path / "old"), write_certificate(tmp_path / "new")


@pytest.fixture
def log(monkeypatch):
    monkeypatch.setattr(certificate, "log", mock.Mock())
    return certificate.log


def connected_client(context, server_name):
    trusting, up, down = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.MemoryBIO(), ssl.MemoryBIO()
    trusting.check_hostname, trusting.verify_mode = False, ssl.CERT_NONE
    client = trusting.wrap_bio(down, up, server_hostname=server_name)
    for side in (client, context.wrap_bio(up, down, server_side=True)) * 3:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return client


def presented(context, server_name):
    """Return the certificate that a client receives in a handshake, in PEM format."""
    return ssl.DER_cert_to_PEM_cert(connected_client(context, server_name).getpeercert(binary_form=True))


def test_the_server_chooses_the_fastest_suite(pairs):
    tls = RenewableContext(CertificateFiles(*pairs[0]).current)
    assert connected_client(tls.listening, None).cipher()[0] == "TLS_AES_128_GCM_SHA256"


@pytest.mark.parametrize("server_name", [None, "s3.example.com"])
def test_a_handshake_presents_the_latest_certificate(pairs, server_name):
    old, new = pairs
    tls = RenewableContext(CertificateFiles(*old).current)
    listening = tls.listening
    assert presented(listening, server_name) == old[0].read_text()
    tls.renew(CertificateFiles(*new).current)
    assert presented(listening, server_name) == new[0].read_text()


@pytest.mark.parametrize("first", [0, 1])
def test_files_that_are_replaced_one_after_the_other_are_loaded_when_they_match(pairs, log, first):
    old, new = pairs
    files, expected = CertificateFiles(*old), CertificateFiles(*new).current
    before = files.current
    assert not files.reload()
    new[first].rename(old[first])
    assert (files.reload(), files.reload(), files.current) == (False, False, before)
    new[1 - first].rename(old[1 - first])
    assert (files.reload(), files.reload(), files.current) == (True, False, expected)
    assert (log.warning.call_count, log.info.call_count) == (1, 1)


def test_a_swapped_symbolic_link_is_followed(pairs, tmp_path):
    (tmp_path / "..data").symlink_to("old")
    for path in pairs[0]:
        (tmp_path / path.name).symlink_to(f"..data/{path.name}")
    files = CertificateFiles(*(tmp_path / path.name for path in pairs[0]))
    (tmp_path / "..data_tmp").symlink_to("new")
    (tmp_path / "..data_tmp").rename(tmp_path / "..data")
    assert files.reload()
    assert files.current == CertificateFiles(*pairs[1]).current


def protect(path):
    key = serialization.load_pem_private_key(path.read_bytes(), None)
    encryption = serialization.BestAvailableEncryption(b"password")
    path.write_bytes(key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption))


@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        (lambda path: path.unlink(), "No such file"),
        (lambda path: path.write_bytes(b""), "PEM format"),
        (lambda path: path.write_bytes(path.read_bytes()[:100]), "PEM format"),
        (lambda path: path.write_bytes(bytes(certificate.FILE_SIZE_MAX + 1)), "larger than"),
        (protect, "password"),
    ],
)
def test_a_broken_key_keeps_the_old_certificate_and_is_logged_once(pairs, log, damage, cause):
    files, key = CertificateFiles(*pairs[0]), pairs[0][1]
    before = files.current
    for count in (1, 2):
        damage(key)
        assert (files.reload(), files.reload(), files.current) == (False, False, before)
        assert log.warning.call_count == count
        assert cause in log.warning.call_args.kwargs["reason"]
        with pytest.raises(ConfigError, match=cause):
            CertificateFiles(*pairs[0])
        key.write_bytes(before.private_key)
        assert not files.reload()


def test_one_file_may_hold_both_the_certificate_and_the_key(pairs, tmp_path):
    both = tmp_path / "both.pem"
    both.write_bytes(b"".join(path.read_bytes() for path in pairs[0]).replace(b"\n", b"\r\n"))
    assert presented(CertificateFiles(both, None).current.context(), None) == pairs[0][0].read_text()

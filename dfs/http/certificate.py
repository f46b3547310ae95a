"""The certificate of an HTTPS server, which is replaced when its files change.

Only the supervisor reads the files. It passes each valid pair to the workers, so all of them present the same
certificate, and a worker can be restarted while the files are broken.
"""

import os
import ssl
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dfs.errors import ConfigError
from dfs.net.security.tls import prefer_fastest_suite
from dfs.runtime.log import get_logger
from dfs.system.syscalls import memfd_create

FILE_SIZE_MAX: Final = 2**20  # bytes; a chain has a few thousand

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Certificate:
    """A certificate chain and its private key, in PEM format."""

    chain: bytes
    private_key: bytes = field(repr=False)

    def context(self) -> ssl.SSLContext:
        """Return a server context; raise `OSError`, or `ConfigError` if the key needs a password."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        prefer_fastest_suite(context)
        with _as_file(self.chain) as chain, _as_file(self.private_key) as private_key:
            context.load_cert_chain(chain, private_key, _refuse_password)
        return context


class CertificateFiles:
    """`current` is the last valid content of the files. Without `private_key`, the key is in the chain's file."""

    def __init__(self, chain: Path, private_key: Path | None) -> None:
        self._chain, self._private_key = chain, private_key
        self._logged = ""  # the failure that lasts
        self.current = self._load(None)

    def reload(self) -> bool:
        """Return whether `current` has changed. This compares content, because a renewal may keep a file's time."""
        try:
            found = self._load(self.current)
        except ConfigError as error:
            if error.message != self._logged:
                log.warning("certificate_ignored", reason=error.message, action="keeping the previous certificate")
            self._logged = error.message
            return False
        self._logged = ""
        if found == self.current:
            return False
        self.current = found
        log.info("certificate_reloaded", file=str(self._chain))
        return True

    def _load(self, known: Certificate | None) -> Certificate:
        chain = _read(self._chain)
        found = Certificate(chain, chain if self._private_key is None else _read(self._private_key))
        try:
            if found != known:
                found.context()
        except OSError as error:
            reason = "they must be in PEM format and match" if isinstance(error, ssl.SSLError) else error.strerror
            raise ConfigError(f"cannot load the certificate {self._chain} and its private key: {reason}") from None
        return found


class RenewableContext:
    """`listening` is the context of a listening socket. Each handshake on it presents the latest certificate."""

    def __init__(self, certificate: Certificate) -> None:
        self.listening = self._latest = certificate.context()
        self.listening.sni_callback = self._select  # OpenSSL also calls it if the client sends no name

    def renew(self, certificate: Certificate) -> None:
        """Use another certificate for new connections. Any thread may call this."""
        self._latest = certificate.context()

    def _select(self, connection: ssl.SSLSocket | ssl.SSLObject, _name: str | None, _context: object) -> None:
        connection.context = self._latest


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            content = file.read(FILE_SIZE_MAX + 1)
    except OSError as error:
        raise ConfigError(f"cannot load the certificate: {path} cannot be read: {error.strerror}") from None
    if len(content) > FILE_SIZE_MAX:
        raise ConfigError(f"cannot load the certificate: {path} is larger than {FILE_SIZE_MAX} bytes")
    return content


@contextmanager
def _as_file(content: bytes) -> Iterator[str]:
    """Yield a path, because `ssl` loads nothing from memory. On Linux, the content reaches no disk."""
    if sys.platform == "linux":
        with os.fdopen(memfd_create("dfs-https"), "wb") as file:
            file.write(content)
            file.flush()
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        with tempfile.NamedTemporaryFile() as file:
            file.write(content)
            file.flush()
            yield file.name


def _refuse_password() -> str:
    raise ConfigError("the private key is protected by a password; remove it with `openssl pkey`")

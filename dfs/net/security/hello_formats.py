"""Whether a process dials and accepts TLS or plaintext.

Every daemon accepts TLS, and with `encrypt = yes` nothing else. A process without that setting dials plaintext until a
daemon asks it for TLS. No process falls back from TLS to plaintext.
"""

from typing import Final

LEVEL_UNKNOWN: Final = 0


class HelloFormats:
    """The kinds of connection of one key. `encrypt` is the setting of that name."""

    def __init__(self, *, encrypt: bool = False) -> None:
        self.encrypt = encrypt
        self.dials_tls = encrypt  # becomes true when a daemon refuses plaintext

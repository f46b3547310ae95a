"""Authentication and encryption: secrets, access keys, tokens, the handshake and TLS."""

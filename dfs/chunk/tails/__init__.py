"""Open tails: the last chunk of a file under record append, which accepts records until it is sealed."""

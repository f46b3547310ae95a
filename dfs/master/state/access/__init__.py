"""The authorization of the requests of access keys."""

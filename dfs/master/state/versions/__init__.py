"""File versions: the versioned directories, their histories, and the rule for what is kept."""

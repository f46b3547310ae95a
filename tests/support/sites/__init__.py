"""Two clusters in network namespaces, one of which mirrors a directory of the other."""

"""The chunk server: stores chunk replicas on local disks and serves reads and writes."""

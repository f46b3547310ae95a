"""The disks of a chunk server and the replicas on them."""

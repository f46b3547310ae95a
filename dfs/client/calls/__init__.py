"""Groups of requests to the masters, from which `DfsClient` is built."""

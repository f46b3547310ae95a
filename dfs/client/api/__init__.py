"""The API namespaces of `DfsClient`, one module for each attribute such as `client.snapshots` or `client.quotas`."""

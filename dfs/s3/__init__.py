"""The S3 gateway: a stateless client of the cluster that serves directories as buckets (docs/reference/s3.md)."""

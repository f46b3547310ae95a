"""The S3 gateway: a stateless client of the cluster that serves directories as buckets (docs/guide/s3.md)."""

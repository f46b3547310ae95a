"""S3's requests, signatures, checksums, documents and errors."""

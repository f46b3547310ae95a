"""The S3 metadata and tags of files in their stored and portable forms, for gateways, mounts and `dfs sync`. Pure."""

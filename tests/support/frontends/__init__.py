"""The S3 gateway, the dashboard and the programs that tests run against them."""

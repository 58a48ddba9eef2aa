"""The benchmark of small S3 objects: `scripts/bench --s3`."""

"""The Python package, on a local cluster with TLS and credentials."""

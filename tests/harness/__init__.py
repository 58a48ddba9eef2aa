"""What all scenarios share: a sandbox, clusters in it, faults, and processes that use mounts."""

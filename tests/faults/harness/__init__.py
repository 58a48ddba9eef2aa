"""What all fault tests share: a cluster, its faults, and processes that use its mounts."""

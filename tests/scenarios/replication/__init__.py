"""Replicas and the disks of chunk daemons."""

"""Snapshots, trash, versions and quotas."""

"""Quotas of directories, users and groups."""

"""Backups of the metadata."""

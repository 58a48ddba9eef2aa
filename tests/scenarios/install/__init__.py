"""Packages, containers and builds from source."""

"""Tests of the real programs, in a folder for each feature."""

"""Tests that cut, pause and kill parts of a real cluster. See docs/TESTING.md."""

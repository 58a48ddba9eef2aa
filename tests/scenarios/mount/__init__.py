"""The mount and its kernel interface."""

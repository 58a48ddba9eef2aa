"""The disk cache of a mount."""

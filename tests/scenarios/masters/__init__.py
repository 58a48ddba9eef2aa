"""The group of masters and its storage."""

"""The bytes and sizes that programs get while several mounts change one file."""

"""Writes the files that configure a cluster."""

import json
import os


def toml(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key} = {toml(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(toml, value)) + "]"
    return json.dumps(value, default=str)


def write_settings(path, settings):
    """Leaves out the keys whose value is None."""
    lines = (f"{key} = {toml(value)}\n" for key, value in settings.items() if value is not None)
    path.write_text("".join(lines))
    return path


def write_key(path):
    path.touch(0o600)
    path.write_text(os.urandom(32).hex())
    return path

"""Reduces JSON to its keys and types, and compares those with a record and with the documented schemas.

A *shape* maps each path in a value to its types, as in {"$.nodes.[].rack": "string"}. The items of an array
share one path. A key that only some of them have also has the type "absent".
"""

import json
from collections import defaultdict

TYPES = {dict: "object", list: "array", str: "string", bool: "boolean", int: "integer", float: "number"}
# Whether these keys are null depends on timing or on the machine, so null counts as their other type.
UNSTEADY = dict.fromkeys(["clock_offset_ms", "max_level", "read_micros", "write_micros"], "integer")
UNSTEADY |= {"latency_micros": "integer", "fix": "string"}


def sorted_object(pairs):
    keys = [key for key, _ in pairs]
    assert keys == sorted(set(keys)), "the keys are not in alphabetical order"
    return dict(pairs)


def parse(text):
    """The layout of a command's output, and its values."""
    if text.startswith(("{\n", "[")):
        return "indented", [json.loads(text, object_pairs_hook=sorted_object)]
    if text.startswith("{"):
        return "lines", [json.loads(line, object_pairs_hook=sorted_object) for line in text.splitlines()]
    return "text" if text else "empty", []


def shape_of(values):
    types = defaultdict(set)

    def add(path, values):
        null = UNSTEADY.get(path.rpartition(".")[2], "null")
        for value in values:
            types[path].add(TYPES.get(type(value), null))

        if items := [item for value in values if isinstance(value, list) for item in value]:
            add(f"{path}.[]", items)

        objects = [value for value in values if isinstance(value, dict)]
        for key in set().union(*objects):
            add(f"{path}.{key}", [value[key] for value in objects if key in value])
            if any(key not in value for value in objects):
                types[f"{path}.{key}"].add("absent")

    add("$", values)
    return {path: " ".join(sorted(names)) for path, names in sorted(types.items())}


class Catalog:
    """The output of `dfs json-schema`, from which the reference page is generated."""

    def __init__(self, catalog):
        self.commands = catalog["commands"]
        self.types = catalog["$defs"]

    def command_of(self, line):
        return max((name for name in self.commands if f"{line} ".startswith(f"{name} ")), key=len)

    def _alternatives(self, name, schema):
        if "$ref" in schema:
            name = schema["$ref"].rpartition("/")[2]
            return self._alternatives(name, self.types[name])
        if "anyOf" in schema:
            return [found for option in schema["anyOf"] for found in self._alternatives(name, option)]
        return [(name, schema)]

    def check(self, command, shape):
        """The shape must be as documented. Returns the field at each path, such as Node.rack."""
        fields = {}

        def visit(path, field, documented):
            fields[path] = field
            for kind in set(shape[path].split()) - {"absent"}:
                matches = [
                    found for found in self._alternatives(field, documented) if kind in found[1]["type"]
                ]
                assert matches, f"dfs {command}: {path} is not documented as {kind}"
                name, schema = matches[0]

                if kind == "array" and f"{path}.[]" in shape:
                    visit(f"{path}.[]", f"{name}.[]", schema["items"])
                if kind == "object":
                    visit_keys(path, name, schema)

        def visit_keys(path, name, schema):
            for below in shape:
                parent, _, key = below.rpartition(".")
                if parent == path:
                    documented = schema.get("properties", {}).get(key, schema.get("additionalProperties"))
                    assert documented, f"dfs {command}: {below} is not documented"
                    visit(below, f"{name}.{key}", documented)

        if shape:
            visit("$", command, self.commands[command]["schema"])
        return fields

    def fields(self, commands):
        """Every documented key of these commands, and the items of every array."""
        pending = [(name, self.commands[name].get("schema")) for name in commands]
        fields = set()
        while pending:
            field, documented = pending.pop()
            if documented and field not in fields:
                fields.add(field)
                for name, schema in self._alternatives(field, documented):
                    pending.append((f"{name}.[]", schema.get("items")))
                    pending += [
                        (f"{name}.{key}", below) for key, below in schema.get("properties", {}).items()
                    ]
        return fields

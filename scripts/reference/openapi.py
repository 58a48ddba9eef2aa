"""The OpenAPI description of the console's calls, as the gateway prints it."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

PAGE = "openapi.json"

Object = dict[str, Any]


def generate(programs: Path) -> str:
    return subprocess.check_output([programs / "dfs-gateway", "--openapi"], encoding="utf-8", timeout=60)


def load(programs: Path) -> Object:
    return dict(json.loads(generate(programs)))


def operations(description: Object) -> Iterator[tuple[str, str, Object]]:
    """Each with its method and its path."""
    for path, methods in description["paths"].items():
        for method, operation in methods.items():
            yield method.upper(), path, operation


def type_of(schema: Object | bool) -> str:
    """A schema in TypeScript's notation."""
    match schema:
        case {"$ref": str(reference)}:
            return reference.rpartition("/")[2]
        case {"anyOf": options} | {"oneOf": options}:
            return " | ".join(map(type_of, options))
        case {"enum": values}:
            return " | ".join(map(json.dumps, values))
        case {"const": value}:
            return json.dumps(value)
        case {"type": [*kinds]} if isinstance(schema, dict):
            return " | ".join(type_of(schema | {"type": kind}) for kind in kinds)
        case {"type": "array", "items": items}:
            return f"({type_of(items)})[]" if " " in type_of(items) else f"{type_of(items)}[]"
        case {"type": "object", "additionalProperties": values}:
            return f"Record<string, {type_of(values)}>"
        case {"type": str(kind)}:
            return "number" if kind == "integer" else kind
    return "unknown"


def result_of(operation: Object) -> str | None:
    """None: the response is no JSON."""
    content = operation["responses"]["200"]["content"].get("application/json")
    return type_of(content["schema"]) if content else None

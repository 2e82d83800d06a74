"""The schema of a custom resource of Kubernetes, strict: unknown keys are mistakes."""

from pathlib import Path
from typing import Any

import yaml
from jsonschema import Draft7Validator


def validator_of(definition: Path, version: str = "v1") -> Draft7Validator:
    """What checks a resource against its CustomResourceDefinition."""
    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    with definition.open("rb") as file:
        versions = yaml.load(file, loader)["spec"]["versions"]
    (schema,) = [each["schema"]["openAPIV3Schema"] for each in versions if each["name"] == version]
    strict: dict[str, Any] = _strict(schema)
    strict["properties"]["metadata"] = {"type": "object"}
    return Draft7Validator(strict)


def _strict(schema: Any) -> Any:
    if isinstance(schema, list):
        return [_strict(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    found = {key: _strict(value) for key, value in schema.items()}
    if found.pop("x-kubernetes-int-or-string", False):
        found = {"anyOf": [{"type": "integer"}, {"type": "string"}]}
    if isinstance(found.get("properties"), dict) and "type" in found:
        found.setdefault("additionalProperties", False)
    return found

"""Writes the Helm chart's values.schema.json: ``python -m tools.helm_schema``.

The schemas of ``config``, ``nodeConfig`` and ``definitions`` come from the models that a node validates its files with.
Checks that JSON Schema cannot express, such as relations between keys, run in the chart's hook.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from pydantic import BaseModel
from pydantic.json_schema import GenerateJsonSchema

from raftmq.config.models import ClusterConfig, NodeEntry
from raftmq.server.definitions.file_schema import Definitions

FILE = Path(__file__).parents[1] / "deploy/helm/raftmq/values.schema.json"
Schema = dict[str, Any]


class _Generator(GenerateJsonSchema):
    def default_schema(self, schema: Any) -> Schema:
        """Omit the defaults, which belong to the image and not to the chart."""
        return self.generate_inner(schema["schema"])

    def dataclass_schema(self, schema: Any) -> Schema:
        """Describe an address, which is written as text."""
        return {"type": "string"}


def of_model(model: type[BaseModel]) -> Schema:
    """Return a model's schema without references, which make Helm's errors hard to read.

    Its top-level keys are optional, because the chart supplies the required ones.
    """
    document = model.model_json_schema(schema_generator=_Generator)

    def convert(schema: Any) -> Any:
        if not isinstance(schema, dict):
            return schema
        if "$ref" in schema:
            return convert(document["$defs"][schema["$ref"].rpartition("/")[2]])
        result = {key: value for key, value in schema.items() if key not in ("$defs", "title", "description", "format")}
        result |= {key: convert(result[key]) for key in ("items", "additionalProperties") if key in result}
        if "properties" in result:
            result["properties"] = {name: convert(inner) for name, inner in result["properties"].items()}
        if "anyOf" in result:
            options = [convert(option) for option in result.pop("anyOf")]
            others = [option for option in options if option != {"type": "null"}]
            merged = others[0] if len(others) == 1 else {"anyOf": others}
            result |= merged if others == options else _or_null(merged)
        # YAML reads a section without keys as null, which a node accepts.
        return _or_null(result) if result.get("type") == "object" else result

    return {key: value for key, value in convert(document).items() if key != "required"}


def _or_null(schema: Schema) -> Schema:
    if "type" not in schema:
        return {"anyOf": [schema, {"type": "null"}]}
    result = schema | {"type": [schema["type"], "null"]} if isinstance(schema["type"], str) else schema
    return result | {"enum": [*schema["enum"], None]} if "enum" in schema else result


def _section(**properties: Schema) -> Schema:
    return {"type": "object", "additionalProperties": False, "properties": properties}


def _list(items: Schema) -> Schema:
    return {"type": "array", "items": items}


def _text(pattern: str) -> Schema:
    return {"type": "string", "pattern": f"^({pattern})$"}


def _integer(least: int, most: int = 2**31 - 1) -> Schema:
    return {"type": "integer", "minimum": least, "maximum": most}


def values_schema() -> Schema:
    text = {"type": "string"}
    flag = {"type": "boolean"}
    anything = {"type": "object"}
    name = _text("[a-z0-9.-]*")
    labels = {"type": "object", "additionalProperties": text}
    number = r"[0-9]+(\.[0-9]+)?"
    # A plain number of bytes below a million, or the suffix m (thousandths), is always a mistake.
    size = _text(f"{number}([kMGTP]|[KMGTP]i|e[0-9]+)|[0-9]{{7,}}") | {"type": ["string", "integer"], "minimum": 10**6}
    amounts = _section(cpu=_text(f"{number}m?") | {"type": ["string", "number"]}, memory=size)
    amounts["patternProperties"] = {"^(ephemeral-storage|hugepages-.+|.+/.+)$": {}}
    resources = _section(requests=amounts, limits=amounts, claims=_list(anything))
    duration = _text(f"{number}[smhd]")
    bucket_url = _text("(s3://[A-Za-z0-9][A-Za-z0-9._-]*(/[^?#]*)?)?")
    addresses = _text(r"([^\s,]+:[0-9]+(,[^\s,]+:[0-9]+)*)?")
    push = _section(
        topic=_text(".+"),
        group=_text(".+"),
        url=_text(r"https?://\S+"),
        user=_text(".+"),
        existingSecret=_text("[a-z0-9.-]+"),
        privateCa=flag,
        authorization=flag,
        clientCertificate=flag,
        proxy=_text(r"https?://\S+"),
        replicas=_integer(0),
        concurrency=_integer(1, 1_000),
        timeoutSeconds=_integer(1, 3_600),
        contentType=text,
        resources=resources,
    ) | {"required": ["topic", "group", "url", "user", "existingSecret"]}
    values = _section(
        image=_section(
            repository=text,
            tag={"type": ["string", "number"]},
            pullPolicy={"enum": ["Always", "IfNotPresent", "Never"]},
            pullSecrets=_list(_section(name=name)),
        ),
        replicas=_integer(1, 100),
        clusterDomain=text,
        minReadySeconds=_integer(0),
        resources=resources,
        persistence=_section(size=size, storageClass=name),
        antiAffinity={"enum": ["required", "preferred"]},
        nodeSelector=labels,
        tolerations=_list(_section(key=text, operator=text, value=text, effect=text, tolerationSeconds=_integer(0))),
        podAnnotations=labels,
        podLabels=labels,
        zones=_section(enabled=flag, label=text),
        podSecurityContext=anything,
        serviceAccount=_section(annotations=labels),
        tls=_section(
            existingSecret=name,
            validForDays=_integer(1),
            certManager=_section(enabled=flag, issuerRef=_section(name=name, kind=text, group=text)),
        ),
        admin=_section(existingSecret=name),
        metrics=_section(enabled=flag, existingSecret=name, podMonitor=_section(enabled=flag, labels=labels)),
        bucket=_section(existingSecret=name, keySecret=name),
        backup=_section(url=bucket_url, every=duration, keep=duration, resources=resources),
        restore=_section(url=bucket_url, at=text, point=text),
        mirror=_section(
            fromRaftmq=addresses,
            fromKafka=addresses,
            topics=_list(text) | {"minItems": 1},
            exclude=_list(text),
            include=_list({"enum": ["users", "acls", "quotas"]}),
            skipDeleted=flag,
            user=text,
            existingSecret=name,
            resources=resources,
        ),
        # The name becomes part of a label, which has at most 63 characters.
        push=_section() | {"patternProperties": {"^[a-z0-9]([a-z0-9-]{0,48}[a-z0-9])?$": push}},
        external=_section(
            hosts=_list(text),
            serviceType={"enum": ["LoadBalancer", "NodePort", "ClusterIP"]},
            annotations=labels,
            loadBalancerSourceRanges=_list(text),
        ),
        config=of_model(ClusterConfig),
        nodeConfig=of_model(NodeEntry),
        definitions=of_model(Definitions),
        extraEnv=_list(_section(name=text, value=text, valueFrom=anything) | {"required": ["name"]}),
        extraVolumes=_list(anything),
        extraVolumeMounts=_list(anything),
    )
    # Helm passes these to a chart that is a dependency of another.
    values["properties"] |= {"global": anything, "enabled": flag}
    return {"$schema": "http://json-schema.org/draft-07/schema#", **values}


def text_of_schema() -> str:
    return json.dumps(values_schema(), indent=1) + "\n"


if __name__ == "__main__":
    FILE.write_text(text_of_schema())

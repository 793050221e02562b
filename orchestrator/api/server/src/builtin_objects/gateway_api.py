#!/usr/bin/env python3
"""Generates gateway.networking.k8s.io.json from the standard channel of a Gateway API release. Requires PyYAML.

    python3 gateway_api.py GATEWAY_API_CHECKOUT

Descriptions and CEL rules are removed. The gateway reports violations of those rules in the object's status.
"""
import json
import pathlib
import sys

import yaml

GROUP = "gateway.networking.k8s.io"
# Increment this whenever the output changes: a higher number replaces a lower one in running clusters.
SHIPPED = "2"


def strip(schema):
    schema.pop("description", None)
    schema.pop("x-kubernetes-validations", None)
    for child in [*schema.get("properties", {}).values(), schema.get("items"), schema.get("additionalProperties")]:
        if isinstance(child, dict):
            strip(child)


def bundled(crd):
    crd.pop("status", None)
    crd["metadata"]["annotations"]["podium.dev/shipped"] = SHIPPED
    for version in crd["spec"]["versions"]:
        strip(version["schema"]["openAPIV3Schema"])
        # Many charts and controllers still use the deprecated alpha versions.
        version["served"] = True
    return json.dumps(crd, separators=(",", ":"))


files = sorted(pathlib.Path(sys.argv[1], "config/crd/standard").glob(f"{GROUP}_*.yaml"))
objects = [it for file in files for it in yaml.safe_load_all(file.read_text())]
lines = [bundled(it) for it in objects if it["kind"] == "CustomResourceDefinition"]
pathlib.Path(__file__).with_name(f"{GROUP}.json").write_text("[\n" + ",\n".join(lines) + "\n]\n")

#!/usr/bin/env python3
"""Writes gateway.networking.k8s.io.json from the sources of the crate `gateway-api`, which is not built and is not of the workspace.

    cargo info gateway-api@0.22.0
    python3 gateway_api.py ~/.cargo/registry/src/*/gateway-api-0.22.0

Fields, their types, what is required and the enumerations are the crate's. It knows nothing of defaults, bounds and columns: those
are said here, by the specification. Rules in CEL are left out; what they would refuse is refused in the object's status.
"""
import json
import pathlib
import re
import sys

GROUP = "gateway.networking.k8s.io"
RELEASE = "v1.5.1"
# Raised whenever the output changes: a higher number replaces a lower one in running clusters.
SHIPPED = "1"

AGE = ("Age", "date", ".metadata.creationTimestamp")
HOSTNAMES = ("Hostnames", "string", ".spec.hostnames")


def condition_column(name):
    return (name, "string", f'.status.conditions[?(@.type=="{name}")].status')


# Plural: short names, versions (the stored one first), columns.
KINDS = {
    "gatewayclasses": (["gc"], ["v1", "v1beta1"], [("Controller", "string", ".spec.controllerName"), condition_column("Accepted"), AGE]),
    "gateways": (["gtw"], ["v1", "v1beta1"], [("Class", "string", ".spec.gatewayClassName"),
                 ("Address", "string", ".status.addresses[*].value"), condition_column("Programmed"), AGE]),
    "httproutes": ([], ["v1", "v1beta1"], [HOSTNAMES, AGE]),
    "grpcroutes": ([], ["v1"], [HOSTNAMES, AGE]),
    "tlsroutes": ([], ["v1", "v1alpha2", "v1alpha3"], [HOSTNAMES, AGE]),
    "referencegrants": (["refgrant"], ["v1beta1", "v1"], [AGE]),
}

ROOT_PATH = {"type": "PathPrefix", "value": "/"}
BY_NAME = {"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"]}
LABEL = "[a-z0-9]([-a-z0-9]*[a-z0-9])?"

# What is added to the fields whose path, from the plural on, ends like this.
ADDED = [
    (r"\.parentRefs?\.group|Kinds\.group|\.kinds\.group", {"default": GROUP}),
    (r"\.parentRefs?\.kind", {"default": "Gateway"}),
    (r"\.(backendRefs?|certificateRefs|clientCertificateRef)\.group", {"default": ""}),
    (r"\.backendRefs?\.kind", {"default": "Service"}),
    (r"\.(certificateRefs|clientCertificateRef)\.kind", {"default": "Secret"}),
    (r"\.weight", {"default": 1, "minimum": 0, "maximum": 1000000}),
    (r"\.addresses\.type", {"default": "IPAddress"}),
    (r"\.allowedRoutes", {"default": {"namespaces": {"from": "Same"}}}),
    (r"\.allowedRoutes\.namespaces", {"default": {"from": "Same"}}),
    (r"\.allowedRoutes\.namespaces\.from", {"default": "Same"}),
    (r"\.listeners\.tls\.mode", {"default": "Terminate"}),
    (r"httproutes\.spec\.rules", {"default": [{"matches": [{"path": ROOT_PATH}]}]}),
    (r"httproutes\.spec\.rules\.matches", {"default": [{"path": ROOT_PATH}]}),
    (r"\.matches\.path", {"default": ROOT_PATH}),
    (r"\.matches\.path\.type", {"default": "PathPrefix"}),
    (r"\.matches\.path\.value", {"default": "/", "maxLength": 1024}),
    (r"\.matches\.(headers|queryParams|method)\.type", {"default": "Exact"}),
    (r"\.denominator", {"default": 100, "minimum": 1}),
    (r"\.percent", {"minimum": 0, "maximum": 100}),
    (r"\.statusCode", {"default": 302, "enum": [301, 302, 303, 307, 308]}),
    (r"\.port", {"minimum": 1, "maximum": 65535}),
    (r"\.listeners|\.matches\.(headers|queryParams)|Modifier\.(add|set)", BY_NAME),
    (r"\.spec\.listeners", {"minItems": 1}),
    (r"\.(listeners|matches|certificateRefs)", {"maxItems": 64}),
    (r"\.parentRefs", {"maxItems": 32}),
    (r"\.(rules|hostnames|backendRefs|filters|headers|queryParams|add|set|remove|addresses)|\.spec\.(from|to)", {"maxItems": 16}),
]
HOSTNAME = {"maxLength": 253, "pattern": rf"^(\*\.)?{LABEL}(\.{LABEL})*$"}

TEXT = {"type": "string"}
PLAIN = {
    "String": TEXT,
    "bool": {"type": "boolean"},
    "i32": {"type": "integer", "format": "int32"},
    "i64": {"type": "integer", "format": "int64"},
    "BTreeMap<String, String>": {"type": "object", "additionalProperties": TEXT},
    "Condition": {
        "type": "object",
        "required": ["lastTransitionTime", "message", "reason", "status", "type"],
        "properties": {
            "lastTransitionTime": {"type": "string", "format": "date-time"}, "message": TEXT, "reason": TEXT, "type": TEXT,
            "observedGeneration": {"type": "integer", "format": "int64"}, "status": {"type": "string", "enum": ["True", "False", "Unknown"]},
        },
    },
}


def members(body):
    """Of a struct or an enum: the name of each in JSON, and its type."""
    for attributes, name, kind in re.findall(r"((?:#\[.*?\]\s*)*)(?:pub )?([\w#]+)(?::\s*([^\n]+))?,\n", body, re.S):
        renamed = re.search(r'rename = "(.*?)"', attributes)
        yield (renamed[1] if renamed else name.removeprefix("r#")), kind


def schema(types, kind, path):
    if kind.startswith("Vec<"):
        return {"type": "array", "items": schema(types, kind[4:-1], path)}
    if kind in PLAIN:
        return PLAIN[kind] | (HOSTNAME if re.search(r"\.hostnames?$", path) else {})
    sort, body = types[kind]
    if sort == "enum":
        values = [name for name, _ in members(body)]
        return {"type": "integer", "enum": [int(it) for it in values]} if values[0].isdigit() else TEXT | {"enum": values}
    properties, required = {}, []
    for name, kind in members(body):
        optional, below = re.fullmatch(r"Option<(.*)>", kind), f"{path}.{name}"
        properties[name] = schema(types, optional[1] if optional else kind, below)
        required += [] if optional else [name]
        for ending, added in ADDED:
            if re.search(f"({ending})$", below):
                properties[name] = properties[name] | added
    return {"type": "object", "properties": properties} | ({"required": required} if required else {})


def definition(crate, plural):
    source = re.sub(r"^\s*//.*\n", "", (crate / f"src/apis/standard/{plural}.rs").read_text(), flags=re.M)
    types = {name: (sort, body) for sort, name, body in re.findall(r"^pub (struct|enum) (\w+) \{(.*?)^\}", source, re.S | re.M)}
    kind, status = re.search(r'kind = "(\w+)"', source)[1], re.search(r'kube\(status = "(\w+)"', source)
    parts = {"spec": next(iter(types))} | ({"status": status[1]} if status else {})
    properties = {"apiVersion": TEXT, "kind": TEXT, "metadata": {"type": "object"}}
    properties |= {part: schema(types, name, f"{plural}.{part}") for part, name in parts.items()}
    short, versions, columns = KINDS[plural]
    version = {
        "served": True,
        "additionalPrinterColumns": [dict(zip(("name", "type", "jsonPath"), column)) for column in columns],
        "schema": {"openAPIV3Schema": {"type": "object", "required": ["spec"], "properties": properties}},
    } | ({"subresources": {"status": {}}} if status else {})
    names = {"plural": plural, "singular": kind.lower(), "kind": kind, "listKind": f"{kind}List", "categories": ["gateway-api"]}
    annotations = {
        "api-approved.kubernetes.io": "https://github.com/kubernetes-sigs/gateway-api/pull/4530",
        f"{GROUP}/bundle-version": RELEASE, f"{GROUP}/channel": "standard", "podium.dev/shipped": SHIPPED,
    }
    return {
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{GROUP}", "annotations": annotations},
        "spec": {
            "group": GROUP, "scope": "Namespaced" if "kube(namespaced)" in source else "Cluster",
            "names": names | ({"shortNames": short} if short else {}),
            "versions": [{"name": name, "storage": name == versions[0]} | version for name in versions],
        },
    }


lines = [json.dumps(definition(pathlib.Path(sys.argv[1]), plural), separators=(",", ":")) for plural in KINDS]
pathlib.Path(__file__).with_name(f"{GROUP}.json").write_text("[\n" + ",\n".join(lines) + "\n]\n")

#!/usr/bin/python3.11
"""An operator made with kopf: grants the wish of each ConfigMap in the namespace that it is told."""

import sys

import kopf


@kopf.on.create("configmaps", field="data.wish")
@kopf.on.update("configmaps", field="data.wish")
async def grant(body, patch, **_):
    patch.metadata.annotations["granted"] = body["data"]["wish"]


kopf.configure()
kopf.run(standalone=True, namespaces=[sys.argv[1]])

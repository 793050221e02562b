"""What a program made with Python's `kubernetes` does first, in the namespace that it is told."""

import sys

from kubernetes import client, config, watch
from kubernetes.stream import portforward, stream

NAMESPACE = sys.argv[1]
LIMIT = 300

config.load_kube_config()
api = client.CoreV1Api()


def create():
    api.create_namespaced_config_map(NAMESPACE, {"metadata": {"name": "settings"}, "data": {"color": "blue"}})
    container = {
        "name": "web", "image": "busybox", "imagePullPolicy": "IfNotPresent",
        "command": ["httpd", "-f", "-p", "8080"],
    }
    spec = {"containers": [container], "terminationGracePeriodSeconds": 1}
    api.create_namespaced_pod(NAMESPACE, {"metadata": {"name": "web"}, "spec": spec})


def patch():
    for body in ({"data": {"color": "red"}}, [{"op": "add", "path": "/data/size", "value": "1"}]):
        patched = api.patch_namespaced_config_map("settings", NAMESPACE, body)
    assert patched.data == {"color": "red", "size": "1"}, patched.data


def apply():
    body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "applied"}, "data": {"color": "green"}}
    applied = api.patch_namespaced_config_map(
        "applied", NAMESPACE, body, field_manager="client", force=True, _content_type="application/apply-patch+yaml"
    )
    assert applied.data == {"color": "green"}, applied.data


def follow():
    for event in watch.Watch().stream(api.list_namespaced_pod, NAMESPACE, timeout_seconds=LIMIT):
        conditions = event["object"].status.conditions or []
        if any(it.type == "Ready" and it.status == "True" for it in conditions):
            return
    raise TimeoutError("the pod does not become ready")


def run():
    said = stream(
        api.connect_get_namespaced_pod_exec, "web", NAMESPACE, command=["echo", "hello"],
        stdout=True, stderr=True, stdin=False, tty=False,
    )
    assert said == "hello\n", said


def forward():
    forwarded = portforward(api.connect_get_namespaced_pod_portforward, "web", NAMESPACE, ports="8080")
    socket = forwarded.socket(8080)
    socket.setblocking(True)
    socket.sendall(b"GET /nothing HTTP/1.0\r\n\r\n")
    answer = socket.recv(1000)
    assert b"404" in answer, answer


for name, step in {
    "create": create, "patch": patch, "apply": apply, "watch": follow, "exec": run, "port-forward": forward,
}.items():
    try:
        step()
        print(f"{name}: ok", flush=True)
    except Exception as error:  # whatever it is, the others are tried
        print(f"{name}: {type(error).__name__}: {' '.join(str(error).split())}", flush=True)

"""A CSI driver, written from csi.proto and the plugin registration's api.proto alone. It shares no code with Podium.

Its storage is a ConfigMap for each volume, so that bytes outlive a machine: a node that stages a volume fills a tmpfs from it, and saves what
changes. Each call is noted in the volume's history, and refused if the specification does not allow it then.

`driver.py node` is the node service with its registrar. `driver.py controller` is the controller service with what the field's sidecars do for
it: provisioner, attacher, resizer and snapshotter.
"""

import http.client
import json
import os
import socket
import ssl
import sys
import threading
import time

NAME = "test.csi.podium.dev"
ZONE = NAME + "/zone"
ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
DISKS = "/api/v1/namespaces/csi-test/configmaps"
VOLUMES = "/api/v1/persistentvolumes"
STORAGE = "/apis/storage.k8s.io/v1"
SNAPSHOTS = "/apis/snapshot.storage.k8s.io/v1"
ENDPOINT = f"/var/lib/kubelet/plugins/{NAME}/csi.sock"
NOT_FOUND, FAILED_PRECONDITION, UNIMPLEMENTED, INTERNAL = 5, 9, 12, 13


class Refused(Exception):
    """A status of gRPC, and words."""


def require(holds, words):
    if not holds:
        print("VIOLATION", words, flush=True)
        raise Refused(FAILED_PRECONDITION, words)


# The API.

local = threading.local()


def api(method, path, body=None):
    """The answer; None if there is no such object."""
    if not getattr(local, "connection", None):
        trust = ssl.create_default_context(cafile=ACCOUNT + "/ca.crt")
        host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
        local.connection = http.client.HTTPSConnection(host, int(port), context=trust, timeout=60)
    with open(ACCOUNT + "/token") as token:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": "Bearer " + token.read(), "Content-Type": kind}
    try:
        local.connection.request(method, path, body and json.dumps(body), headers)
        answer = local.connection.getresponse()
        text = answer.read()
    except Exception:
        local.connection = None
        raise
    if answer.status == 404:
        return None
    if answer.status >= 300:
        raise Refused(INTERNAL, f"{method} {path}: {answer.status}")
    return json.loads(text)


def disk(handle):
    found = api("GET", f"{DISKS}/{handle}")
    if not found:
        raise Refused(NOT_FOUND, handle)
    return found


def make_disk(handle, size, files):
    if not api("GET", f"{DISKS}/{handle}"):
        data = {"size": str(size), "files": files, "node": "", "history": "create"}
        api("POST", DISKS, {"metadata": {"name": handle}, "data": data})


def note(handle, what, **changes):
    """Changes a disk. A call that is repeated stands in the history once."""
    known = disk(handle)
    history = known["data"]["history"].split()
    changes["history"] = " ".join(history + [what] * (history[-1] != what))
    version = {"resourceVersion": known["metadata"]["resourceVersion"]}
    api("PATCH", f"{DISKS}/{handle}", {"metadata": version, "data": changes})


# Protobuf: a message is a dict from the numbers of its fields to lists of integers or bytes.


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encode(*fields):
    out = b""
    for number, value in fields:
        if isinstance(value, int):
            out += varint(number << 3) + varint(value)
        else:
            value = value.encode() if isinstance(value, str) else value
            out += varint(number << 3 | 2) + varint(len(value)) + value
    return out


class Message(dict):
    def __init__(self, data):
        data = iter(data)

        def read(first):
            return first if first < 128 else first & 127 | read(next(data)) << 7

        for first in data:
            tag, value = read(first), read(next(data))
            if tag & 7 == 2:
                value = bytes(next(data) for _ in range(value))
            self.setdefault(tag >> 3, []).append(value)

    def number(self, field):
        return self.get(field, [0])[-1]

    def text(self, field):
        return self.get(field, [b""])[-1].decode()

    def part(self, field):
        return Message(self.get(field, [b""])[-1])

    def map(self, field):
        return {entry.text(1): entry.text(2) for entry in map(Message, self.get(field, []))}


# The node service.


def run(command):
    if os.system(command):
        raise Refused(INTERNAL, command)


class Node:
    def __init__(self):
        self.id = "machine-" + os.environ["NODE"]
        self.staged = {}
        self.saved = {}
        self.lock = threading.Lock()

    def GetInfo(self, _):
        return encode((1, "CSIPlugin"), (2, NAME), (3, ENDPOINT), (4, "1.0.0"))

    def NotifyRegistrationStatus(self, status):
        print("registered:", bool(status.number(1)), status.text(2), flush=True)

    def NodeGetInfo(self, _):
        return encode((1, self.id), (2, 8), (3, encode((1, encode((1, ZONE), (2, "a"))))))

    def NodeGetCapabilities(self, _):
        # STAGE_UNSTAGE_VOLUME, GET_VOLUME_STATS, EXPAND_VOLUME
        return encode(*[(1, encode((1, encode((1, kind))))) for kind in (1, 2, 3)])

    def NodeStageVolume(self, request):
        handle, path, capability = request.text(1), request.text(3), request.part(4)
        data = disk(handle)["data"]
        require(data["node"] == self.id == request.map(2).get("attachedTo"), "it is not attached here")
        require(request.map(5) == {"password": "sesame"}, "the secret is wrong")
        require(capability.part(3).number(1) == 1, "only SINGLE_NODE_WRITER is served")
        require(os.path.isdir(path), "the staging path has not been made")
        if not os.path.ismount(path):
            options = [flag.decode() for flag in capability.part(2).get(2, [])] + ["size=" + data["size"], "mode=755"]
            run(f"mount -t tmpfs -o {','.join(options)} disk {path}")
            for name, text in json.loads(data["files"]).items():
                with open(f"{path}/{name}", "w") as file:
                    file.write(text)
        note(handle, "stage@" + self.id)
        self.staged[handle] = path

    def NodePublishVolume(self, request):
        handle, staging, target = request.text(1), request.text(3), request.text(4)
        require(os.path.ismount(staging), "it is not staged")
        require(os.path.isdir(os.path.dirname(target)), "the folder above the target has not been made")
        require(request.map(8).get("csi.storage.k8s.io/pod.namespace") == "csi-test", "the pod is not named")
        if not os.path.ismount(target):
            run(f"mkdir -p {target} && mount --bind {staging} {target}")
        note(handle, "publish@" + self.id)

    def NodeGetVolumeStats(self, request):
        stat = os.statvfs(request.text(2))
        total, free = stat.f_blocks * stat.f_frsize, stat.f_bavail * stat.f_frsize
        return encode((1, encode((1, free), (2, total), (3, total - free), (4, 1))))

    def NodeExpandVolume(self, request):
        handle, size = request.text(1), request.part(3).number(1)
        require(size == int(disk(handle)["data"]["size"]), "the controller has not made it as large")
        run(f"mount -o remount,size={size} {request.text(4)}")
        note(handle, "expand@" + self.id)
        return encode((1, size))

    def NodeUnpublishVolume(self, request):
        target = request.text(2)
        if os.path.ismount(target):
            run(f"umount {target}")
        if os.path.isdir(target):
            os.rmdir(target)
        note(request.text(1), "unpublish@" + self.id)

    def NodeUnstageVolume(self, request):
        handle, path = request.text(1), request.text(2)
        if os.path.ismount(path):
            require(disk(handle)["data"]["node"] == self.id, "it was detached while it was staged")
            self.save()
            run(f"umount {path}")
        self.staged.pop(handle, None)
        note(handle, "unstage@" + self.id)

    def save(self):
        for handle, path in self.staged.items():
            files = {}
            for name in sorted(os.listdir(path)):
                with open(f"{path}/{name}") as file:
                    files[name] = file.read()
            if self.saved.get(handle) != files:
                api("PATCH", f"{DISKS}/{handle}", {"data": {"files": json.dumps(files)}})
                self.saved[handle] = files


def answer(service, path, body):
    """The trailers and the message of the answer to one call."""
    package, method = path.strip("/").split("/")
    try:
        if package not in ("csi.v1.Node", "pluginregistration.Registration") or not hasattr(service, method):
            raise Refused(UNIMPLEMENTED, path)
        require(body[0] == 0 and int.from_bytes(body[1:5], "big") == len(body) - 5, "the message is framed wrongly")
        with service.lock:
            return [("grpc-status", "0")], getattr(service, method)(Message(body[5:])) or b""
    except Exception as error:
        code, words = error.args if isinstance(error, Refused) else (INTERNAL, repr(error))
        print(method, code, words, flush=True)
        return [("grpc-status", str(code)), ("grpc-message", words)], None


def converse(service, stream):
    from h2 import config, connection, events

    peer = connection.H2Connection(config.H2Configuration(client_side=False, header_encoding="utf-8"))
    peer.initiate_connection()
    calls = {}
    while data := stream.recv(65536):
        for event in peer.receive_data(data):
            if isinstance(event, events.RequestReceived):
                calls[event.stream_id] = [dict(event.headers)[":path"], b""]
            elif isinstance(event, events.DataReceived):
                calls[event.stream_id][1] += event.data
                peer.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            elif isinstance(event, events.StreamEnded):
                trailers, message = answer(service, *calls.pop(event.stream_id))
                head = [(":status", "200"), ("content-type", "application/grpc")]
                if message is None:
                    peer.send_headers(event.stream_id, head + trailers, end_stream=True)
                    continue
                peer.send_headers(event.stream_id, head)
                peer.send_data(event.stream_id, b"\0" + len(message).to_bytes(4, "big") + message)
                peer.send_headers(event.stream_id, trailers, end_stream=True)
        if out := peer.data_to_send():
            stream.sendall(out)


def listen(service, path):
    if os.path.exists(path):
        os.remove(path)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(path)
    listener.listen()

    def serve(stream):
        with stream:
            try:
                converse(service, stream)
            except ConnectionError:
                pass

    def accept():
        while True:
            threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()


# The controller service, and its sidecars.


def size_of(quantity):
    return int(quantity.removesuffix("Mi")) << 20


def provision(claim):
    about, spec = claim["metadata"], claim["spec"]
    name, source, files = "pvc-" + about["uid"], spec.get("dataSource"), "{}"
    is_asked = about.get("annotations", {}).get("volume.kubernetes.io/storage-provisioner") == NAME
    if not is_asked or spec.get("volumeName") or api("GET", f"{VOLUMES}/{name}"):
        return
    if source:
        snapshot = api("GET", f"{SNAPSHOTS}/namespaces/{about['namespace']}/volumesnapshots/{source['name']}")
        content = api("GET", f"{SNAPSHOTS}/volumesnapshotcontents/{snapshot['status']['boundVolumeSnapshotContentName']}")
        files = disk(content["status"]["snapshotHandle"])["data"]["files"]
    kind = api("GET", f"{STORAGE}/storageclasses/{spec['storageClassName']}")
    make_disk(name, size_of(spec["resources"]["requests"]["storage"]), files)
    place = {"matchExpressions": [{"key": ZONE, "operator": "In", "values": ["a"]}]}
    secret = {"namespace": "csi-test", "name": "password"}
    api("POST", VOLUMES, {
        "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": NAME}},
        "spec": {
            "accessModes": spec["accessModes"], "capacity": spec["resources"]["requests"],
            "storageClassName": spec["storageClassName"], "mountOptions": kind["mountOptions"],
            "persistentVolumeReclaimPolicy": kind["reclaimPolicy"],
            "claimRef": {"apiVersion": "v1", "kind": "PersistentVolumeClaim", **{it: about[it] for it in ("namespace", "name", "uid")}},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [place]}},
            "csi": {"driver": NAME, "volumeHandle": name, "fsType": "tmpfs", "nodeStageSecretRef": secret},
        },
    })


def resize(claim):
    about, status = claim["metadata"], claim.get("status", {})
    wanted = claim["spec"]["resources"]["requests"]
    if status.get("phase") != "Bound" or status["capacity"] == wanted or status.get("conditions"):
        return
    name = claim["spec"]["volumeName"]
    note(name, "expand", size=str(size_of(wanted["storage"])))
    api("PATCH", f"{VOLUMES}/{name}", {"spec": {"capacity": wanted}})
    api("PATCH", f"/api/v1/namespaces/{about['namespace']}/persistentvolumeclaims/{about['name']}/status", {
        "metadata": {"resourceVersion": about["resourceVersion"]},
        "status": {"conditions": [{"type": "FileSystemResizePending", "status": "True"}]},
    })


def reclaim(volume):
    name = volume["metadata"]["name"]
    if volume.get("status", {}).get("phase") == "Released" and "deletionTimestamp" not in volume["metadata"]:
        known = api("GET", f"{DISKS}/{name}")
        if not (known and known["data"]["node"]):
            api("DELETE", f"{DISKS}/{name}")
            api("DELETE", f"{VOLUMES}/{name}")


def attach(attachment):
    about, spec = attachment["metadata"], attachment["spec"]
    path, handle = f"{STORAGE}/volumeattachments/{about['name']}", spec["source"]["persistentVolumeName"]
    if "deletionTimestamp" in about:
        if disk(handle)["data"]["node"] == about["annotations"]["csi.alpha.kubernetes.io/node-id"]:
            note(handle, "detach", node="")
        api("PATCH", path, {"metadata": {"finalizers": None}})
    elif not attachment.get("status", {}).get("attached"):
        (driver,) = api("GET", f"{STORAGE}/csinodes/{spec['nodeName']}")["spec"]["drivers"]
        node = driver["nodeID"]
        marks = {"finalizers": ["external-attacher/test"], "annotations": {"csi.alpha.kubernetes.io/node-id": node}}
        api("PATCH", path, {"metadata": {"resourceVersion": about["resourceVersion"], **marks}})
        require(disk(handle)["data"]["node"] in ("", node), "it is attached to another node")
        note(handle, "attach@" + node, node=node)
        api("PATCH", path + "/status", {"status": {"attached": True, "attachmentMetadata": {"attachedTo": node}}})


def snapshot(content):
    about = content["metadata"]
    path, name = f"{SNAPSHOTS}/volumesnapshotcontents/{about['name']}", about["name"]
    if "deletionTimestamp" in about:
        if "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted" in about.get("annotations", {}):
            api("DELETE", f"{DISKS}/{name}")
            api("PATCH", path, {"metadata": {"finalizers": None}})
    elif not content.get("status", {}).get("readyToUse"):
        data = disk(content["spec"]["source"]["volumeHandle"])["data"]
        make_disk(name, data["size"], data["files"])
        status = {"snapshotHandle": name, "readyToUse": True, "restoreSize": int(data["size"]), "creationTime": time.time_ns()}
        api("PATCH", path + "/status", {"status": status})


DUTIES = {
    "/api/v1/persistentvolumeclaims": (provision, resize),
    VOLUMES: (reclaim,),
    STORAGE + "/volumeattachments": (attach,),
    SNAPSHOTS + "/volumesnapshotcontents": (snapshot,),
}


def control():
    for path, duties in DUTIES.items():
        for item in (api("GET", path) or {}).get("items", []):
            for duty in duties:
                attempt(duty, item)


def attempt(work, *arguments):
    """What fails is met again in the next round."""
    try:
        work(*arguments)
    except Exception as error:
        print(work.__name__, repr(error), flush=True)


def main(role):
    if role == "node":
        node = Node()
        listen(node, "/csi/csi.sock")
        listen(node, f"/registration/{NAME}-reg.sock")
    while True:
        if role == "node":
            with node.lock:
                attempt(node.save)
        else:
            attempt(control)
        time.sleep(1)


if __name__ == "__main__":
    main(sys.argv[1])

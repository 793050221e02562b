//! OpenAPI schema of ReplicatedVolume, a volume mirrored across nodes.

use serde_json::{Value, json};

use super::{TIME, flag, kind, list, number, object, own, text};

/// The schemas, by unqualified type name.
pub(super) fn definitions() -> impl Iterator<Item = (&'static str, Value)> {
    let volume = kind(
        "ReplicatedVolume",
        "ReplicatedVolume tracks a volume of the StorageClass replicated: the nodes with replicas, which replicas \
         are in sync, and the primary. The cluster creates it.",
        "the handle of the volume",
        ["Desired replicas.", "Replication state recorded by the nodes. Read-only."],
    );
    [("ReplicatedVolume", volume)]
        .into_iter()
        .chain(spec_schemas())
        .chain(status_schemas())
        .chain(rollback_schemas())
        .chain(export_schemas())
}

fn spec_schemas() -> [(&'static str, Value); 4] {
    let spec = json!({
        "bytes": number("int64", "Minimum size in bytes."),
        "block": flag("Whether the volume is a raw block device without a file system."),
        "replicas": number("int32", "Desired number of replicas."),
        "copies": list(&own("CopyOrder", "One replica."), "Replica placement; at most one per node."),
        "lastCopy": number("int32", "Highest replica ID ever assigned."),
        "source": text("Allotment to clone, on the node of replica 1."),
        "claim": text("PVC for which the volume was created, as namespace/name."),
        "madeFor": text("UID of that PVC, set while nothing else can use the volume."),
        "snapshot": own("SnapshotOrder", "Currently requested snapshot."),
        "acceptedLoss": own("AcceptedLoss", "An administrator's decision to continue from a stale replica."),
        "export": own("NfsExport", "Set if several nodes may mount the volume."),
        "erase": flag("Requests erasure of all replicas. Irreversible."),
    });
    let copy = json!({
        "id": number("int32", "Replica ID, never reused within the volume."),
        "nodeName": text("Node that stores the replica."),
        "disk": text("Disk from machine.disks on which the replica must be placed."),
        "erase": flag("Requests erasure of the replica. Irreversible."),
    });
    let snapshot = json!({
        "name": text("Allotment that receives the snapshot."),
        "copy": number("int32", "ID of the replica to snapshot."),
    });
    let loss = json!({
        "copy": number("int32", "ID of the replica from which the volume continues."),
        "epoch": number("int64", "Epoch in which the loss was accepted. The decision is ignored in any other epoch."),
    });
    [
        (
            "ReplicatedVolumeSpec",
            object("ReplicatedVolumeSpec is the desired state of a replicated volume.", &spec),
        ),
        ("CopyOrder", object("CopyOrder is the desired state of one replica.", &copy)),
        ("SnapshotOrder", object("SnapshotOrder is a snapshot request.", &snapshot)),
        (
            "AcceptedLoss",
            object(
                "AcceptedLoss accepts the loss of the writes that a stale replica is missing.",
                &loss,
            ),
        ),
    ]
}

fn status_schemas() -> [(&'static str, Value); 6] {
    let status = json!({
        "epoch": number("int64", "Number of times that a node has become the primary."),
        "comparedAt": text("Time at which the replicas were last compared block by block."),
        "differingBytes": number("int64", "Size of the ranges in which the replicas differed at that time."),
        "comparison": own("ComparisonProgress", "Progress of an unfinished comparison."),
        "repair": own("RepairStatus", "Last repair of the file system."),
        "rollback": own("RollbackStatus", "Recovery from the last rollback of the store."),
        "writer": number("int32", "ID of the primary replica."),
        "open": flag("Whether the primary has fenced its predecessor and may write."),
        "serving": flag("Whether the primary serves pods, rather than only resynchronizing replicas."),
        "inSync": list(&number("int32", "A copy."), "IDs of the replicas that have all acknowledged writes."),
        "bytes": number("int64", "Actual size in bytes."),
        "copies": list(&own("CopyStatus", "One replica."), "Status of each replica."),
    });
    let copy = json!({
        "id": number("int32", "Replica ID."),
        "phase": text("State of the replica's file: Ready, Refused (creation has failed so far), Lost (created but now missing) or Erased."),
        "bytes": number("int64", "Volume size that the replica's file can hold, in bytes."),
        "message": text("Error on the replica's node."),
        "exportError": text("Reason why the replica's node cannot serve the shared volume."),
        "wanted": flag("Whether a pod on the replica's node is waiting for it to be in sync."),
        "reserved": number("int64", "The size of a pending expansion for which the replica's node has allocated space, or 0 if that has failed."),
        "sequence": number("int64", "Rises with each status update by the replica's node."),
        "hung": flag("Whether the replica's disk hangs, so that its node cannot close the volume."),
        "boot": text("Boot of the node in which the replica was last exported."),
        "offer": own("CopyOffer", "Export through which the primary reaches the replica."),
        "snapshot": own("CopySnapshot", "Progress of the snapshot requested from this replica."),
        "wasInSync": flag("Whether the replica has been in sync, with no data loss accepted since."),
        "lag": own("CopyLag", "Replication lag."),
    });
    let offer = json!({
        "name": text("Name of the export, never reused."),
        "address": text("Address of the replica's node in the pod network."),
    });
    let snapshot = json!({
        "name": text("Name from the snapshot request."),
        "phase": text("Detached, Taken or Failed."),
        "message": text("Cause of the failure."),
    });
    let comparison = json!({
        "offset": number("int64", "Offset up to which the replicas have been compared."),
        "differingBytes": number("int64", "Size of the ranges in which they have differed so far."),
    });
    let lag = json!({
        "since": {"$ref": TIME, "description": "When the replica was last in sync."},
        "bytes": number("int64", "Bytes left to resynchronize, as last reported by a primary."),
        "joining": flag("Whether the primary is resynchronizing the replica."),
        "mixed": flag("Whether an unfinished resync has left the replica with both old and new blocks."),
    });
    [
        (
            "ReplicatedVolumeStatus",
            object("ReplicatedVolumeStatus is the recorded replication state.", &status),
        ),
        ("CopyStatus", object("CopyStatus is the status of one replica.", &copy)),
        ("CopyOffer", object("CopyOffer is the network export of a replica's file.", &offer)),
        ("CopySnapshot", object("CopySnapshot is the progress of a snapshot.", &snapshot)),
        (
            "ComparisonProgress",
            object("ComparisonProgress is the point at which a comparison resumes.", &comparison),
        ),
        ("CopyLag", object("CopyLag is the replication lag of a replica.", &lag)),
    ]
}

fn rollback_schemas() -> [(&'static str, Value); 2] {
    let rollback = json!({
        "histories": list(&own("ReplicaHistory", "One report."), "What each node had last seen."),
        "resolved": flag("Whether the volume has resumed."),
    });
    let history = json!({
        "nodeName": text("Reporting node."),
        "uid": text("UID of the volume."),
        "copy": number("int32", "ID of the node's replica."),
        "sequence": number("int64", "Highest sequence of that replica."),
        "revision": number("int64", "Resource version of the volume."),
        "epoch": number("int64", "Epoch of the volume."),
        "primary": flag("Whether the node was the primary."),
        "members": list(&text("A node."), "Nodes with replicas."),
        "inSync": list(&text("A node."), "Nodes whose replicas were in sync."),
        "newer": flag("Whether the store has lost this history."),
    });
    [
        (
            "RollbackStatus",
            object(
                "RollbackStatus lists what nodes have reported after a rollback of the store.",
                &rollback,
            ),
        ),
        (
            "ReplicaHistory",
            object(
                "ReplicaHistory is the newest revision of a volume that one node has seen.",
                &history,
            ),
        ),
    ]
}

fn export_schemas() -> [(&'static str, Value); 2] {
    let export = json!({
        "port": number("int32", "TCP port of the export, which no other volume has."),
        "server": own("NfsNode", "Node that mounts and serves the volume."),
        "clients": list(&own("NfsNode", "One client."), "Nodes to which the volume is attached."),
        "mountOptions": list(&text("One option."), "Options of the file system on the server."),
    });
    let node = json!({
        "nodeName": text("Name of the node."),
        "address": text("Address of the node in the pod network."),
    });
    [
        (
            "NfsExport",
            object("NfsExport is the desired NFS server of a volume, and its clients.", &export),
        ),
        ("NfsNode", object("NfsNode is the server or a client of an export.", &node)),
    ]
}

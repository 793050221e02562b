//! OpenAPI schema of Allotment, the storage that a node allocates for a volume or a snapshot.

use serde_json::{Value, json};

use super::{flag, kind, number, object, own, text};

/// The schemas, by unqualified type name.
pub(super) fn definitions() -> [(&'static str, Value); 6] {
    let allotment = kind(
        "Allotment",
        "Allotment is the storage allocated for a volume or snapshot of Podium's built-in drivers. The cluster \
         creates it. Deleting it erases the data once no PersistentVolume or VolumeSnapshotContent refers to it.",
        "the handle of the volume or the snapshot",
        ["Desired storage on the node.", "Status reported by the node. Read-only."],
    );
    let spec = json!({
        "nodeName": text("Node that stores the data. For an NFS directory, the node that creates and removes it."),
        "bytes": number("int64", "Minimum size in bytes."),
        "block": flag("Whether the volume is a raw block device without a file system."),
        "snapshot": flag("Whether this is a read-only snapshot, which uses space only for written data."),
        "disk": text("Disk from machine.disks on which the data must be placed."),
        "source": text("Allotment on the same node to clone."),
        "nfs": own("AllotmentServer", "NFS export in which the volume is a directory, instead of a file on the node."),
        "claim": text("PVC for which the volume was created, or of which this is a snapshot, as namespace/name."),
        "madeFor": text("UID of that PVC or of a VolumeSnapshotContent, set while nothing else can use the data."),
        "erase": flag("Requests erasure of the data. Irreversible."),
    });
    let server = json!({
        "server": text("Host name or address of the NFS server."),
        "share": text("The path of the export."),
        "options": text("Comma-separated mount options."),
    });
    let status = json!({
        "phase": text("Ready, Refused (creation has failed so far), Lost (created but now missing) or Erased."),
        "bytes": number("int64", "Actual size in bytes."),
        "message": text("Reason why the desired state is not reached."),
        "failed": flag("Whether the snapshot has failed and is not tried again."),
        "capturedAt": text("Time at which the snapshot was taken."),
        "repair": own("RepairStatus", "Last repair of the file system."),
    });
    let repair = json!({
        "request": text("Value of the annotation podium.dev/repair when the repair started."),
        "failed": flag("Whether the file system still cannot be mounted."),
        "message": text("Result of the repair."),
    });
    let room = json!({
        "disk": text("Name of the disk in machine.disks; empty for the STATE partition."),
        "bytes": number("int64", "Bytes available for new volumes, rounded down."),
    });
    [
        ("Allotment", allotment),
        (
            "AllotmentSpec",
            object("AllotmentSpec describes the storage that a node should allocate.", &spec),
        ),
        ("AllotmentServer", object("AllotmentServer is an export of an NFS server.", &server)),
        (
            "AllotmentStatus",
            object("AllotmentStatus is the allocation status reported by the node.", &status),
        ),
        ("RepairStatus", object("RepairStatus is the result of a file system repair.", &repair)),
        ("Room", object("Room is a disk's free capacity for volumes.", &room)),
    ]
}

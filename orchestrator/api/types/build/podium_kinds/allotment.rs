//! The schema of what nodes keep for volumes and snapshots.

use serde_json::{Value, json};

use super::{flag, kind, number, object, own, text};

/// By their short names.
pub(super) fn definitions() -> [(&'static str, Value); 5] {
    let allotment = kind(
        "Allotment",
        "Allotment is the bytes behind a volume or a snapshot of Podium's own drivers. The cluster makes it. Deleting it erases them, once no PersistentVolume or VolumeSnapshotContent names it.",
        "the handle of the volume or the snapshot",
        ["What a node is to keep.", "What it says of that. Read-only."],
    );
    let spec = json!({
        "nodeName": text("The node that has the bytes; for a folder of a server, the one that makes and removes it."),
        "bytes": number("int64", "How large it is to be, at least."),
        "block": flag("Whether it is a device without a file system."),
        "snapshot": flag("Whether it is a copy that is only read, and takes no more room than what is written in it."),
        "disk": text("The disk of machine.disks that it must lie on."),
        "source": text("The Allotment of the same node that it begins as a copy of."),
        "nfs": own("AllotmentServer", "It is a folder of this export, and no file of the node."),
        "claim": text("The claim for which it was made, or of which it is a snapshot: namespace/name."),
        "madeFor": text("The uid of that claim or of a VolumeSnapshotContent, for as long as it is of use to nobody else."),
        "erase": flag("The order to erase it. It is never taken back."),
    });
    let server = json!({
        "server": text("Its name or address."),
        "share": text("The path of the export."),
        "options": text("Mount options, with commas between them."),
    });
    let status = json!({
        "phase": text("Ready, Refused (it could not be made yet), Lost (it was made and is not there) or Erased."),
        "bytes": number("int64", "How large it is."),
        "message": text("What keeps it from being as it should."),
    });
    let room = json!({
        "disk": text("Its name in machine.disks; empty for STATE."),
        "bytes": number("int64", "What new volumes can have of it, rounded down."),
    });
    [
        ("Allotment", allotment),
        ("AllotmentSpec", object("AllotmentSpec says what a node is to keep.", &spec)),
        ("AllotmentServer", object("AllotmentServer is an export of an NFS server.", &server)),
        ("AllotmentStatus", object("AllotmentStatus is the node's answer.", &status)),
        ("Room", object("Room is what is left of a disk for volumes.", &room)),
    ]
}

//! The schema of volumes that are mirrored on several nodes.

use serde_json::{Value, json};

use super::{TIME, flag, kind, list, number, object, own, text};

/// By their short names.
pub(super) fn definitions() -> impl Iterator<Item = (&'static str, Value)> {
    let volume = kind(
        "ReplicatedVolume",
        "ReplicatedVolume is a volume of the class replicated: which nodes have copies, which of them are in sync, and who writes. The cluster makes it.",
        "the handle of the volume",
        ["What the nodes are to keep.", "The record that they keep of it. Read-only."],
    );
    [("ReplicatedVolume", volume)].into_iter().chain(order()).chain(record())
}

fn order() -> [(&'static str, Value); 4] {
    let spec = json!({
        "bytes": number("int64", "How large it is to be, at least."),
        "block": flag("Whether it is a device without a file system."),
        "replicas": number("int32", "How many copies it should have."),
        "copies": list(&own("CopyOrder", "One copy."), "Who has them; one at most on a node."),
        "lastCopy": number("int32", "The highest id that a copy has ever had."),
        "source": text("The Allotment that it begins as a copy of, on the node of copy 1."),
        "claim": text("The claim for which it was made: namespace/name."),
        "madeFor": text("The uid of that claim, for as long as it is of use to nobody else."),
        "snapshot": own("SnapshotOrder", "The snapshot that is to be taken now."),
        "acceptedLoss": own("AcceptedLoss", "An administrator's word that a stale copy is to be the volume."),
        "erase": flag("The order to erase all copies. It is never taken back."),
    });
    let copy = json!({
        "id": number("int32", "Its number, which no other copy of the volume ever has."),
        "nodeName": text("The node that has it."),
        "disk": text("The disk of machine.disks that it must lie on."),
        "erase": flag("The order to erase it. It is never taken back."),
    });
    let snapshot = json!({
        "name": text("The Allotment that gets it."),
        "copy": number("int32", "Of which copy."),
    });
    let loss = json!({
        "copy": number("int32", "The copy that the volume goes on from."),
        "epoch": number("int64", "The epoch in which this was said; in any other it means nothing."),
    });
    [
        ("ReplicatedVolumeSpec", object("ReplicatedVolumeSpec says what is to be kept.", &spec)),
        ("CopyOrder", object("CopyOrder is one copy, as it is ordered.", &copy)),
        ("SnapshotOrder", object("SnapshotOrder is a snapshot to be taken.", &snapshot)),
        ("AcceptedLoss", object("AcceptedLoss gives up what a stale copy lacks.", &loss)),
    ]
}

fn record() -> [(&'static str, Value); 5] {
    let status = json!({
        "epoch": number("int64", "How often a node has taken the volume."),
        "writer": number("int32", "The copy whose node has it now."),
        "open": flag("Whether the writer has fenced its predecessor, and may write."),
        "serving": flag("Whether it has the volume for pods, not only to bring copies up to date."),
        "inSync": list(&number("int32", "A copy."), "The copies that have all that was acknowledged."),
        "bytes": number("int64", "How large the volume is."),
        "copies": list(&own("CopyStatus", "One copy."), "How each copy stands."),
    });
    let copy = json!({
        "id": number("int32", "Its number."),
        "phase": text("Of its file: Ready, Refused (it could not be made yet), Lost (it was made and is not there) or Erased."),
        "bytes": number("int64", "How large a volume its file holds."),
        "message": text("What fails on its node."),
        "wanted": flag("Whether a pod of its node waits for it to be in sync."),
        "boot": text("The boot of its node in which it was last offered."),
        "offer": own("CopyOffer", "Where the writer reaches it."),
        "snapshot": own("CopySnapshot", "How far it is with the snapshot that is ordered of it."),
        "wasInSync": flag("Whether it has been in sync, and no loss was accepted since."),
        "lag": own("CopyLag", "What it lacks."),
    });
    let offer = json!({
        "name": text("What it is called; never the same twice."),
        "address": text("The address of its node in the network of pods."),
    });
    let snapshot = json!({
        "name": text("As in the order."),
        "phase": text("Detached, Taken or Failed."),
        "message": text("Why it has failed."),
    });
    let lag = json!({
        "since": {"$ref": TIME, "description": "When it was last in sync."},
        "bytes": number("int64", "How much is to be copied to it, as a writer last said."),
        "joining": flag("Whether the writer brings it up to date."),
        "mixed": flag("Whether that was begun and not ended, so that it has old and new blocks."),
    });
    [
        ("ReplicatedVolumeStatus", object("ReplicatedVolumeStatus is the record.", &status)),
        ("CopyStatus", object("CopyStatus is how one copy stands.", &copy)),
        ("CopyOffer", object("CopyOffer is a copy's file on the network.", &offer)),
        ("CopySnapshot", object("CopySnapshot is how far a snapshot is.", &snapshot)),
        ("CopyLag", object("CopyLag is what a copy lacks.", &lag)),
    ]
}

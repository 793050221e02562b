//! The table of PersistentVolumes, of every storage class.

use podium_client::exit::ExitReason;
use serde_json::{Value, json};

use crate::cluster::objects::text;
use crate::connect::Api;
use crate::output;

/// The node that a local volume is pinned to.
const NODE: &str = "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0";

/// Returns the list as JSON and as text. A user who may read only ReplicatedVolumes gets a notice instead of an error.
pub(super) fn list(api: &Api) -> anyhow::Result<(Value, String)> {
    let volumes = match api.items("/api/v1/persistentvolumes") {
        Err(error) if ExitReason::of(&error) == ExitReason::Denied => {
            return Ok((Value::Null, format!("Cannot list persistent volumes: {error:#}\n")));
        }
        volumes => volumes?.iter().map(summary).collect::<Vec<_>>(),
    };
    if volumes.is_empty() {
        return Ok((json!([]), "No persistent volumes found.\n".to_owned()));
    }
    let columns = ["/claim", "/capacity", "/class", "/phase", "/node", "/name"];
    let rows = volumes.iter().map(|volume| columns.map(|column| text(volume, column)));
    let table = output::table(["CLAIM", "CAPACITY", "CLASS", "STATUS", "NODE", "VOLUME"], rows);
    Ok((json!(volumes), table))
}

fn summary(volume: &Value) -> Value {
    let claim = volume.pointer("/spec/claimRef");
    let node = volume.pointer(NODE).filter(|it| it["key"] == "kubernetes.io/hostname");
    json!({
        "name": volume["metadata"]["name"],
        "claim": claim.map(|it| format!("{}/{}", text(it, "/namespace"), text(it, "/name"))),
        "capacity": volume["spec"]["capacity"]["storage"],
        "class": volume["spec"]["storageClassName"],
        "phase": volume["status"]["phase"],
        "node": node.map(|it| &it["values"][0]),
    })
}

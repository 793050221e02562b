//! Writes the ClusterUpgrade while its controller updates the status.

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;

use super::{ASKED, ROLLBACK_TO, UPGRADE, UPGRADES, read};
use crate::cluster::objects::{Metadata, PartialObject};
use crate::connect::{Api, api};

/// Updates to try before giving up.
const ATTEMPTS: usize = 10;

/// Writes the ClusterUpgrade and returns its generation.
pub(super) fn write(api: &Api, object: &Value) -> anyhow::Result<i64> {
    let is_new = read_metadata(object)?.uid.is_empty();
    let written = if is_new { api.send("POST", UPGRADES, object)? } else { update(api, object)? };
    read_metadata(&written)?.generation.context("the ClusterUpgrade has no metadata.generation")
}

fn read_metadata(object: &Value) -> anyhow::Result<Metadata> {
    Ok(api::decode::<PartialObject>(object)?.metadata)
}

fn update(api: &Api, desired: &Value) -> anyhow::Result<Value> {
    for _ in 0..ATTEMPTS {
        let current = read(api)?.context("the ClusterUpgrade was deleted")?;
        let body = rebase(desired, current)?.to_string();
        let response = api.request("PUT", UPGRADE, "application/json", body.as_bytes())?;
        if response.status != 409 {
            return api::json(&response);
        }
    }
    bail!("{ATTEMPTS} updates of the ClusterUpgrade conflicted with other changes")
}

/// Copies the request in `desired` to the current object, unless another client has changed the spec since `desired`
/// was read.
fn rebase(desired: &Value, mut current: Value) -> anyhow::Result<Value> {
    let requested = read_metadata(desired)?;
    let stored = read_metadata(&current)?;
    ensure!(
        requested.uid == stored.uid && requested.generation == stored.generation,
        "another client changed the ClusterUpgrade's spec; check `podium upgrade status`, and repeat the command"
    );
    current["spec"] = desired["spec"].clone();
    for key in [ASKED, ROLLBACK_TO] {
        if let Some(value) = requested.annotation(key) {
            current["metadata"]["annotations"][key] = value.into();
        }
    }
    Ok(current)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn desired() -> Value {
        json!({
            "metadata": {"uid": "a", "generation": 1, "resourceVersion": "5", "annotations": {ASKED: "2"}},
            "spec": {"version": "0.3.0"},
        })
    }

    #[test]
    fn request_survives_changes_to_status_and_metadata() {
        let object = |asked: &str, version: &str| {
            let annotations = json!({ASKED: asked, "owner": "ops"});
            json!({
                "metadata": {"uid": "a", "generation": 1, "resourceVersion": "9", "annotations": annotations},
                "spec": {"version": version},
                "status": {"updated": 1},
            })
        };
        let rebased = rebase(&desired(), object("1", "0.2.0")).expect("the spec is unchanged");
        assert_eq!(rebased, object("2", "0.3.0"));
    }

    #[test]
    fn request_does_not_overwrite_another_request() {
        for (uid, generation) in [("a", 2), ("b", 1)] {
            let current = json!({"metadata": {"uid": uid, "generation": generation}});
            let error = rebase(&desired(), current).expect_err("a conflict").to_string();
            assert!(error.starts_with("another client changed"), "{error}");
        }
    }
}

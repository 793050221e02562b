//! Stores a patch in the cluster. One with secrets goes into a Secret, which its MachineConfigPatch owns.

use crate::secret;
use anyhow::Context as _;
use podium_init::config::patch::{self, Patch};
use podium_init::os_image::hex;
use podium_types::kinds::podium::machine_config_patch::{FORCE, REVERT_SECONDS};
use podium_types::object;
use serde_json::{Value, json};

use super::{Selection, TrialArgs};
use crate::connect::{Api, api};

pub(super) const PATCHES: &str = "/apis/podium.dev/v1/machineconfigpatches";
const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";

/// Returns `None` if no machine needs a change, and the latest stored patch is the same.
pub(super) fn store(
    api: &Api,
    selection: &Selection,
    trial: TrialArgs,
    patch: &Patch,
    text: &str,
    has_changes: bool,
) -> anyhow::Result<Option<Value>> {
    let annotations = json!({FORCE: trial.force.to_string(), REVERT_SECONDS: trial.revert_after.as_secs().to_string()});
    let mut record = json!({
        "apiVersion": "podium.dev/v1", "kind": "MachineConfigPatch", "metadata": {"annotations": annotations},
        "spec": {"machines": selection.machine, "selector": selection.selector},
    });
    if !patch.has_secrets() {
        record["spec"]["patch"] = json!(text);
        return create(api, record, has_changes);
    }
    // The comment keeps the digest from revealing a weak password.
    let salted = format!("# {}\n{text}", hex(&secret::random()?));
    let request = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"generateName": "config-patch-"}, "immutable": true, "stringData": {"patch": salted}});
    let secret = api.send("POST", SECRETS, &request)?;
    let path = format!("{SECRETS}/{}", object::name(&secret));
    record["spec"]["secretName"] = json!(object::name(&secret));
    record["spec"]["secretDigest"] = json!(patch::digest(&salted));
    let created =
        create(api, record, true).inspect_err(|_| drop(api.send("DELETE", &path, &Value::Null)))?;
    let owners: Value = created.iter().map(|owner| json!({"apiVersion": "podium.dev/v1", "kind": "MachineConfigPatch", "name": object::name(owner), "uid": object::uid(owner)})).collect();
    api.send("PATCH", &path, &json!({"metadata": {"ownerReferences": owners}}))?;
    Ok(created)
}

/// Takes the next number, also if another administrator stores a patch at the same time.
fn create(api: &Api, mut record: Value, has_changes: bool) -> anyhow::Result<Option<Value>> {
    loop {
        let stored = api
            .items(PATCHES)
            .context("cannot list the config patches, which need Podium 0.3.0")?;
        let is_same = |latest: &Value| {
            ["patch", "selector"].iter().all(|field| latest["spec"][field] == record["spec"][field])
                && object::list_at(latest, &["spec", "machines"])
                    == object::list_at(&record, &["spec", "machines"])
        };
        if !has_changes && stored.last().is_some_and(is_same) {
            return Ok(None);
        }
        let last = stored
            .iter()
            .filter_map(|patch| object::name(patch).strip_prefix("patch-")?.parse::<u32>().ok())
            .max();
        record["metadata"]["name"] =
            json!(format!("patch-{:06}", u64::from(last.unwrap_or_default()) + 1));
        let response =
            api.request("POST", PATCHES, "application/json", record.to_string().as_bytes())?;
        if response.status != 409 {
            return api::json(&response).map(Some);
        }
    }
}

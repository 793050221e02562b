//! Stores a patch in the cluster. One with secrets goes into a Secret, which its MachineConfigPatch owns.

use std::collections::BTreeMap;

use crate::cluster::objects::MACHINES;
use crate::secret;
use anyhow::Context as _;
use podium_init::config::patch::{self, Patch};
use podium_types::kinds::podium::machine::is_expelled;
use podium_types::kinds::podium::machine_config_patch::{
    FORCE, PatchProgress, REVERT_SECONDS, selects,
};
use podium_types::object;
use serde_json::{Value, json};

use super::{Selection, TrialArgs};
use crate::connect::{Api, api};

pub(super) const PATCHES: &str = "/apis/podium.dev/v1/machineconfigpatches";
const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";

/// Creates a MachineConfigPatch and returns it. A patch with secrets goes into a Secret that the MachineConfigPatch
/// owns. Returns `None` if no machine needs a change and the latest stored patch is the same.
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
    let salted = format!("# {}\n{text}", hex::encode(secret::random()?));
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

/// Creates the MachineConfigPatch under the next number, retrying if another administrator takes it. Returns `None`
/// without creating it if it changes no machine and equals the latest stored patch.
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
        record["metadata"]["name"] =
            json!(choose_name(stored.last().map(object::name).unwrap_or_default()));
        let response =
            api.request("POST", PATCHES, "application/json", record.to_string().as_bytes())?;
        if response.status != 409 {
            return api::json(&response).map(Some);
        }
    }
}

/// Returns a name that sorts after `last`, so that no stored patch overrides the new one.
fn choose_name(last: &str) -> String {
    const FIRST: &str = "patch-000001";
    if last < FIRST {
        return FIRST.to_owned();
    }
    let next = last.rsplit_once("patch-").and_then(|(prefix, number)| {
        Some(format!("{prefix}patch-{:06}", number.parse::<u32>().ok()?.checked_add(1)?))
    });
    next.filter(|next| next.as_str() > last).unwrap_or_else(|| format!("{last}.{FIRST}"))
}

/// Describes a failed patch that one of these Nodes lacks, and that therefore holds up later patches.
pub(super) fn find_failed(api: &Api, nodes: &[Value]) -> anyhow::Result<Option<String>> {
    let mut machines = BTreeMap::new();
    for machine in api.items(MACHINES)?.iter().filter(|machine| !is_expelled(machine)) {
        machines.insert(object::name(machine).to_owned(), PatchProgress::read(machine)?);
    }
    let patches =
        api.items(PATCHES).context("cannot list the config patches, which need Podium 0.3.0")?;
    let failed = patches.into_iter().find(|patch| {
        let uid = object::uid(patch).to_owned();
        let lacks_patch = |progress: &PatchProgress| !progress.applied.contains(&uid);
        let has_failed = machines.values().any(|progress| {
            progress.failure.is_some() && progress.checked.contains(&uid) && lacks_patch(progress)
        });
        has_failed
            && nodes.iter().any(|node| {
                selects(patch, node) && machines.get(object::name(node)).is_some_and(lacks_patch)
            })
    });
    Ok(failed.map(|patch| format!("the patch {0} has failed; see `podium why`, and run `kubectl delete machineconfigpatch {0}`", object::name(&patch))))
}

#[cfg(test)]
mod tests {
    #[test]
    fn new_patch_sorts_last() {
        for (last, next) in [
            ("", "patch-000001"),
            ("base", "patch-000001"),
            ("patch-000009", "patch-000010"),
            ("patch-7", "patch-7.patch-000001"),
            ("z.patch-000001", "z.patch-000002"),
        ] {
            assert_eq!(super::choose_name(last), next);
        }
    }
}

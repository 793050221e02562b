//! Stores a patch in the cluster. One with secrets goes into a Secret, which its MachineConfigPatch owns.

use std::collections::BTreeMap;

use anyhow::Context as _;
use podium_init::config::patch::{self, Patch};
use podium_remedy::remedy;
use podium_types::kinds::podium::machine::is_expelled;
use podium_types::kinds::podium::machine_config_patch::{
    FORCE, PatchProgress, REVERT_SECONDS, selects,
};
use podium_types::object;
use podium_views::MachineConfigPatch;
use serde::Serialize;
use serde_json::{Value, json};

use super::{Selection, TrialArgs};
use crate::cluster::objects::{MACHINES, Metadata, Node, PartialObject, WithJson};
use crate::connect::{Api, api};
use crate::secret;

pub(super) const PATCHES: &str = "/apis/podium.dev/v1/machineconfigpatches";
const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";

/// The spec of a new MachineConfigPatch.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct PatchSpec {
    machines: Vec<String>,
    selector: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    patch: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    secret_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    secret_digest: Option<String>,
}

/// Creates a MachineConfigPatch and returns its metadata. A patch with secrets goes into a Secret that the
/// MachineConfigPatch owns. Returns `None` if no machine needs a change and the latest stored patch is the same.
pub(super) fn store(
    api: &Api,
    selection: &Selection,
    trial: TrialArgs,
    patch: &Patch,
    text: &str,
    has_changes: bool,
) -> anyhow::Result<Option<Metadata>> {
    let mut spec = PatchSpec {
        machines: selection.machine.clone(),
        selector: selection.selector.clone(),
        ..PatchSpec::default()
    };
    if !patch.has_secrets() {
        spec.patch = Some(text.to_owned());
        return create(api, &spec, trial, has_changes);
    }
    // The comment keeps the digest from revealing a weak password.
    let salted = format!("# {}\n{text}", hex::encode(secret::random()?));
    let request = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"generateName": "config-patch-"}, "immutable": true, "stringData": {"patch": salted}});
    let secret: PartialObject = api::decode(&api.send("POST", SECRETS, &request)?)?;
    let path = format!("{SECRETS}/{}", secret.metadata.name);
    spec.secret_name = Some(secret.metadata.name);
    spec.secret_digest = Some(patch::digest(&salted));
    let created = create(api, &spec, trial, true)
        .inspect_err(|_| drop(api.send("DELETE", &path, &Value::Null)))?;
    let refer_to = |Metadata { name, uid, .. }: &Metadata| json!({"apiVersion": "podium.dev/v1", "kind": "MachineConfigPatch", "name": name, "uid": uid});
    let owners: Value = created.iter().map(refer_to).collect();
    api.send("PATCH", &path, &json!({"metadata": {"ownerReferences": owners}}))?;
    Ok(created)
}

/// Creates the MachineConfigPatch under the next number, retrying if another administrator takes it. Returns `None`
/// without creating it if it changes no machine and equals the latest stored patch.
fn create(
    api: &Api,
    spec: &PatchSpec,
    trial: TrialArgs,
    has_changes: bool,
) -> anyhow::Result<Option<Metadata>> {
    let annotations = json!({FORCE: trial.force.to_string(), REVERT_SECONDS: trial.revert_after.as_secs().to_string()});
    let is_same = |stored: &podium_views::PatchSpec| {
        stored.patch == spec.patch
            && stored.selector == spec.selector
            && stored.machines == spec.machines
    };
    loop {
        let stored: Vec<MachineConfigPatch> = api
            .items_as(PATCHES)
            .context("cannot list the config patches, which need Podium 0.3.0")?;
        if !has_changes && stored.last().is_some_and(|latest| is_same(&latest.spec)) {
            return Ok(None);
        }
        let name = choose_name(stored.last().map_or("", |latest| &latest.metadata.name));
        let record = json!({
            "apiVersion": "podium.dev/v1", "kind": "MachineConfigPatch",
            "metadata": {"name": name, "annotations": annotations}, "spec": spec,
        });
        let response =
            api.request("POST", PATCHES, "application/json", record.to_string().as_bytes())?;
        if response.status != 409 {
            let created: PartialObject = api::decode(&api::json(&response)?)?;
            return Ok(Some(created.metadata));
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
pub(super) fn find_failed(api: &Api, nodes: &[WithJson<Node>]) -> anyhow::Result<Option<String>> {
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
                selects(patch, &node.json) && machines.get(node.name()).is_some_and(lacks_patch)
            })
    });
    Ok(failed.map(|patch| remedy!(
        "the patch {name} has failed; see `podium why`, and run `kubectl delete machineconfigpatch {name}`",
        name = object::name(&patch)
    ).to_string()))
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

//! `podium backup take-over`: ends the restore hold ([`podium_types::restore_hold`]). It can be repeated after an
//! interruption.

use anyhow::Context as _;
use podium_types::restore_hold::{self, LABEL};
use podium_types::{GroupResource, object};
use serde_json::json;

use crate::connect::{Api, api};
use crate::output;

/// Attempts to update an object that a controller is changing too.
const ATTEMPTS: usize = 10;

/// Removes the hold label from `kube-system`, and then releases each held object.
pub(super) fn run(api: &Api) -> anyhow::Result<()> {
    // First, or admission would hold the objects again.
    let unlabel = json!({"metadata": {"labels": {LABEL: null}}});
    api.send("PATCH", "/api/v1/namespaces/kube-system", &unlabel)?;
    let mut released = Vec::new();
    for resource in &restore_hold::RESOURCES {
        let held_query =
            format!("{}?labelSelector={}", collection(resource, ""), api::escaped(LABEL));
        // The snapshot CRDs can be deleted.
        if api.get(&format!("{held_query}&limit=1"))?.status == 404 {
            continue;
        }
        for item in api.items(&held_query)? {
            let collection = collection(resource, object::namespace(&item));
            let path = format!("{collection}/{}", object::name(&item));
            release(api, resource, &path)
                .with_context(|| format!("cannot release {path}; run the command again"))?;
            released.push(path);
        }
    }
    let state = if released.is_empty() { "not" } else { "no longer" };
    let text = format!("The cluster is {state} on hold. Objects released: {}.", released.len());
    output::print_result(&json!({"released": released}), text)
}

/// Takes one object off hold, and retries if the update conflicts. A deleted object counts as released.
fn release(api: &Api, resource: &GroupResource, path: &str) -> anyhow::Result<()> {
    for _ in 0..ATTEMPTS {
        let response = api.get(path)?;
        if response.status == 404 {
            return Ok(());
        }
        let mut object = api::json(&response)?;
        restore_hold::release(resource, &mut object);
        let response =
            api.request("PUT", path, "application/json", object.to_string().as_bytes())?;
        if response.status != 409 {
            return api::json(&response).map(drop);
        }
    }
    anyhow::bail!("{ATTEMPTS} updates conflicted with other changes")
}

fn collection(GroupResource { group, resource }: &GroupResource, namespace: &str) -> String {
    let base = if group.is_empty() { "/api/v1".to_owned() } else { format!("/apis/{group}/v1") };
    match namespace {
        "" => format!("{base}/{resource}"),
        _ => format!("{base}/namespaces/{namespace}/{resource}"),
    }
}

//! `podium cluster resume`: starts the workloads of paused namespaces.

use std::path::Path;

use clap::Args;
use podium_client::exit::ExitReason;
use podium_types::kind::resources;
use podium_types::{object, pause, reservation, trash};
use serde_json::{Value, json};

use crate::connect::api::escaped;
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Resume only this namespace.
    #[arg(long, short)]
    namespace: Option<String>,
    /// Also give up its interrupted restores. Their pods start on empty or incomplete volumes.
    #[arg(long, requires = "namespace")]
    force: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Resumes one namespace or all, and prints those in which anything was paused.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.cluster.api(dir)?;
    let namespaces = match &options.namespace {
        Some(name) => vec![api.read(&format!("/api/v1/namespaces/{}", escaped(name)))?],
        None => api.items("/api/v1/namespaces")?,
    };
    let mut resumed = Vec::new();
    for namespace in &namespaces {
        if resume_namespace(&api, namespace, options.force)? {
            resumed.push(object::name(namespace));
        }
    }
    // These come last, because they may reject writes until their servers run.
    resume_webhooks(&api, &namespaces)?;
    let text = if resumed.is_empty() {
        "Nothing is paused.".to_owned()
    } else {
        format!("Resumed {}.", resumed.join(", "))
    };
    output::print_result(&json!({"namespaces": resumed}), text)
}

/// Starts a namespace's pods and CronJobs, and returns whether anything was paused. `force` also gives up its restores.
fn resume_namespace(api: &Api, namespace: &Value, force: bool) -> anyhow::Result<bool> {
    let name = object::name(namespace);
    let path = format!("/api/v1/namespaces/{name}");
    let mut has_changed = false;
    let mut reservations = reservation::read(namespace);
    if force && !reservations.is_empty() {
        // From now on, a half-copied volume is the application's data, which a later undelete or restore must accept.
        patch_all(api, &format!("{path}/persistentvolumeclaims"), &|claim| {
            let key = object::key_of(resources::PERSISTENT_VOLUME_CLAIMS, claim);
            reservations
                .contains_key(&key)
                .then(|| json!({"metadata": {"labels": {trash::EVICTION: null}}}))
        })?;
        api.send("PATCH", &path, &json!({"metadata": {"annotations": {reservation::NAME: ""}}}))?;
        reservations.clear();
        has_changed = true;
    }
    for key in reservations.keys() {
        progress::note(format!(
            "podium: warning: the pods that use {key} wait for its restore; finish that, or pass -n {name} --force"
        ));
    }
    // The namespace goes first, so that no new pod is paused afterwards.
    if let Some(patch) = pause::resume(&resources::NAMESPACES, namespace) {
        api.send("PATCH", &path, &patch)?;
        has_changed = true;
    }
    for (group, resource) in [("api", resources::PODS), ("apis/batch", resources::CRON_JOBS)] {
        let collection = format!("/{group}/v1/namespaces/{name}/{}", resource.resource);
        has_changed |= patch_all(api, &collection, &|object| pause::resume(&resource, object))?;
        if force {
            has_changed |=
                patch_all(api, &collection, &|pod| reservation::ungate(pod, &reservations))?;
        }
    }
    Ok(has_changed)
}

/// Activates the paused admission webhooks whose servers are in these namespaces.
fn resume_webhooks(api: &Api, namespaces: &[Value]) -> anyhow::Result<()> {
    for kind in ["mutating", "validating"] {
        let collection =
            format!("/apis/admissionregistration.k8s.io/v1/{kind}webhookconfigurations");
        patch_all(api, &collection, &|configuration| {
            let mut active = configuration.clone();
            pause::resume_webhooks(&mut active, |name| {
                namespaces.iter().any(|namespace| object::name(namespace) == name)
            });
            (active != *configuration).then_some(active)
        })?;
    }
    Ok(())
}

/// Patches each object of a collection for which there is a patch, and returns whether there was any.
fn patch_all(
    api: &Api,
    collection: &str,
    build_patch: &dyn Fn(&Value) -> Option<Value>,
) -> anyhow::Result<bool> {
    let mut has_patched = false;
    for object in api.items(collection)? {
        let Some(patch) = build_patch(&object) else { continue };
        match api.send("PATCH", &format!("{collection}/{}", object::name(&object)), &patch) {
            Err(error) if ExitReason::of(&error) != ExitReason::NotFound => return Err(error),
            Ok(_) | Err(_) => has_patched = true,
        }
    }
    Ok(has_patched)
}

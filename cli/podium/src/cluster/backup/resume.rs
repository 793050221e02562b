//! `podium cluster resume`: starts the workloads of paused namespaces.

use std::path::Path;

use clap::Args;
use podium_client::exit::ExitReason;
use podium_types::kind::resources;
use podium_types::{object, pause};
use serde_json::json;

use crate::connect::ClusterArgs;
use crate::connect::api::escaped;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Resume only this namespace.
    #[arg(long, short)]
    namespace: Option<String>,
    #[command(flatten)]
    at: ClusterArgs,
}

pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.at.api(dir)?;
    let namespaces = match &options.namespace {
        Some(name) => vec![api.read(&format!("/api/v1/namespaces/{}", escaped(name)))?],
        None => api.items("/api/v1/namespaces")?,
    };
    let mut resumed = Vec::new();
    for namespace in &namespaces {
        let name = object::name(namespace);
        // The namespace goes first, so that no new pod is paused afterwards.
        if let Some(patch) = pause::resume(&resources::NAMESPACES, namespace) {
            api.send("PATCH", &format!("/api/v1/namespaces/{name}"), &patch)?;
            resumed.push(name);
        }
        for (group, resource) in [("api", resources::PODS), ("apis/batch", resources::CRON_JOBS)] {
            let collection = format!("/{group}/v1/namespaces/{name}/{}", resource.resource);
            for object in api.items(&collection)? {
                let Some(patch) = pause::resume(&resource, &object) else { continue };
                match api.send("PATCH", &format!("{collection}/{}", object::name(&object)), &patch)
                {
                    Err(error) if ExitReason::of(&error) != ExitReason::NotFound => {
                        return Err(error);
                    }
                    Ok(_) | Err(_) => resumed.push(name),
                }
            }
        }
    }
    resumed.dedup();
    let text = if resumed.is_empty() {
        "Nothing is paused.".to_owned()
    } else {
        format!("Resumed {}.", resumed.join(", "))
    };
    output::print_result(&json!({"namespaces": resumed}), text)
}

//! `podium local list`: lists the local clusters in a directory.

use std::path::Path;

use anyhow::Context as _;
use podium_local_cluster::layout::Layout;
use serde_json::{Value, json};

use super::control::{self, Connection};
use crate::cluster::objects::text;
use crate::{output, progress};

pub(super) fn run(dir: &Path) -> anyhow::Result<()> {
    let rigs = names(&dir.join("clusters"))?.into_iter().filter_map(|name| super::find(dir, &name));
    let rigs: Vec<Value> =
        progress::during("querying local clusters", || rigs.map(|it| look(&it)).collect());
    let width = rigs.iter().map(|rig| text(rig, "/name").len()).fold(4, usize::max);
    let line = |[name, state, machines, api, kubeconfig]: [&str; 5]| {
        format!("{name:width$}  {state:7}  {machines:>8}  {api:23}  {kubeconfig}\n")
    };
    let mut words = line(["NAME", "STATE", "MACHINES", "API", "KUBECONFIG"]);
    for rig in &rigs {
        let [name, state, api, kubeconfig] =
            ["/name", "/state", "/api", "/kubeconfig"].map(|field| text(rig, field));
        words += &line([name, state, &rig["machines"].to_string(), api, kubeconfig]);
    }
    output::print_result(&json!({"clusters": rigs}), words)
}

fn look(rig: &Layout) -> Value {
    let machines = names(&rig.cluster().join("machines")).unwrap_or_default().len();
    let (state, api) = match control::status(rig) {
        Ok(status) => ("up", Some(format!("https://{}", status.api))),
        Err(_) if matches!(Connection::open(&rig.cluster()), Ok(None)) => ("down", None),
        Err(_) => ("unknown", None),
    };
    let kubeconfig = api.as_ref().map(|_| rig.kubeconfig().display().to_string());
    json!({"name": rig.name(), "state": state, "machines": machines, "api": api, "kubeconfig": kubeconfig})
}

/// Returns a directory's sorted entry names, or none if it does not exist.
fn names(folder: &Path) -> anyhow::Result<Vec<String>> {
    let mut names = Vec::new();
    if folder.is_dir() {
        for entry in std::fs::read_dir(folder).with_context(|| folder.display().to_string())? {
            names.push(entry?.file_name().display().to_string());
        }
    }
    names.sort();
    Ok(names)
}

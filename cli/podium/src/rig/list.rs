//! `podium local list`: lists the local clusters in a directory.

use std::path::Path;

use anyhow::Context as _;
use podium_local_cluster::layout::Layout;
use serde::Serialize;
use serde_json::json;

use super::control::{self, Connection};
use crate::{output, progress};

#[derive(Serialize)]
struct Row {
    name: String,
    state: &'static str,
    machines: usize,
    /// This and the kubeconfig are set only for a cluster that is up.
    api: Option<String>,
    kubeconfig: Option<String>,
}

/// Prints a table of the local clusters in `dir`.
pub(super) fn run(dir: &Path) -> anyhow::Result<()> {
    let names = list_directory(&dir.join("clusters"))?;
    let layouts = names.iter().filter_map(|name| super::find(dir, name));
    let rows: Vec<Row> = progress::during("querying local clusters", || {
        layouts.map(|layout| query(&layout)).collect()
    });
    let width = rows.iter().map(|row| row.name.len()).fold(4, usize::max);
    let format_line = |[name, state, machines, api, kubeconfig]: [&str; 5]| {
        format!("{name:width$}  {state:7}  {machines:>8}  {api:23}  {kubeconfig}\n")
    };
    let mut table = format_line(["NAME", "STATE", "MACHINES", "API", "KUBECONFIG"]);
    for row in &rows {
        let api = row.api.as_deref().unwrap_or_default();
        let kubeconfig = row.kubeconfig.as_deref().unwrap_or_default();
        table += &format_line([&row.name, row.state, &row.machines.to_string(), api, kubeconfig]);
    }
    output::print_result(&json!({"clusters": rows}), table)
}

fn query(rig: &Layout) -> Row {
    let machines = list_directory(&rig.cluster().join("machines")).unwrap_or_default().len();
    let (state, api) = match control::status(rig) {
        Ok(status) => ("up", Some(format!("https://{}", status.api))),
        Err(_) if matches!(Connection::open(&rig.cluster()), Ok(None)) => ("down", None),
        Err(_) => ("unknown", None),
    };
    let kubeconfig = api.as_ref().map(|_| rig.kubeconfig().display().to_string());
    Row { name: rig.name().to_owned(), state, machines, api, kubeconfig }
}

/// Returns a directory's sorted entry names, or none if it does not exist.
fn list_directory(folder: &Path) -> anyhow::Result<Vec<String>> {
    let mut names = Vec::new();
    if folder.is_dir() {
        for entry in std::fs::read_dir(folder).with_context(|| folder.display().to_string())? {
            names.push(entry?.file_name().display().to_string());
        }
    }
    names.sort();
    Ok(names)
}

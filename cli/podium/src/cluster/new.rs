//! `podium cluster new`: generates a new cluster's credentials and machine configs.

use std::path::{Path, PathBuf};

use anyhow::bail;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::Args;
use podium_client::credentials::Credentials;
use serde_json::json;

use crate::{cluster_name, output, rig, secret};

/// Options of `podium cluster new`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The cluster's name.
    #[arg(long, default_value = rig::DEFAULT, value_parser = cluster_name)]
    name: String,
    /// Number of machines required to bootstrap the cluster.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=7))]
    expect: u32,
    /// Directory to create. Defaults to `clusters/<name>` under `--dir`.
    #[arg(long)]
    pub(crate) out: Option<PathBuf>,
}

pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let folder = options.out.clone().unwrap_or_else(|| dir.join("clusters").join(&options.name));
    let config_file = folder.join("machine.yaml");
    if config_file.exists() {
        bail!("{} exists: a cluster's config is never overwritten", config_file.display());
    }
    let credentials = Credentials::create(&folder)?;
    let mut voter = credentials.machine_config(&options.name, options.expect)?;
    let mut worker = voter.clone();
    voter.cluster.voter_token = Some(URL_SAFE_NO_PAD.encode(secret::random()?));
    worker.cluster.expect = Some(0);
    let worker_file = folder.join("worker.yaml");
    secret::write(&config_file, &voter.to_yaml()?)?;
    secret::write(&worker_file, &worker.to_yaml()?)?;
    let [voters, workers, key] =
        [config_file, worker_file, folder.join("admin.key")].map(|it| it.display().to_string());
    let Options { name, expect, out } = options;
    let secrets = out.as_ref().map(|out| format!(" --credentials {}", out.display()));
    let words = format!(
        "{voters}\n  Config for the first {expect} machines and for later voters.\n{workers}\n  Config for worker-only machines. Both configs can join for 30 days; after that, use `podium token`.\n{key}\n  The admin key. This is the only copy, and it cannot be recovered.\n\nOnce the cluster has formed, add it to your kubeconfig:\n\n  podium kubeconfig --merge --name {name}{} --endpoint ADDRESS",
        secrets.unwrap_or_default()
    );
    output::print_result(
        &json!({"machineConfig": voters, "workerConfig": workers, "adminKey": key}),
        words,
    )
}

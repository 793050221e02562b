//! `podium version`: the client's version, and each machine's version, image digest and build profile.

use std::path::Path;

use anyhow::Context as _;
use clap::Args;
use serde_json::json;

use super::objects::{Machine, list_machines};
use crate::connect::ClusterArgs;
use crate::output;

const CLIENT: &str = env!("CARGO_PKG_VERSION");
/// `sha256:` and twelve digits, as container tools abbreviate digests.
pub(super) const SHORT_DIGEST_BYTES: usize = 19;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Print only the client's version, without contacting a cluster.
    #[arg(long)]
    client: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Like kubectl, prints the client's version even if the cluster is unreachable, and then fails.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let machines = if options.client {
        Ok(None)
    } else {
        options.cluster.api(dir).and_then(|api| list_machines(&api)).map(Some)
    };
    let mut result = json!({"client": {"version": CLIENT}});
    let mut summary = format!("Client: {CLIENT}\n");
    if let Ok(Some(machines)) = &machines {
        let rows = || machines.iter().map(to_row);
        result["machines"] = rows()
            .map(|[name, version, digest, kernel, profile]| {
                json!({"name": name, "version": version, "digest": digest, "kernel": kernel, "buildProfile": profile})
            })
            .collect();
        let rows = rows().map(|[name, version, digest, kernel, profile]| {
            [name, version, digest.get(..SHORT_DIGEST_BYTES).unwrap_or(digest), kernel, profile]
        });
        summary += "\n";
        summary += &output::table(["MACHINE", "VERSION", "IMAGE", "KERNEL", "PROFILE"], rows);
    }
    output::print_result(&result, summary)?;
    machines.map(drop).context("cannot read the machines' versions (--client skips them)")
}

fn to_row(machine: &Machine) -> [&str; 5] {
    let status = &machine.status;
    [
        machine.name(),
        &status.version,
        &status.os.running.digest,
        &status.kernel,
        &status.build_profile,
    ]
}

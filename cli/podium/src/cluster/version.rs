//! `podium version`: the client's version, and each machine's version, image digest and build profile.

use std::path::Path;

use anyhow::Context as _;
use clap::Args;
use serde_json::{Value, json};

use super::objects::{MACHINES, text};
use crate::connect::ClusterArgs;
use crate::output;

const CLIENT: &str = env!("CARGO_PKG_VERSION");
/// `sha256:` and twelve digits, as container tools abbreviate digests.
const SHORT_DIGEST_BYTES: usize = 19;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Print only the client's version, without contacting a cluster.
    #[arg(long)]
    client: bool,
    #[command(flatten)]
    at: ClusterArgs,
}

/// Like kubectl, prints the client's version even if the cluster is unreachable, and then fails.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let machines = (!options.client).then(|| options.at.api(dir)?.items(MACHINES)).transpose();
    let (mut value, mut words) =
        (json!({"client": {"version": CLIENT}}), format!("Client: {CLIENT}\n"));
    if let Ok(Some(machines)) = &machines {
        let rows = || machines.iter().map(fields);
        value["machines"] = rows()
            .map(|[name, version, digest, kernel, profile]| {
                json!({"name": name, "version": version, "digest": digest, "kernel": kernel, "buildProfile": profile})
            })
            .collect();
        let rows = rows().map(|[name, version, digest, kernel, profile]| {
            [name, version, digest.get(..SHORT_DIGEST_BYTES).unwrap_or(digest), kernel, profile]
        });
        words += "\n";
        words += &output::table(["MACHINE", "VERSION", "IMAGE", "KERNEL", "PROFILE"], rows);
    }
    output::print_result(&value, words)?;
    machines.map(drop).context("cannot read the machines' versions (--client skips them)")
}

fn fields(machine: &Value) -> [&str; 5] {
    [
        "/metadata/name",
        "/status/version",
        "/status/os/running/digest",
        "/status/kernel",
        "/status/buildProfile",
    ]
    .map(|pointer| text(machine, pointer))
}

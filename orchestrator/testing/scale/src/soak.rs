//! Soak test (`make soak`): runs three control-plane members for hours, with 100 changes per second and injected faults, and checks for
//! resource leaks.
//! ```sh
//! podium-scale soak [--minutes 120] [--seed 1] [--out .podium/soak]
//! ```
//!
//! Each [`member`] is a child process on a loopback address unique to the run, so runs can be concurrent. The first member is never killed,
//! so its leaks accumulate.

mod cluster;
mod growth;
mod load;
mod member;
mod plot;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::time::{Instant, interval_at};

use cluster::MemberProcesses;
use growth::Sample;
use load::Load;
pub(crate) use member::ROLE as MEMBER_ROLE;

/// Sampling interval, and the number of samples between faults.
const SAMPLE: Duration = Duration::from_secs(10);
const SAMPLES_A_FAULT: usize = 3;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Duration of the run.
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u32).range(1..))]
    minutes: u32,
    /// Selects the sequence of faults.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Directory for the plot and the members' disks. A successful run removes the disks.
    #[arg(long, default_value = ".podium/soak")]
    out: PathBuf,
}

fn install_tls() -> anyhow::Result<()> {
    let installed = rustls::crypto::ring::default_provider().install_default();
    ensure!(installed.is_ok(), "TLS is set up twice");
    Ok(())
}

/// Runs a member process, with as many threads as the node has.
#[tokio::main(worker_threads = 2)]
pub(crate) async fn run_member() -> anyhow::Result<()> {
    install_tls()?;
    let config = std::env::args().nth(2).context("the member's configuration is missing")?;
    member::run(serde_json::from_str(&config)?).await
}

#[tokio::main(worker_threads = 2)]
pub(crate) async fn run(options: Options) -> anyhow::Result<()> {
    install_tls()?;
    let folder = options.out.join(options.seed.to_string());
    let mut samples = Vec::new();
    let ended = soak(&options, folder.clone(), &mut samples).await;
    let plot = options.out.join(format!("soak-{}.svg", options.seed));
    std::fs::write(&plot, plot::draw(&samples, SAMPLE))?;
    println!("{}", plot.display());
    ended.with_context(|| format!("the members' disks and logs are in {}", folder.display()))?;
    growth::judge(&samples, SAMPLE)?;
    Ok(std::fs::remove_dir_all(folder)?)
}

async fn soak(options: &Options, folder: PathBuf, samples: &mut Vec<Sample>) -> anyhow::Result<()> {
    let mut rack = MemberProcesses::start(folder, options.seed).await?;
    let load = Arc::new(Load::new(rack.doors()));
    let mut clients = load.begin().await?;
    let (begun, span) = (Instant::now(), Duration::from_secs(60) * options.minutes);
    let mut ticks = interval_at(begun + SAMPLE, SAMPLE);
    while SAMPLE * (samples.len() as u32) < span {
        tokio::select! {
            _ = ticks.tick() => {}
            Some(ended) = clients.join_next() => return ended?,
        }
        samples.push(Sample { members: rack.measure()?, waits: load.take_waits() });
        if samples.len().is_multiple_of(SAMPLES_A_FAULT) {
            rack.disturb().await?;
        }
    }
    println!("{}", rack.summary());
    load.judge(begun.elapsed())
}

//! Three members under a hundred changes a second and faults, for hours: does anything grow? `make soak`, and docs/soak.md.
//!
//! ```sh
//! soak [--minutes 120] [--seed 1] [--out .podium/soak]
//! ```
//!
//! Each member is this program again ([`member`]), on an address of the loopback that only this run has, so several may run side by
//! side. The first member is never killed: what it leaks stays.

mod flatness;
mod load;
mod member;
mod plot;
mod rack;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use tokio::time::{Instant, interval_at};

use flatness::Sample;
use load::Load;
use rack::Rack;

/// Between two samples, and so many of them between two faults.
const SAMPLE: Duration = Duration::from_secs(10);
const SAMPLES_A_FAULT: usize = 3;

struct Options {
    minutes: u32,
    seed: u64,
    /// For the members' disks, which are removed if all is well, and the plot.
    out: PathBuf,
}

impl Options {
    fn parse(words: &[String]) -> anyhow::Result<Self> {
        let mut options = Self { minutes: 120, seed: 1, out: ".podium/soak".into() };
        for pair in words.chunks(2) {
            match pair {
                [name, it] if name == "--minutes" => options.minutes = it.parse()?,
                [name, it] if name == "--seed" => options.seed = it.parse()?,
                [name, it] if name == "--out" => options.out = it.into(),
                _ => bail!("{pair:?}: there are --minutes N, --seed N and --out FOLDER"),
            }
        }
        ensure!(options.minutes > 0, "--minutes must be at least 1");
        Ok(options)
    }
}

// As many threads as the node has.
#[tokio::main(worker_threads = 2)]
async fn main() -> anyhow::Result<()> {
    let installed = rustls::crypto::ring::default_provider().install_default();
    ensure!(installed.is_ok(), "TLS is set up twice");
    let words: Vec<String> = std::env::args().skip(1).collect();
    if let [role, place @ ..] = words.as_slice()
        && role == member::ROLE
    {
        return member::run(serde_json::from_str(&place.concat())?).await;
    }
    let options = Options::parse(&words)?;
    let folder = options.out.join(options.seed.to_string());
    let mut samples = Vec::new();
    let ended = soak(&options, folder.clone(), &mut samples).await;
    let plot = options.out.join(format!("soak-{}.svg", options.seed));
    std::fs::write(&plot, plot::draw(&samples, SAMPLE))?;
    println!("{}", plot.display());
    ended.with_context(|| format!("the members' disks and logs are in {}", folder.display()))?;
    flatness::judge(&samples, SAMPLE)?;
    Ok(std::fs::remove_dir_all(folder)?)
}

async fn soak(options: &Options, folder: PathBuf, samples: &mut Vec<Sample>) -> anyhow::Result<()> {
    let mut rack = Rack::start(folder, options.seed).await?;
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

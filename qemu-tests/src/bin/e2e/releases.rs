//! Upgrade tests between the release built from an earlier commit and the working tree (`make upgrade-test`).

mod application;
mod backup;
pub(crate) mod capture;
mod disks;
mod module;
mod objects;
mod release;
mod rolling;
mod volumes;

use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::ValueEnum;

use release::Release;

/// The time allowed for a clean shutdown on a busy host.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The commit of the earlier release
    #[arg(long, value_name = "COMMIT")]
    from: String,
    /// The parts to run; by default, all that the earlier release supports
    #[arg(long, value_delimiter = ',')]
    parts: Vec<Part>,
    #[command(flatten)]
    setup: rolling::Setup,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Part {
    /// Upgrade, roll back and upgrade again under load
    Rolling,
    /// Restore a backup of the earlier release
    Backup,
    /// Boot the current image on disks of the earlier release
    Disks,
    /// Open volumes and snapshots after an upgrade and after a rollback
    Volumes,
    /// Roll out the current version with one more kernel module
    Module,
}

impl Part {
    fn is_supported_by(self, release: &Release) -> bool {
        match self {
            Self::Rolling | Self::Backup | Self::Volumes => release.has_backups(),
            Self::Disks | Self::Module => true,
        }
    }
}

pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let (old, new) = (Release::build(&options.from)?, Release::current()?);
    let is_default = options.parts.is_empty();
    let mut failed = Vec::new();
    for part in if is_default { Part::value_variants() } else { &options.parts } {
        if !part.is_supported_by(&old) {
            let reason = format!("{} has no backups or replicated volumes", options.from);
            ensure!(is_default, "--parts: cannot run {part:?}: {reason}");
            println!("{part:?} does not apply: {reason}");
            continue;
        }
        let started = Instant::now();
        let result = match part {
            Part::Rolling => rolling::run(&old, &new, &options.setup),
            Part::Backup => backup::run(&old, &new),
            Part::Disks => disks::run(&old, &new),
            Part::Volumes => volumes::run(&old, &new),
            Part::Module => module::run(&new),
        };
        match result {
            Ok(()) => println!("{part:?} passed in {}s", started.elapsed().as_secs()),
            Err(error) => {
                println!("{part:?} FAILED: {error:#}");
                failed.push(part);
            }
        }
    }
    ensure!(failed.is_empty(), "failed parts: {failed:?}; consoles are in .podium/clusters");
    Ok(())
}

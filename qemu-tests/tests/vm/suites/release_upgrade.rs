//! Upgrade tests between the release built from an earlier commit and the working tree (`make upgrade-test`).
//!
//! The parts are one test, because the earlier release determines which of them apply, and nextest cannot skip a
//! test that has started.

mod backup;
mod bucket;
mod disks;
mod module;
mod rolling;
mod routes;
mod small;
mod stack;
mod volumes;

use std::time::Instant;

use anyhow::{anyhow, ensure};
use clap::ValueEnum;
use podium_qemu_tests::releases::Release;

use crate::suites::parameters;

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Part {
    /// Upgrade, roll back and upgrade again under load
    Rolling,
    /// Upgrade and roll back one machine
    OneMachine,
    /// Upgrade and roll back a voter and a worker
    TwoMachines,
    /// Restore a backup of the earlier release
    Backup,
    /// Use the earlier release's bucket and trash, and roll back with a pinned backup
    Bucket,
    /// Boot the current image on disks of the earlier release
    Disks,
    /// Open volumes and snapshots after an upgrade and after a rollback
    Volumes,
    /// Keep a Gateway's address, and refuse a rollback that would open a route
    Routes,
    /// Deploy a Compose stack again, and refuse a rollback with a shared claim
    Stack,
    /// Roll out the current version with one more kernel module
    Module,
}

impl Part {
    fn is_supported_by(self, release: &Release) -> bool {
        match self {
            Self::Rolling | Self::Backup | Self::Volumes => release.has_backups(),
            Self::Bucket | Self::Routes | Self::Stack => {
                release.run(&["backup", "prune", "--help"]).is_ok()
            }
            Self::OneMachine | Self::TwoMachines | Self::Disks | Self::Module => true,
        }
    }
}

#[test]
fn earlier_release_upgrades_to_the_working_tree() -> anyhow::Result<()> {
    let from = parameters::upgrade_from()?;
    let mut parts = Vec::new();
    for name in parameters::upgrade_parts()? {
        let part = Part::from_str(&name, false);
        parts.push(part.map_err(|_| anyhow!("PARTS: the upgrade test has no part {name:?}"))?);
    }
    let old = Release::build(&from)?;
    let new = Release::current()?;
    let is_default = parts.is_empty();
    let mut failed = Vec::new();
    for part in if is_default { Part::value_variants() } else { &parts } {
        if !part.is_supported_by(&old) {
            let reason = format!("{from} lacks the backups or volumes that it needs");
            ensure!(is_default, "PARTS: cannot run {part:?}: {reason}");
            println!("{part:?} does not apply: {reason}");
            continue;
        }
        let started = Instant::now();
        let result = match part {
            Part::Rolling => rolling::run(&old, &new),
            Part::OneMachine => small::run(&old, &new, 1),
            Part::TwoMachines => small::run(&old, &new, 2),
            Part::Backup => backup::run(&old, &new),
            Part::Bucket => bucket::run(&old, &new),
            Part::Disks => disks::run(&old, &new),
            Part::Volumes => volumes::run(&old, &new),
            Part::Routes => routes::run(&old, &new),
            Part::Stack => stack::run(&old, &new),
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

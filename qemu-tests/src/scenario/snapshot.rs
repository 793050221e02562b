//! Cached cluster snapshots for tests. The first test that needs a cluster of a given size boots and saves it, and later tests restore it.

use std::path::Path;
use std::time::Instant;

use podium_local_cluster::snapshot::{LoadOptions, Snapshot};
use podium_local_cluster::{ClusterOptions, debian};

use super::{Rig, blank};

/// Returns options for [`Rig::thaw`], after deleting any earlier cluster called `name`.
pub fn snapshot_options(name: &str) -> anyhow::Result<LoadOptions> {
    let ClusterOptions { layout, image, .. } = blank(name)?;
    // A clock jump during a rollout would exceed its progress deadline.
    Ok(LoadOptions { keep_time: true, ..LoadOptions::new(layout, image) })
}

impl Rig {
    /// Restores a Ready cluster with the default options of [`blank`], creating the snapshot if needed.
    pub fn thaw(options: &LoadOptions, machines: u16) -> anyhow::Result<Self> {
        let started = Instant::now();
        let folder = options.layout.cache().join("frozen").join(machines.to_string());
        // Keep other tests from replacing the snapshot while it loads.
        let alone = debian::lock_directory(&folder)?;
        let snapshot = snapshot(&folder.join("snapshot"), options, machines)?;
        let loading = Instant::now();
        let mut rig = Self::of(snapshot.load(options)?)?;
        drop(alone);
        rig.wait_ready()?;
        println!(
            "frozen disks to Ready: {:.1}s, of {:.1}s in all",
            loading.elapsed().as_secs_f64(),
            started.elapsed().as_secs_f64()
        );
        Ok(rig)
    }
}

/// Opens the snapshot in `folder`, or recreates it if the image or QEMU has changed.
fn snapshot(folder: &Path, options: &LoadOptions, machines: u16) -> anyhow::Result<Snapshot> {
    let found = Snapshot::open(folder).and_then(|it| it.check(options).map(|()| it));
    match found {
        Ok(snapshot) => return Ok(snapshot),
        Err(error) => println!("a cluster is booted to be frozen: {error:#}"),
    }
    let _ = std::fs::remove_dir_all(folder);
    let options = ClusterOptions { machines, ..blank(&format!("frozen-{machines}"))? };
    let mut rig = Rig::boot(&options)?;
    let saved = Snapshot::save(&mut rig.cluster, folder)?;
    drop(rig);
    std::fs::remove_dir_all(options.layout.cluster())?;
    Ok(saved)
}

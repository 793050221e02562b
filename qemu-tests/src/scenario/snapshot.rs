//! Clusters that scenarios find running. Booting takes an emulated machine a while, and three of them longer: so one cluster of
//! each size is booted by whoever needs it first, and saved; everybody else goes on from there.

use std::path::Path;
use std::time::Instant;

use podium_local_cluster::snapshot::{LoadOptions, Snapshot};
use podium_local_cluster::{ClusterOptions, debian};

use super::{Rig, blank};

/// Options of a cluster called `name` for [`Rig::thaw`], whatever an earlier run has left under that name.
///
/// # Errors
///
/// The name is not one for a cluster, or no image is named.
pub fn frozen(name: &str) -> anyhow::Result<LoadOptions> {
    let ClusterOptions { layout, image, .. } = blank(name)?;
    // A jump of the clock in the midst of a rollout would look like one that takes too long.
    Ok(LoadOptions { keep_time: true, ..LoadOptions::new(layout, image) })
}

impl Rig {
    /// A cluster of so many machines that stands where [`Self::boot`] leaves one with the options of [`blank`].
    ///
    /// # Errors
    ///
    /// There is none yet and it cannot be booted, or it does not go on.
    pub fn thaw(options: &LoadOptions, machines: u16) -> anyhow::Result<Self> {
        let started = Instant::now();
        let folder = options.layout.cache().join("frozen").join(machines.to_string());
        // Until the machines have their memory, nobody may replace it.
        let alone = debian::alone(&folder)?;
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

/// The snapshot in `folder`, made anew if it is of another image or another QEMU.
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

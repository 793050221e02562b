//! Upgrade crash consistency suite: power fails at every write and flush of a real upgrade, and one of the two versions must boot with its
//! data.
//!
//! The upgrade is recorded once: the initial disk, and all writes by the node, PID 1 and the firmware until the boot is marked good. Each
//! case rebuilds the disk after a cut and checks that STATE is intact and the store has the test object.
//!
//! Most cuts differ only in log lines or in the size of a partial image. [`state_of`] summarizes what affects the next boot, and each
//! distinct state is booted once. `vm::power_loss` tests the store under load, and `podium_init::slots` tests that a slot name only refers
//! to a complete image.
//!
//! Not covered: power loss during UEFI variable writes, which an upgrade to a newer version does not need.

mod recording;

use std::fmt::Write as _;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use podium_image::disk::read_esp;
use podium_init::flight_recorder;
use podium_local_cluster::Cluster;
use podium_qemu_tests::scenario::BOOT_LIMIT;
use podium_qemu_tests::state_partition::{StatePartition, read_store};
use ring::digest::{SHA256, digest};

use recording::Recording;

use crate::suites::parameters;

pub(crate) const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
pub(crate) const WRITTEN: &str = "before-the-upgrade";
/// A marker that occurs nowhere else on the disk.
pub(crate) const WORD: &str = "quercus-suber-1729";

#[test]
fn machine_boots_after_each_cut() -> anyhow::Result<()> {
    let first: u64 = parameters::first_case()?;
    let cases = parameters::cases(2000_u64)?;
    let (mut recording, started, mut failed) = (Recording::open()?, Instant::now(), 0);
    for case in first..first + cases {
        if let Err(error) = try_case(&mut recording, case) {
            failed += 1;
            println!("case {case}: {error:#}");
            println!("{}", parameters::repeat_hint("upgrade-power-loss", case));
        }
    }
    println!(
        "{cases} cuts in {:.0} s; so many different states have booted, by version: {:?}",
        started.elapsed().as_secs_f64(),
        recording.tally()
    );
    ensure!(failed == 0, "{failed} cuts were not survived");
    Ok(())
}

fn try_case(recording: &mut Recording, case: u64) -> anyhow::Result<()> {
    let cut = recording.cut(case)?;
    let disk = recording.disk_after(&cut)?;
    let room = recording.room()?;
    let state = state_of(&disk, room.path()).with_context(|| format!("{cut:?}"))?;
    drop(room);
    if recording.has_booted(&state) {
        return Ok(());
    }
    let started = Instant::now();
    let mut cluster = recording.machine()?;
    let version = boot(&mut cluster)
        .with_context(|| format!("{cut:?} left\n{state}{}", cluster.consoles()))?;
    let took = started.elapsed().as_secs_f64();
    println!("case {case}, {cut:?}: {version} boots in {took:.0} s from\n{state}");
    recording.note(state, case, &version)
}

/// Boots the disk, checks that the node is ready and has the object, and returns the booted version.
fn boot(cluster: &mut Cluster) -> anyhow::Result<String> {
    cluster.power_on()?;
    let report = cluster.wait_served(0, BOOT_LIMIT)?;
    let kept = cluster.api()?.get(&format!("{CONFIG_MAPS}/{WRITTEN}"))?.json()?;
    ensure!(kept["data"]["word"] == WORD, "the stored object has changed: {kept}");
    Ok(report["version"].as_str().context("the machine report has no version")?.to_owned())
}

/// Summarizes what affects the next boot: the boot partition's files, the progress of the last boot, and the node's stored upgrade request.
/// Fails if STATE is corrupt or the store has lost the object.
fn state_of(disk: &Path, room: &Path) -> anyhow::Result<String> {
    let state = StatePartition::copy(disk, room.join("state"))?;
    state.check()?;
    let folder = state.extract("lib/podium", room)?;
    let values = read_store(&folder)?;
    ensure!(values.iter().any(|value| value.contains(WORD)), "the store has lost the object");
    let mut text = String::new();
    for (name, bytes) in read_esp(disk)? {
        let digits = |bytes: &[u8]| {
            let digest = digest(&SHA256, bytes);
            digest.as_ref().iter().take(6).map(|byte| format!("{byte:02x}")).collect()
        };
        let contents = bytes.as_deref().map_or_else(|| "cannot be read".to_owned(), digits);
        writeln!(text, "  {name} {contents}")?;
    }
    let boots = flight_recorder::boots(&folder.join("recorder"));
    let last = boots.first().context("no boot is on record")?;
    let end = last.evidence().end.unwrap_or_else(|| "goes on".to_owned());
    let order = std::fs::read(folder.join("os/tried")).unwrap_or_default();
    writeln!(text, "  {} {end}; tried {order:?}", last.about.version)?;
    Ok(text)
}

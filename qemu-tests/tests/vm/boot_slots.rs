//! A/B boot slot tests on a UEFI machine: upgrade to a working version, and automatic rollback from a broken one.
//!
//! Versions are derived from the image under test. Broken ones are written to the inactive slot offline, bypassing validation.

use std::fs::File;
use std::ops::Range;

use anyhow::Context as _;
use podium_image::cpio::Node;
use podium_image::derive::{Change, Corruption, faulty};
use podium_init::slots::BootCounter;
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_local_cluster::disk::copy_sparse;
use podium_local_cluster::write_cache::Rng;
use podium_local_cluster::write_log::WriteLog;
use podium_local_cluster::{Cluster, ClusterOptions};
use podium_qemu_tests::scenario::{BOOT_LIMIT, Rig, blank, image, wait_console};
use podium_qemu_tests::versions::{BaseImage, NextVersion};

mod bios;

/// Three attempts would take minutes under emulation. `podium_init::slots` and `make suite ONLY=boot-assessment` test the counting.
const ONE_TRY: BootCounter = BootCounter { left: 1, done: 0 };
/// Number of power cuts; each costs a boot. `make suite ONLY=upgrade-power-loss` tries all cut points.
const CUTS: usize = 2;

pub(crate) fn options(name: &str) -> anyhow::Result<ClusterOptions> {
    Ok(ClusterOptions { firmware: Firmware::Uefi, registry: false, ..blank(name)? })
}

fn original() -> anyhow::Result<BaseImage> {
    BaseImage::read(&OsImage::open(&image()?)?)
}

/// Checks that a machine tries a broken version and rolls back. `cut` gives the number of image bytes written.
fn falls_back(
    name: &str,
    change: Change,
    cut: fn(usize) -> usize,
    why: &str,
) -> anyhow::Result<()> {
    let original = original()?;
    let (good, bad) = (original.version, original.next());
    let mut image = original.derive(change)?;
    image.truncate(cut(image.len()));
    let mut cluster = Cluster::prepare(&options(name)?)?;
    cluster.machine(0).put(bad, &image, ONE_TRY)?;
    cluster.machine(0).bless(good)?;
    cluster.power_on()?;
    wait_console(&mut cluster, &format!("{good} is blessed; {bad} does not run: {why}"))?;
    cluster.wait_ready(BOOT_LIMIT, |_| {})
}

#[test]
fn kernel_panic_triggers_rollback() -> anyhow::Result<()> {
    let change = Change { command_line: "rdinit=/none panic=1".to_owned(), ..Change::default() };
    falls_back("vm-slots-panic", change, |all| all, "tried once")
}

#[test]
fn corrupt_initramfs_triggers_rollback() -> anyhow::Result<()> {
    let change = Change {
        command_line: "panic=1".to_owned(),
        damage: Some(Corruption::Initramfs),
        ..Change::default()
    };
    falls_back("vm-slots-initramfs", change, |all| all, "tried once")
}

#[test]
fn boot_manager_skips_truncated_image() -> anyhow::Result<()> {
    let why = "the boot manager skipped it, because its file is damaged";
    falls_back("vm-slots-cut", Change::default(), |all| all / 2, why)
}

/// Upgrades the machine, and returns the upgrade's range of entries in the write log.
pub(crate) fn the_next_version_keeps_what_the_first_has_written(
    rig: &mut Rig,
) -> anyhow::Result<Range<usize>> {
    let (first, next) = (original()?.version, NextVersion::after(&OsImage::open(&image()?)?)?);
    wait_console(&mut rig.cluster, &format!("{first} is in boot assessment"))?;
    rig.wait_blessed(&first.to_string())?;
    rig.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: of-the-first}}")?;
    let from = rig.cluster.machine(0).writes()?.entries().len();
    next.upload(rig, 0)?;
    next.ask(rig)?;
    wait_console(
        &mut rig.cluster,
        &format!("{} is in boot assessment, attempt 1 of 3; {first} is inactive", next.version),
    )?;
    rig.wait_blessed(&next.version)?;
    rig.kubectl.run(&["get", "configmap", "of-the-first"])?;
    Ok(from..rig.cluster.machine(0).writes()?.entries().len())
}

fn and_so_does_the_first_when_the_cluster_goes_back(rig: &mut Rig) -> anyhow::Result<()> {
    let original = original()?;
    let (first, next) = (original.version, original.next());
    let digest = OsImage::open(&image()?)?.digest()?;
    rig.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: of-the-next}}")?;
    rig.apply(&format!(
        "{{apiVersion: podium.dev/v1, kind: ClusterUpgrade, metadata: {{name: cluster}}, \
         spec: {{version: {first}, image: {{digest: 'sha256:{digest}'}}}}}}"
    ))?;
    wait_console(
        &mut rig.cluster,
        &format!("{first} is in boot assessment, attempt 1 of 1; {next} is inactive"),
    )?;
    rig.wait_blessed(&first.to_string())?;
    rig.kubectl.run(&["get", "configmap", "of-the-first", "of-the-next"])?;
    Ok(())
}

/// Boots the disk as it was at points in `writes`, which the cluster's seed selects.
fn a_power_cut_on_the_way_loses_nothing(
    rig: &mut Rig,
    writes: Range<usize>,
    cuts: usize,
) -> anyhow::Result<()> {
    let [before, log] =
        ["before.raw", "writes.log"].map(|it| rig.cluster.layout().cluster().join(it));
    rig.cluster.machine(0).take_writes(&before, &log)?;
    let (log, disk) = (WriteLog::open(&log)?, rig.cluster.machine(0).disk());
    let mut chance = Rng::new(rig.cluster.seed());
    for _ in 0..cuts {
        let point = writes.start + usize::try_from(chance.below(writes.len() as u64))?;
        println!("the power is cut after write {point} of {writes:?}");
        copy_sparse(&before, &disk)?;
        log.repeat_all(0..point, &File::options().write(true).open(&disk)?)?;
        rig.cluster.power_on()?;
        rig.cluster.wait_served(0, BOOT_LIMIT)?;
        // The machine may already be rebooting into the next version.
        rig.until("what was written", |rig| {
            rig.kubectl.run(&["get", "configmap", "of-the-first"]).map(Some)
        })?;
        rig.cluster.machine(0).cut_power()?;
    }
    Ok(())
}

#[test]
fn upgrade_and_rollback_preserve_data() -> anyhow::Result<()> {
    upgrade_roll_back_and_cut_power(options("vm-slots")?, CUTS)
}

fn upgrade_roll_back_and_cut_power(options: ClusterOptions, cuts: usize) -> anyhow::Result<()> {
    let mut rig = Rig::boot(&ClusterOptions { volatile_cache: true, ..options })?;
    let went = the_next_version_keeps_what_the_first_has_written(&mut rig).and_then(|writes| {
        and_so_does_the_first_when_the_cluster_goes_back(&mut rig)?;
        a_power_cut_on_the_way_loses_nothing(&mut rig, writes, cuts)
    });
    went.with_context(|| rig.cluster.consoles())
}

/// The suite `boot-assessment` patches these phases, and a linker flag can change the form of their table.
#[test]
fn boot_phases_are_found_in_the_init_binary() -> anyhow::Result<()> {
    let Some(Node::File(_, init)) = original()?.root()?.remove("init") else {
        anyhow::bail!("the image has no init");
    };
    let phases = faulty::phases_of(&init)?;
    assert_eq!(phases[..2], ["root", "mounts"]);
    assert_eq!(phases.last().map(String::as_str), Some("seal"));
    Ok(())
}

mod long {
    use super::*;

    /// docs/operate/failed-upgrade.md advises these resets.
    #[test]
    fn resets_use_up_the_boot_attempts() -> anyhow::Result<()> {
        let (first, next) = (original()?.version, NextVersion::after(&OsImage::open(&image()?)?)?);
        let rig = &mut Rig::boot(&options("vm-slots-resets")?)?;
        rig.wait_blessed(&first.to_string())?;
        next.upload(rig, 0)?;
        next.ask(rig)?;
        for attempt in 1..=3 {
            let line = format!("{} is in boot assessment, attempt {attempt} of 3", next.version);
            wait_console(&mut rig.cluster, &line)?;
            rig.cluster.machine(0).cut_power()?;
            rig.cluster.machine(0).power_on()?;
        }
        let line = format!("{first} is blessed; {} does not run: tried 3 times", next.version);
        wait_console(&mut rig.cluster, &line)?;
        rig.wait_blessed(&first.to_string())
    }
}

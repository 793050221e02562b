//! A machine that is started by UEFI: it goes to a version that serves, and back from one that does not, by itself.
//!
//! Other versions are derived from the image under test, and put into the other slot while the machine is off, in the way in which its node
//! puts them there.

use anyhow::ensure;
use podium_image::derive::{Change, Damage};
use podium_init::slots::Tries;
use podium_qemu_tests::boot::{Firmware, OsImage};
use podium_qemu_tests::scenario::{
    BOOT_LIMIT, PATIENCE, Rig, Scenario, blank, image, wait_console,
};
use podium_qemu_tests::versions::Original;
use podium_qemu_tests::{Cluster, ClusterOptions};

/// Counting to three takes an emulated machine minutes. That it is done is shown in `podium_init::slots`, and by `make campaign ONLY=faults`.
const ONE_TRY: Tries = Tries { left: 1, done: 0 };

fn options(name: &str) -> anyhow::Result<ClusterOptions> {
    Ok(ClusterOptions { firmware: Firmware::Uefi, registry: false, ..blank(name)? })
}

fn original() -> anyhow::Result<Original> {
    Original::read(&OsImage::open(&image()?)?)
}

/// A machine with a good version, on which a bad one is tried first. `cut`: how much of it gets to the disk.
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
fn a_version_whose_kernel_panics_is_left_after_its_tries() -> anyhow::Result<()> {
    let change = Change { command_line: "rdinit=/none panic=1".to_owned(), ..Change::default() };
    falls_back("vm-slots-panic", change, |all| all, "tried once")
}

#[test]
fn a_version_whose_initramfs_does_not_unpack_is_left_after_its_tries() -> anyhow::Result<()> {
    let change = Change {
        command_line: "panic=1".to_owned(),
        damage: Some(Damage::Initramfs),
        ..Change::default()
    };
    falls_back("vm-slots-initramfs", change, |all| all, "tried once")
}

#[test]
fn an_image_that_is_cut_off_is_passed_by() -> anyhow::Result<()> {
    let why = "the boot manager has passed it by: its file is damaged";
    falls_back("vm-slots-cut", Change::default(), |all| all / 2, why)
}

fn the_first_version_is_blessed_when_it_has_served(rig: &mut Rig) -> anyhow::Result<()> {
    let first = original()?.version;
    wait_console(&mut rig.cluster, &format!("{first} is on trial"))?;
    wait_console(&mut rig.cluster, &format!("version {first} is blessed"))?;
    rig.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: of-the-first}}")?;
    Ok(())
}

fn the_next_version_keeps_what_the_first_has_written(rig: &mut Rig) -> anyhow::Result<()> {
    let original = original()?;
    let (first, next) = (original.version, original.next());
    ensure!(rig.cluster.machine(0).shut_down(PATIENCE)?, "the power button does nothing");
    let image = original.derive(Change::default())?;
    rig.cluster.machine(0).put(next, &image, Tries::NEW)?;
    rig.cluster.power_on()?;
    wait_console(&mut rig.cluster, &format!("{next} is on trial; {first} rests"))?;
    wait_console(&mut rig.cluster, &format!("version {next} is blessed"))?;
    rig.wait_ready()?;
    rig.kubectl.run(&["get", "configmap", "of-the-first"])?;
    rig.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: of-the-next}}")?;
    Ok(())
}

fn and_so_does_the_first_when_the_cluster_goes_back(rig: &mut Rig) -> anyhow::Result<()> {
    let original = original()?;
    let (first, next) = (original.version, original.next());
    let digest = OsImage::open(&image()?)?.digest()?;
    rig.apply(&format!(
        "{{apiVersion: podium.dev/v1, kind: ClusterUpgrade, metadata: {{name: cluster}}, \
         spec: {{version: {first}, image: {{digest: 'sha256:{digest}'}}}}}}"
    ))?;
    wait_console(&mut rig.cluster, &format!("{first} is on trial; {next} rests"))?;
    wait_console(&mut rig.cluster, &format!("version {first} is blessed"))?;
    rig.wait_ready()?;
    rig.kubectl.run(&["get", "configmap", "of-the-first", "of-the-next"])?;
    Ok(())
}

#[test]
fn a_machine_goes_to_the_next_version_and_back() -> anyhow::Result<()> {
    let scenarios: [Scenario; 3] = [
        (
            "the first version is blessed when it has served",
            the_first_version_is_blessed_when_it_has_served,
        ),
        (
            "the next version keeps what the first has written",
            the_next_version_keeps_what_the_first_has_written,
        ),
        (
            "and so does the first when the cluster goes back",
            and_so_does_the_first_when_the_cluster_goes_back,
        ),
    ];
    Rig::boot(&options("vm-slots")?)?.run(&scenarios)
}

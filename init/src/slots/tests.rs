//! Crash consistency tests for boot slots, including power loss during the firmware's boot counting. Results are
//! checked with the independent `fatfs` crate and a model of the boot manager ([`loader`]).

use std::collections::BTreeMap;
use std::io::{Cursor, Read as _, Write as _};
use std::sync::{Arc, LazyLock};

use proptest::prelude::*;

use super::fat32::Volume;
use super::plan::Step;
use super::*;
use crate::Architecture;
use crate::os_image::{BuildId, Manifest};
use disk::Disk;

mod disk;
mod loader;

/// The smallest FAT32 volume with the production cluster size.
const PARTITION_BYTES: usize = 70 << 20;
const CLUSTER_BYTES: usize = 1024;
const BOOT_MANAGER: &[u8] = b"a boot manager";
const CONFIG: &[u8] = b"kind: MachineConfig\n";

static LOADER: LazyLock<String> = LazyLock::new(|| loader_path(Architecture::HOST));

/// The partition of a freshly installed machine.
static INSTALLED: LazyLock<Disk> = LazyLock::new(|| {
    let mut bytes = Cursor::new(vec![0; PARTITION_BYTES]);
    let options = fatfs::FormatVolumeOptions::new()
        .fat_type(fatfs::FatType::Fat32)
        .bytes_per_cluster(CLUSTER_BYTES as u32);
    fatfs::format_volume(&mut bytes, options).expect("formatted");
    let volume = fatfs::FileSystem::new(&mut bytes, fatfs::FsOptions::new()).expect("a volume");
    for (folder, name, contents) in [
        ("EFI/BOOT", LOADER.trim_start_matches("EFI/BOOT/"), BOOT_MANAGER.to_vec()),
        ("EFI/Linux", "podium-0.1.0+3-0.efi", image(version(1))),
        ("podium", "config.yaml", CONFIG.to_vec()),
    ] {
        let parts = folder.split('/');
        let folder = parts.fold(volume.root_dir(), |at, part| at.create_dir(part).expect("made"));
        let mut file = folder.create_file(name).expect("a file");
        file.write_all(&contents).expect("written");
    }
    volume.unmount().expect("unmounted");
    Disk::new(Arc::new(bytes.into_inner()))
});

fn version(minor: u16) -> OsImageId {
    build(minor, 5)
}

fn build(minor: u16, build: u64) -> OsImageId {
    OsImageId { version: OsVersion { major: 0, minor, patch: 0 }, build: Some(BuildId(build)) }
}

/// An image of a few clusters. Like a real one, it has its manifest at the start and its os-release at the end.
fn image(OsImageId { version, build }: OsImageId) -> Vec<u8> {
    let manifest = Manifest { version, build, ..Manifest::default() }.to_text();
    let head = crate::os_image::tests::image(b".podium\0", manifest.as_bytes());
    let body = format!("{version} ").repeat(usize::from(version.minor) % 7 * 100);
    [head, format!("{body}IMAGE_VERSION={version}").into_bytes()].concat()
}

fn slots_of(disk: &Disk) -> Vec<Slot> {
    let volume = Volume::read(disk).expect("a volume");
    volume.slots().into_iter().map(|(slot, _)| slot).collect()
}

/// Model of a machine's boot state.
#[derive(Clone)]
struct Machine {
    disk: Disk,
    /// The boot manager's one-shot variable.
    once: Option<String>,
    running: OsImageId,
}

impl Machine {
    /// Installed, and booted once.
    fn new() -> Self {
        let mut machine = Self { disk: INSTALLED.clone(), once: None, running: version(1) };
        machine.boot();
        machine
    }

    /// Boots the image that the boot manager selects, then runs PID 1's slot cleanup.
    fn boot(&mut self) {
        let once = self.once.take();
        let boot = loader::boot(&self.disk, once.as_deref()).expect("something boots");
        self.disk.write(&boot.counted);
        self.running = boot.image;
        let settled = plan_post_boot(&slots_of(&self.disk), self.running);
        self.rename(&settled.renames, |_| {});
    }

    /// Executes the steps, and calls `cut` with each state that a power loss could leave.
    fn carry_out(&mut self, steps: &[Step], image: &[u8], mut cut: impl FnMut(Self)) {
        for disk in self.disk.crash_states(steps, image) {
            cut(Self { disk, ..self.clone() });
        }
        self.disk.execute(steps, image);
    }

    fn rename(&mut self, renames: &[Rename], cut: impl FnMut(Self)) {
        let volume = Volume::read(&self.disk).expect("a volume");
        self.carry_out(&plan::rename(&volume, renames).expect("room"), &[], cut);
    }

    fn stage(&mut self, id: OsImageId, mut cut: impl FnMut(Self)) {
        let kept = chosen(&slots_of(&self.disk));
        assert_eq!(kept, Some(self.running), "what runs is blessed");
        let image = image(id);
        let volume = Volume::read(&self.disk).expect("a volume");
        let deletion = plan::make_room(&volume, image.len() as u64).expect("room");
        self.carry_out(&deletion, &[], &mut cut);
        let volume = Volume::read(&self.disk).expect("a volume");
        let steps = plan::stage(&volume, id.version, kept, image.len() as u64).expect("room");
        self.carry_out(&steps, &image, cut);
    }

    /// Adds a file that takes all free space.
    fn fill(&mut self) {
        let mut bytes = Cursor::new(self.disk.bytes());
        let filler = vec![0; self.disk.free_clusters() * CLUSTER_BYTES];
        let volume = fatfs::FileSystem::new(&mut bytes, fatfs::FsOptions::new()).expect("a volume");
        let mut file = volume.root_dir().create_file("filler").expect("a file");
        file.write_all(&filler).expect("written");
        drop(file);
        volume.unmount().expect("unmounted");
        self.disk = Disk::new(Arc::new(bytes.into_inner()));
    }

    fn order(&mut self, id: OsImageId, cut: impl FnMut(Self)) {
        let preference =
            prefer(&slots_of(&self.disk), self.running, id.version).expect("it is there");
        self.once = preference.once;
        self.rename(&preference.renames, cut);
    }

    fn bless(&mut self, cut: impl FnMut(Self)) {
        let renames = bless(&slots_of(&self.disk), self.running);
        self.rename(&renames, cut);
        assert_eq!(chosen(&slots_of(&self.disk)), Some(self.running));
    }

    /// Asserts that the machine boots one of these images and can then be upgraded normally.
    fn recovers(mut self, allowed: &[OsImageId]) {
        self.boot();
        assert!(allowed.contains(&self.running), "{} runs, and not {allowed:?}", self.running);
        self.bless(|_| {});
        self.stage(version(99), |_| {});
        self.order(version(99), |_| {});
        self.boot();
        assert_eq!(self.running, version(99));
        self.disk.assert_files(&[(LOADER.as_str(), BOOT_MANAGER), ("podium/config.yaml", CONFIG)]);
    }
}

#[test]
fn old_or_new_version_boots_after_any_power_loss() {
    let [one, two, three] = [1, 2, 3].map(version);
    let mut machine = Machine::new();
    machine.bless(|cut| cut.recovers(&[one]));
    machine.stage(two, |cut| cut.recovers(&[one]));
    machine.order(two, |cut| cut.recovers(&[one, two]));
    machine.boot();
    machine.bless(|cut| cut.recovers(&[one, two]));
    machine.stage(three, |cut| cut.recovers(&[two]));
    machine.order(three, |cut| cut.recovers(&[two, three]));
    machine.boot();
    machine.bless(|cut| cut.recovers(&[two, three]));
    assert_eq!(machine.running, three);
    // Roll back.
    machine.order(two, |cut| cut.recovers(&[two, three]));
    machine.boot();
    assert_eq!(machine.running, two);
    machine.bless(|cut| cut.recovers(&[two, three]));
    machine.boot();
    assert_eq!(machine.running, two);
}

#[test]
fn rebuild_upgrade_and_rollback_survive_any_power_loss() {
    let mut machine = Machine::new();
    machine.bless(|_| {});
    // Build IDs are hashes: their order must not matter.
    for new in [build(1, 9), build(1, 2), build(1, 7)] {
        let old = machine.running;
        machine.stage(new, |cut| cut.recovers(&[old]));
        for wanted in [new, old, new] {
            machine.order(wanted, |cut| cut.recovers(&[old, new]));
            assert_eq!(machine.once.is_some(), wanted == old, "only a rollback is a one-shot boot");
            machine.boot();
            assert_eq!(machine.running, wanted);
            machine.bless(|cut| cut.recovers(&[old, new]));
            machine.boot();
            assert_eq!(machine.running, wanted);
        }
    }
}

/// Returns a machine that runs version 8 beside version 1, and whose partition is full.
fn machine_with_full_partition() -> Machine {
    let mut machine = Machine::new();
    machine.bless(|_| {});
    machine.stage(version(8), |_| {});
    machine.order(version(8), |_| {});
    machine.boot();
    machine.fill();
    machine
}

#[test]
fn image_replaces_the_inactive_slot_of_a_full_partition_despite_any_power_loss() {
    let mut machine = machine_with_full_partition();
    machine.bless(|_| {});
    // These images have the same number of clusters.
    for new in [version(15), build(15, 2), version(22)] {
        let old = machine.running;
        machine.stage(new, |cut| cut.recovers(&[old]));
        machine.order(new, |_| {});
        machine.boot();
        assert_eq!(machine.running, new);
        machine.bless(|_| {});
        let images: Vec<OsImageId> = slots_of(&machine.disk).iter().map(|it| it.image).collect();
        assert_eq!(images, [old, new]);
    }
}

#[test]
fn inactive_slot_is_deleted_only_if_that_is_necessary_sufficient_and_safe() {
    let mut machine = machine_with_full_partition();
    let on_trial = Volume::read(&machine.disk).expect("a volume");
    assert_eq!(plan::capacity(&on_trial), 0);
    assert_eq!(plan::make_room(&on_trial, 1), Err(NoSpace::File { bytes: 1, free: 0 }));
    machine.bless(|_| {});
    let blessed = Volume::read(&machine.disk).expect("a volume");
    let free = image(version(1)).len().next_multiple_of(CLUSTER_BYTES) as u64;
    assert_eq!(plan::capacity(&blessed), free);
    assert_eq!(plan::make_room(&blessed, free + 1), Err(NoSpace::File { bytes: free + 1, free }));
    assert_ne!(plan::make_room(&blessed, free), Ok(Vec::new()));
    assert_eq!(plan::make_room(&blessed, 0), Ok(Vec::new()));
}

#[test]
fn full_file_backed_partition_accepts_an_image() {
    let mut machine = machine_with_full_partition();
    machine.bless(|_| {});
    let folder = tempfile::tempdir().expect("a folder");
    let (path, new) = (folder.path().join("partition"), folder.path().join("image"));
    std::fs::write(&path, machine.disk.bytes()).expect("written");
    std::fs::write(&new, image(version(15))).expect("written");
    let mut partition = Partition::open(&path).expect("a partition");
    let new = std::fs::File::open(&new).expect("opened");
    partition.stage(version(15).version, &new).expect("staged");
    let images: Vec<OsImageId> = partition.slots().iter().map(|slot| slot.image).collect();
    assert_eq!(images, [version(8), version(15)]);
}

#[test]
fn failing_build_falls_back_to_the_previous_build_after_three_tries() {
    let (mut machine, bad) = (Machine::new(), build(1, 2));
    machine.bless(|_| {});
    machine.stage(bad, |_| {});
    machine.order(bad, |_| {});
    for _ in 0..3 {
        machine.boot();
        assert_eq!(machine.running, bad);
    }
    machine.boot();
    assert_eq!(machine.running, version(1));
    assert_eq!(plan_post_boot(&slots_of(&machine.disk), version(1)).failed, Some((bad, 3)));
}

#[test]
fn version_without_build_ids_finds_only_plain_file_names() {
    let mut machine = Machine::new();
    for image in [build(2, 1), build(2, 2), OsImageId { build: None, ..version(1) }] {
        machine.bless(|_| {});
        machine.stage(image, |_| {});
        machine.order(image, |_| {});
        machine.boot();
        assert_eq!(machine.running, image);
    }
    let names: Vec<String> = loader::names(&machine.disk).into_keys().collect();
    assert_eq!(names, ["podium-0.1.0+0-1.efi", "podium-0.2.0.efi"]);
}

#[test]
fn running_image_matches_its_own_build_or_an_unreadable_manifest() {
    let slot = |image| Slot { image, rebuild: false, tries: None, bytes: 1 };
    let (own, other) = (build(2, 1), build(2, 2));
    let unreadable = OsImageId { build: None, ..own };
    assert_eq!(booted_from(&[unreadable, own].map(slot), own), Some(own));
    assert_eq!(booted_from(&[other, unreadable].map(slot), own), Some(unreadable));
    assert_eq!(booted_from(&[slot(other)], own), None);
}

#[test]
fn hanging_image_exhausts_attempts_despite_power_loss() {
    let mut machine = Machine::new();
    for minor in 2..5 {
        machine.bless(|_| {});
        machine.stage(version(minor), |_| {});
        machine.order(version(minor), |_| {});
        let before = machine.running;
        let mut disks = vec![machine.disk.clone()];
        // Three boots, each of which may lose power while the firmware writes.
        for _ in 0..3 {
            let cuts = |disk: &Disk| {
                let boot = loader::boot(disk, None).expect("something boots");
                disk.choices(&boot.counted)
            };
            disks = disks.iter().flat_map(cuts).collect();
        }
        for mut disk in disks {
            let mut boots = 0;
            while let Some(boot) = loader::boot(&disk, None).filter(|it| it.image != before) {
                disk.write(&boot.counted);
                boots += 1;
                assert!(boots <= 3, "version {minor} is tried for ever: {:?}", slots_of(&disk));
            }
        }
        machine.boot();
        assert_eq!(machine.running, version(minor), "the next one begins elsewhere in the folder");
    }
}

#[test]
fn failed_version_and_attempts_are_reported_on_later_boots() {
    let mut machine = Machine::new();
    machine.bless(|_| {});
    machine.stage(version(2), |_| {});
    machine.order(version(2), |_| {});
    for _ in 0..3 {
        let boot = loader::boot(&machine.disk, None).expect("it boots");
        assert_eq!(boot.image, version(2));
        machine.disk.write(&boot.counted);
    }
    for _ in 0..2 {
        machine.boot();
        assert_eq!(machine.running, version(1));
        let settled = plan_post_boot(&slots_of(&machine.disk), version(1));
        assert_eq!(settled, PostBootPlan { renames: Vec::new(), failed: Some((version(2), 3)) });
    }
}

#[test]
fn repeated_upgrades_leak_no_space() {
    let mut machine = Machine::new();
    for minor in 2..102 {
        machine.bless(|_| {});
        machine.stage(version(minor), |_| {});
        machine.order(version(minor), |_| {});
        machine.boot();
    }
    assert_eq!(machine.running, version(101));
    let volume = Volume::read(&machine.disk).expect("a volume");
    assert_eq!(machine.disk.free_clusters(), volume.free().len());
    let names: Vec<String> = loader::names(&machine.disk).into_keys().collect();
    assert_eq!(names, ["podium-0.100.0.efi", "podium-0.101.0+2-1.efi"]);
}

#[test]
fn boot_manager_replacement_survives_power_loss() {
    let machine = Machine::new();
    let volume = Volume::read(&machine.disk).expect("a volume");
    let (folder, name) = volume.file(&LOADER).expect("the boot manager");
    let newer = b"a newer boot manager".repeat(200);
    let steps = plan::replace(&volume, folder, &name, newer.len() as u64).expect("room");
    let mut found = [0, 0];
    for disk in machine.disk.crash_states(&steps, &newer) {
        let is_new = disk.read(&LOADER) == newer;
        assert!(is_new || disk.read(&LOADER) == BOOT_MANAGER);
        *found.get_mut(usize::from(is_new)).expect("two") += 1;
    }
    assert!(found.iter().all(|count| *count > 0), "{found:?}");
}

#[test]
fn staged_image_reads_back_from_file_backed_partition() {
    let folder = tempfile::tempdir().expect("a folder");
    let (path, new) = (folder.path().join("partition"), folder.path().join("image"));
    std::fs::write(&path, INSTALLED.bytes()).expect("written");
    std::fs::write(&new, image(version(2))).expect("written");
    let new = std::fs::File::open(&new).expect("opened");
    let mut partition = Partition::open(&path).expect("a partition");
    assert!(matches!(
        partition.stage(version(1).version, &new),
        Err(SlotsError::AlreadyRunning(_))
    ));
    partition.stage(version(2).version, &new).expect("staged");
    let rests = Slot {
        image: version(2),
        rebuild: false,
        tries: Some(BootCounter::INACTIVE),
        bytes: u32::try_from(image(version(2)).len()).expect("small"),
    };
    assert_eq!(partition.slots().last(), Some(&rests));
    let mut read = Vec::new();
    partition.read(version(2)).expect("a slot").read_to_end(&mut read).expect("read");
    assert!(read == image(version(2)), "the image is another");
    assert!(!partition.replace_loader(BOOT_MANAGER).expect("compared"));
    assert!(partition.replace_loader(b"newer").expect("replaced"));
    assert!(!partition.replace_loader(b"newer").expect("compared"));
    assert!(matches!(partition.read(version(3)), Err(SlotsError::NoSlot(_))));
    let huge = tempfile::tempfile().expect("a file");
    huge.set_len(partition.free_bytes() + 1).expect("a hole");
    assert!(matches!(partition.stage(version(3).version, &huge), Err(SlotsError::Full(_))));
}

#[test]
fn truncated_grub_environment_is_replaced() {
    for remains in [&b""[..], b"# GRUB E"] {
        let mut bytes = Cursor::new(INSTALLED.bytes());
        let volume = fatfs::FileSystem::new(&mut bytes, fatfs::FsOptions::new()).expect("a volume");
        volume.root_dir().create_dir("loader").expect("made");
        volume
            .root_dir()
            .create_file(grub::ENVIRONMENT)
            .expect("a file")
            .write_all(remains)
            .expect("written");
        volume.unmount().expect("unmounted");
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), bytes.into_inner()).expect("written");
        let mut partition = Partition::open(file.path()).expect("a partition");
        partition.count_grub_attempts().expect("counted");
        assert!(partition.has_grub_environment());
        let disk = Disk::new(Arc::new(std::fs::read(file.path()).expect("read")));
        assert_eq!(disk.read(grub::ENVIRONMENT), grub::encode_environment(None));
        assert_eq!(disk.read("podium/config.yaml"), CONFIG);
    }
}

#[test]
fn non_fat32_partition_is_rejected() {
    let refused = |bytes: &[u8]| Volume::read(&bytes).expect_err("no volume").to_string();
    assert_eq!(refused(&[0; 512]), "the file system is not FAT32");
    assert_eq!(refused(&[]), "reading the file system");
}

/// Generates subsets of four slots, two of which are builds of one version.
fn some_slots() -> impl Strategy<Value = Vec<Slot>> {
    let tries = proptest::option::of((0..4_u16, 0..4_u16));
    proptest::collection::btree_map(1..5_u16, tries, 1..4).prop_map(|slots: BTreeMap<_, _>| {
        let slot = |(minor, tries): (u16, Option<(u16, u16)>)| Slot {
            image: build(minor / 2, minor.into()),
            rebuild: minor % 2 == 1,
            tries: tries.map(|(left, done)| BootCounter { left, done }),
            bytes: 1,
        };
        slots.into_iter().map(slot).collect()
    })
}

fn renamed(slots: &[Slot], renames: &[Rename]) -> Vec<Slot> {
    let mut slots = slots.to_vec();
    for rename in renames {
        let same = slots.iter_mut().filter(|slot| slot.image == rename.image);
        same.for_each(|slot| slot.tries = rename.tries);
    }
    slots
}

proptest! {
    #[test]
    fn post_boot_cleanup_and_blessing_are_idempotent(slots in some_slots(), running: prop::sample::Index) {
        let running = running.get(&slots).image;
        let settled = plan_post_boot(&slots, running);
        let after = renamed(&slots, &settled.renames);
        let again = PostBootPlan { renames: Vec::new(), failed: settled.failed };
        prop_assert_eq!(plan_post_boot(&after, running), again);
        let after = renamed(&after, &bless(&after, running));
        prop_assert_eq!(bless(&after, running), Vec::new());
        prop_assert_eq!(chosen(&after), Some(running));
    }

    #[test]
    fn preferred_version_boots_next(slots in some_slots(), running: prop::sample::Index, wanted: prop::sample::Index) {
        let (running, wanted) = (running.get(&slots).image, wanted.get(&slots).image);
        let Ok(wish) = prefer(&slots, running, wanted.version) else {
            prop_assert_eq!(running, wanted);
            return Ok(());
        };
        let preferred = wish.renames.first().expect("a rename").image;
        prop_assert!(preferred != running && preferred.version == wanted.version);
        let after = renamed(&slots, &wish.renames);
        let name = after.iter().find(|slot| slot.image == preferred);
        let name = name.map(|slot| slot.stem().file_name(slot.tries));
        prop_assert!(wish.once == name || wish.once.is_none() && chosen(&after) == Some(preferred));
    }
}

//! Volume tests on real loop devices, with a small private disk and mount namespace. They need root.
//!
//! Online ext4 resize needs CAP_SYS_RESOURCE, which test hosts often lack, so the VM tests cover it.

use std::fs::{self, File};
use std::io::{ErrorKind, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nix::sched::{CloneFlags, unshare};
use podium_disks::{DiskError, Disks, FileSpec, Layout, RepairReport, thaw_all};
use podium_init::ext4::{self, Superblock, VOLUMES};
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_change, unmount};

const MIB: u64 = 1 << 20;

/// A test machine with a 256 MiB disk named `data`, on a loop device.
struct Machine {
    layout: Layout,
    disks: Disks,
    /// The disk's backing file.
    disk: PathBuf,
    _folder: tempfile::TempDir,
}

impl Machine {
    /// Creates the machine, and moves the calling thread into a new mount namespace.
    fn new() -> Self {
        unshare(CloneFlags::CLONE_NEWNS).expect("root");
        mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::PRIVATE)
            .expect("root");
        let folder = tempfile::tempdir().expect("a folder");
        let at = |name: &str| folder.path().join(name);
        for template in &VOLUMES[..2] {
            let bytes = podium_image::ext4_template::make_volume(folder.path(), *template);
            fs::write(at(template.name), bytes.expect("mke2fs")).expect("a template");
        }
        // Not created as a volume, so that the host's free space does not matter.
        let disk = at("data.ext4");
        File::create(&disk).and_then(|file| file.set_len(256 * MIB)).expect("a file");
        ext4::make(&at(VOLUMES[1].name), &disk).expect("a file system");
        plug(&disk, &at("disks/data"));
        let (given, templates) = (vec!["data".to_owned()], folder.path().to_owned());
        let layout =
            Layout { state: at("state"), others: at("disks"), given, templates, run: at("run") };
        Self { disks: Disks::new(layout.clone()), layout, disk, _folder: folder }
    }

    fn mounted(&self, order: &FileSpec<'_>) -> PathBuf {
        self.disks.make(order).expect("made");
        self.disks.mount(order.name, &[]).expect("mounted")
    }

    fn file(&self, name: &str) -> PathBuf {
        self.layout.others.join("data/podium-volumes").join(name)
    }

    fn room_mib(&self) -> u64 {
        self.disks.room()[0].1 / MIB
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        for name in ["a", "b", "c"] {
            let _ = self.disks.close(name);
        }
        for disk in ["data", "after"] {
            let _ = unmount(self.layout.others.join(disk), UnmountFlags::DETACH);
        }
    }
}

/// Mounts a disk's backing file at `folder`.
fn plug(disk: &Path, folder: &Path) {
    fs::create_dir_all(folder).expect("a folder");
    let mounted = Command::new("mount").arg("-oloop").args([disk, folder]).status();
    assert!(mounted.expect("mount").success());
}

fn order(name: &str, mib: u64) -> FileSpec<'_> {
    FileSpec { name, bytes: mib * MIB, ..FileSpec::default() }
}

fn write_synced(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

fn assert_sound(file: &Path) {
    let checked = Command::new("/usr/sbin/e2fsck").arg("-fn").arg(file).output().expect("e2fsck");
    let said = String::from_utf8_lossy(&checked.stdout);
    // `lost+found` is removed on purpose, and is the only finding allowed.
    let questions = said.matches("? no").count() - said.matches("not found.  Create? no").count();
    assert!(questions == 0 && said.contains("Pass 5"), "{said}");
}

#[test]
fn full_volume_or_disk_does_not_affect_other_volumes() {
    let machine = Machine::new();
    let (a, b) = (machine.mounted(&order("a", 16)), machine.mounted(&order("b", 1)));
    assert_eq!(fs::read_dir(&a).expect("its root").count(), 0);
    let too_much = write_synced(&a.join("file"), &vec![1; 16 << 20]).expect_err("it is full");
    assert_eq!(too_much.kind(), ErrorKind::StorageFull);
    write_synced(&machine.file("stranger"), &vec![1; 256 << 20]).expect_err("the disk is full");
    write_synced(&b.join("file"), &vec![2; 8 << 20]).expect("its room is reserved");
}

#[test]
fn space_is_reserved_limited_and_released() {
    let machine = Machine::new();
    let before = machine.room_mib();
    machine.mounted(&order("a", 16));
    assert!((16..=17).contains(&(before - machine.room_mib())));
    let refused = machine.disks.make(&order("b", before));
    assert!(matches!(refused, Err(DiskError::NoRoom { .. })), "{refused:?}");
    assert!(matches!(machine.disks.grow("a", 1 << 40), Err(DiskError::NoRoom { .. })));
    assert!(matches!(machine.disks.erase("a"), Err(DiskError::InUse(_))));
    machine.disks.close("a").expect("closed");
    machine.disks.erase("a").expect("erased");
    assert!(before - machine.room_mib() <= 1);
    assert!(matches!(machine.disks.mount("a", &[]), Err(DiskError::Missing(_))));
    assert!(matches!(machine.disks.mount("../a", &[]), Err(DiskError::Name(_))));
}

#[test]
fn synced_data_reaches_the_backing_disk() {
    let machine = Machine::new();
    write_synced(&machine.mounted(&order("a", 16)).join("file"), b"kept").expect("written");
    // Simulate a power loss: copy the backing file without the caches above it.
    let after = machine.disk.with_file_name("after.ext4");
    fs::copy(&machine.disk, &after).expect("a copy");
    plug(&after, &machine.layout.others.join("after"));
    machine.disks.close("a").expect("closed");
    unmount(machine.layout.others.join("data"), UnmountFlags::DETACH).expect("gone");
    let found = machine.disks.mount("a", &[]).expect("found on the other disk");
    assert_eq!(fs::read(found.join("file")).expect("there"), b"kept");
}

#[test]
fn interrupted_operations_complete_after_restart() {
    let machine = Machine::new();
    let a = machine.mounted(&order("a", 16));
    fs::write(machine.file("b.new"), "half").expect("cut short");
    fs::write(a.with_extension("frozen"), "").expect("the mark");
    ext4::freeze(&File::open(&a).expect("its root")).expect("frozen");

    thaw_all(&machine.layout.state).expect("thawed");
    let next = Disks::new(machine.layout.clone());
    next.make(&FileSpec { source: "a", ..order("b", 16) }).expect("it can be frozen again");
    assert!(!machine.file("b.new").exists());
    let device = fs::metadata(&a).expect("mounted").dev();
    assert_eq!(next.make(&order("a", 16)).expect("it is there"), 16 * MIB);
    let again = next.mount("a", &[]).expect("it is mounted");
    assert_eq!(fs::metadata(again).expect("mounted").dev(), device);
}

#[test]
fn snapshot_under_load_is_consistent_and_sparse() {
    let machine = Machine::new();
    let a = machine.mounted(&order("a", 16));
    let (stop, written) = (AtomicBool::new(false), AtomicU64::new(0));
    let before = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut log = File::create(a.join("log")).expect("a file");
            while !stop.load(Ordering::SeqCst) {
                log.write_all(&written.load(Ordering::SeqCst).to_le_bytes()).expect("written");
                written.fetch_add(1, Ordering::SeqCst);
                std::thread::yield_now();
            }
        });
        while written.load(Ordering::SeqCst) < 100 {
            std::thread::yield_now();
        }
        let before = written.load(Ordering::SeqCst);
        let made = machine.disks.make(&FileSpec { snapshot: true, source: "a", ..order("s", 0) });
        stop.store(true, Ordering::SeqCst);
        assert_eq!(made.expect("a snapshot"), 16 * MIB);
        before
    });
    let snapshot = machine.file("s.ext4-snapshot");
    assert!(fs::metadata(&snapshot).expect("its file").blocks() * 512 < 12 * MIB);
    assert_sound(&snapshot);
    assert!(matches!(machine.disks.mount("s", &[]), Err(DiskError::Mode(_))));

    let restored = machine.mounted(&FileSpec { source: "s", ..order("b", 1) });
    let log = fs::read(restored.join("log")).expect("the log");
    let counted = log.as_chunks().0.iter().map(|it| u64::from_le_bytes(*it));
    assert!(counted.eq(0..log.len() as u64 / 8) && log.len() as u64 / 8 >= before);
    ["a", "b"].iter().for_each(|name| machine.disks.close(name).expect("closed"));
    let uuid = |name| Superblock::read(&File::open(machine.file(name)).unwrap()).unwrap().uuid;
    assert_ne!(uuid("a.ext4"), uuid("b.ext4"));
}

#[test]
fn import_is_atomic_and_export_reads_only_written_chunks() {
    let machine = Machine::new();
    let parts = || [(MIB, vec![1; 8]), (40 * MIB, vec![2; 8])].map(Ok).into_iter();
    let (snapshot, room) = (FileSpec { snapshot: true, ..order("a", 64) }, machine.room_mib());
    let cut = parts().chain([Err(ErrorKind::UnexpectedEof.into())]);
    assert!(machine.disks.fill(&snapshot, cut).is_err());
    assert!(machine.disks.fill(&order("a", 32), parts()).is_err(), "a part lies behind its end");
    assert_eq!(machine.disks.size("a").expect("a disk"), None);
    assert_eq!(machine.disks.fill(&snapshot, parts()).expect("filled"), 64 * MIB);
    assert!(machine.room_mib() + 2 >= room, "holes take no room");
    let image = machine.disks.open_snapshot("a").expect("a snapshot");
    let (bytes, read) = (image.bytes(), image.into_chunks(MIB));
    let read: Vec<_> =
        read.map(|it| it.map(|(at, data)| (at, data[7], data[8])).expect("read")).collect();
    assert_eq!((bytes, read), (64 * MIB, vec![(MIB, 1, 0), (40 * MIB, 2, 0)]));
    machine.disks.fill(&order("b", 64), parts()).expect("filled");
    assert!(matches!(machine.disks.open_snapshot("b"), Err(DiskError::InUse(_))));
}

#[test]
fn a_block_volume_grows_while_open_and_keeps_its_reservation() {
    let machine = Machine::new();
    let block = |name, source| FileSpec { block: true, source, ..order(name, 4) };
    machine.disks.make(&block("a", "")).expect("made");
    let path = machine.disks.attach("a").expect("a device");
    let mut device = File::options().write(true).open(&path).expect("opened");
    device.write_all_at(b"raw", 0).expect("written");
    assert_eq!(machine.disks.grow("a", 8 * MIB).expect("grown"), 8 * MIB);
    assert_eq!(device.seek(SeekFrom::End(0)).expect("its end"), 8 * MIB);

    let (room, reserved) = (machine.room_mib(), || fs::metadata(machine.file("a.block")).unwrap());
    let punch = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
    // A loop device may turn a write-zeroes request into a hole.
    let file = File::options().write(true).open(machine.file("a.block")).expect("its file");
    rustix::fs::fallocate(&file, punch, MIB, 7 * MIB).expect("a hole");
    assert!(reserved().blocks() * 512 < 2 * MIB && machine.room_mib() <= room + 1);
    machine.disks.reallocate_holes().expect("mended");
    assert!(reserved().blocks() * 512 >= 8 * MIB);

    assert!(matches!(machine.disks.make(&block("b", "a")), Err(DiskError::InUse(_))));
    drop(device);
    machine.disks.close("a").expect("closed");
    let as_file_system = machine.disks.make(&FileSpec { source: "a", ..order("c", 16) });
    assert!(matches!(as_file_system, Err(DiskError::Mode(_))));
    machine.disks.make(&block("b", "a")).expect("a clone");
    assert!(fs::read(machine.file("b.block")).expect("its file").starts_with(b"raw"));
}

#[test]
fn device_detached_by_a_pod_is_not_reused() {
    let machine = Machine::new();
    let attached = |name| {
        machine.disks.make(&FileSpec { block: true, ..order(name, 4) }).expect("made");
        machine.disks.attach(name).expect("a device")
    };
    let first = attached("a");
    assert!(Command::new("losetup").arg("-d").arg(&first).status().expect("losetup").success());
    let second = attached("b");
    machine.disks.close("b").expect("closed");
    assert_ne!(first, second);
    let mounted = fs::metadata(machine.mounted(&order("c", 16))).expect("mounted").dev();
    assert_ne!(mounted, fs::metadata(&first).expect("it stays").rdev());
}

#[test]
fn loop_device_uses_direct_io_and_disables_discard() {
    let machine = Machine::new();
    let device = fs::metadata(machine.mounted(&order("a", 16))).expect("mounted").dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let says = |what| fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/{what}")).unwrap();
    assert_eq!(says("loop/dio"), "1\n");
    assert_eq!(says("queue/discard_max_bytes"), "0\n");
    assert_eq!(says("queue/write_cache"), "write back\n", "or no flush would be passed on");
}

#[test]
fn snapshot_needs_no_space_for_written_zeroes() {
    let machine = Machine::new();
    let block = |name, mib| FileSpec { block: true, ..order(name, mib) };
    let mut contents = vec![0; 32 << 20];
    for at in [0, (1 << 20) - 1, 1 << 20, (5 << 20) + 70_000, (32 << 20) - 1] {
        contents[at] = 1;
    }
    machine.disks.fill(&block("a", 32), [Ok((0, &contents))].into_iter()).expect("filled");
    machine.disks.make(&block("b", machine.room_mib() - 4)).expect("the rest of the disk");
    machine
        .disks
        .make(&FileSpec { snapshot: true, source: "a", ..block("s", 0) })
        .expect("it fits");
    let snapshot = machine.file("s.block-snapshot");
    assert!(fs::metadata(&snapshot).expect("its file").blocks() * 512 < MIB);
    assert!(fs::read(snapshot).expect("its file") == contents);
}

/// Creates the volume `a` with one file and a backup superblock, and overwrites a part of it.
fn damage_volume(machine: &Machine, offset: u64, bytes: &[u8]) -> PathBuf {
    machine.disks.make(&order("a", 140)).unwrap();
    let path = machine.file("a.ext4");
    assert!(Command::new("/usr/sbin/resize2fs").arg(&path).status().unwrap().success());
    write_synced(&machine.mounted(&order("a", 140)).join("file"), b"kept").unwrap();
    machine.disks.close("a").unwrap();
    File::options().write(true).open(&path).unwrap().write_all_at(bytes, offset).unwrap();
    path
}

#[test]
fn file_system_that_the_kernel_refuses_is_repaired_with_an_undo_file() {
    // A descriptor's checksum, the superblock's checksum, and the whole superblock.
    for (offset, bytes) in [(4096 + 30, &b"XY"[..]), (2044, b"XY"), (1024, &[0; 1024])] {
        let machine = Machine::new();
        let path = damage_volume(&machine, offset, bytes);
        assert_eq!(fs::read(machine.disks.mount("a", &[]).unwrap().join("file")).unwrap(), b"kept");
        let Some(RepairReport::Repaired { undo: Some(undo) }) =
            machine.disks.take_repair_report("a")
        else {
            panic!("no repair was reported");
        };
        machine.disks.close("a").unwrap();
        assert_sound(&path);
        let listed =
            Command::new("/usr/sbin/e2undo").arg("-nfv").args([&undo, &path]).output().unwrap();
        assert!(String::from_utf8_lossy(&listed.stdout).contains("Replayed block"), "{listed:?}");
        machine.disks.erase("a").unwrap();
        assert!(!undo.exists());
    }
}

#[test]
fn failed_repair_is_repeated_only_on_request() {
    let machine = Machine::new();
    machine.disks.fill(&order("a", 16), [Ok((0, [7; 8192]))].into_iter()).unwrap();
    for (is_requested, runs) in [(false, true), (false, false), (true, true)] {
        machine.disks.set_repair_requested("a", is_requested);
        assert!(matches!(machine.disks.mount("a", &[]), Err(DiskError::Damaged(_))));
        assert_eq!(
            matches!(machine.disks.take_repair_report("a"), Some(RepairReport::Failed { .. })),
            runs
        );
    }
}

#[test]
fn invalid_mount_option_causes_no_repair() {
    let machine = Machine::new();
    machine.disks.make(&order("a", 16)).unwrap();
    let refused = machine.disks.mount("a", &["data=journal,delalloc".to_owned()]);
    assert!(matches!(refused, Err(DiskError::Io { .. })), "{refused:?}");
    assert!(machine.disks.take_repair_report("a").is_none());
}

#[test]
fn capture_without_copy_on_write_leaves_no_files() {
    let machine = Machine::new();
    let folders = ["a", "b"].map(|name| machine.mounted(&order(name, 16)));
    let write_all = |text: &[u8]| {
        folders.iter().for_each(|folder| write_synced(&folder.join("file"), text).unwrap());
    };
    write_all(b"before");
    let images = machine.disks.capture(&["a", "b"]).unwrap();
    write_all(b"after");
    assert_eq!(fs::read_dir(machine.file("")).unwrap().count(), 2);
    for image in images {
        let blocks: Vec<_> = image.into_chunks(4096).map(|chunk| chunk.unwrap().1).collect();
        let has = |text: &[u8]| blocks.iter().any(|block| block.starts_with(text));
        assert!(has(b"before") && !has(b"after"));
    }
}

#[test]
fn repair_that_discards_files_runs_only_on_request() {
    let machine = Machine::new();
    let path = damage_volume(&machine, 0, &[]);
    let cleared = Command::new("/usr/sbin/debugfs").args(["-wR", "clri /"]).arg(&path).status();
    assert!(cleared.unwrap().success());
    assert!(matches!(machine.disks.mount("a", &[]), Err(DiskError::Damaged(_))));
    machine.disks.set_repair_requested("a", true);
    let found = machine.disks.mount("a", &[]).unwrap().join("lost+found");
    let file = fs::read_dir(found).unwrap().next().unwrap().unwrap();
    assert_eq!(fs::read(file.path()).unwrap(), b"kept");
}

#[test]
fn lost_superblock_is_restored_from_a_backup_that_was_written_while_mounted() {
    let machine = Machine::new();
    let path = damage_volume(&machine, 0, &[]);
    write_synced(&machine.disks.mount("a", &[]).unwrap().join("file"), b"journalled").unwrap();
    let mut crashed = fs::read(&path).unwrap();
    machine.disks.close("a").unwrap();
    crashed.copy_within(1024..2048, 128 << 20);
    crashed[..4096].fill(0);
    File::options().write(true).open(&path).unwrap().write_all_at(&crashed, 0).unwrap();
    assert_eq!(
        fs::read(machine.disks.mount("a", &[]).unwrap().join("file")).unwrap(),
        b"journalled"
    );
}

#[test]
fn volume_whose_repair_failed_is_not_mounted_unchecked() {
    let machine = Machine::new();
    let path = damage_volume(&machine, 0, &[]);
    let unlinked =
        Command::new("/usr/sbin/debugfs").args(["-wR", "unlink file"]).arg(&path).status();
    assert!(unlinked.unwrap().success());
    machine.disks.require_check("a");
    assert!(matches!(machine.disks.mount("a", &[]), Err(DiskError::Damaged(_))));
    let marked_clean =
        Command::new("/usr/sbin/debugfs").args(["-wR", "ssv state 1"]).arg(&path).status();
    assert!(marked_clean.unwrap().success());
    assert!(matches!(machine.disks.mount("a", &[]), Err(DiskError::Damaged(_))));

    Command::new(ext4::E2FSCK).arg("-fy").arg(&path).status().unwrap();
    machine.disks.retry_failed_repair("a");
    machine.disks.mount("a", &[]).expect("it was repaired elsewhere");
}

#[test]
fn damaged_journal_with_synced_writes_is_not_discarded_unasked() {
    let machine = Machine::new();
    let path = machine.file("a.ext4");
    write_synced(&machine.mounted(&order("a", 16)).join("file"), b"journalled").unwrap();
    let mut crashed = fs::read(&path).unwrap();
    machine.disks.close("a").unwrap();
    let journal =
        crashed.chunks_mut(4096).find(|block| block.starts_with(&[0xc0, 0x3b, 0x39, 0x98]));
    journal.unwrap().fill(0);
    fs::write(&path, &crashed).unwrap();
    assert!(matches!(machine.disks.mount("a", &[]), Err(DiskError::Damaged(_))));
    assert!(fs::read(&path).unwrap()[4096..] == crashed[4096..]);

    // With a wrong checksum in a group descriptor too, the kernel does not get as far as the journal.
    crashed[4096 + 0x1e] ^= 0xff;
    fs::write(&path, &crashed).unwrap();
    machine.disks.retry_failed_repair("a");
    assert!(matches!(machine.disks.mount("a", &[]), Err(DiskError::Damaged(_))));
    assert!(fs::read(&path).unwrap()[8192..] == crashed[8192..]);
}

#[test]
fn file_system_that_has_stopped_after_an_error_can_be_snapshotted() {
    let machine = Machine::new();
    let folder = machine.mounted(&order("a", 16));
    write_synced(&folder.join("file"), b"kept").unwrap();
    let number = rustix::fs::minor(fs::metadata(&folder).unwrap().dev());
    let device = fs::read_link(format!("/sys/dev/block/7:{number}")).unwrap();
    let controls = Path::new("/sys/fs/ext4").join(device.file_name().unwrap());
    fs::write(controls.join("trigger_fs_error"), "test").unwrap();
    let clone = machine.mounted(&FileSpec { source: "a", ..order("b", 16) });
    assert_eq!(fs::read(clone.join("file")).unwrap(), b"kept");
}

#[test]
fn free_blocks_are_skipped_only_if_the_bitmaps_can_be_trusted() {
    let machine = Machine::new();
    let folder = machine.mounted(&order("a", 32));
    write_synced(&folder.join("deleted"), &vec![0xdd; 5_000_000]).unwrap();
    write_synced(&folder.join("kept"), &vec![0xcc; 3_000_000]).unwrap();
    fs::remove_file(folder.join("deleted")).unwrap();
    let read = |name| {
        machine
            .disks
            .capture(&[name])
            .unwrap()
            .remove(0)
            .into_used_chunks()
            .map(Result::unwrap)
            .collect::<Vec<_>>()
    };
    let has_deleted = |name| {
        read(name).iter().any(|(_, data)| data.chunks(4096).any(|block| block == [0xdd; 4096]))
    };
    assert!(!has_deleted("a"));
    machine.disks.fill(&order("b", 32), read("a").into_iter().map(Ok)).unwrap();
    assert!(ext4::is_intact(&machine.file("b.ext4")).unwrap());
    assert!(
        fs::read(machine.mounted(&order("b", 32)).join("kept")).unwrap() == vec![0xcc; 3_000_000]
    );

    let crashed = fs::read(machine.file("a.ext4")).unwrap();
    machine.disks.close("a").unwrap();
    let clean = fs::read(machine.file("a.ext4")).unwrap();
    let mut wrong_bitmap = clean.clone();
    wrong_bitmap[usize::from(clean[4096]) * 4096] = 0;
    for (spec, contents) in [
        (order("c", 32), crashed),
        (order("c", 32), wrong_bitmap),
        (FileSpec { block: true, ..order("c", 32) }, clean),
    ] {
        machine.disks.fill(&spec, [Ok((0, contents))].into_iter()).unwrap();
        assert!(has_deleted("c"));
        machine.disks.erase("c").unwrap();
    }
}

#[test]
fn import_continues_from_its_checkpoint_and_yields_its_space() {
    use podium_disks::{Checkpoint, Part};
    let machine = Machine::new();
    let import = |name, version: &str, cursor, parts: Vec<std::io::Result<Part<&[u8]>>>| {
        machine.disks.import(
            &order(name, 150),
            Some(&Checkpoint { version: version.into(), cursor }),
            parts.into_iter(),
        )
    };
    for name in ["abandoned", "a"] {
        let parts = vec![
            Ok(Part::Data(0, &b"one"[..])),
            Ok(Part::Checkpoint(7)),
            Err(std::io::ErrorKind::UnexpectedEof.into()),
        ];
        assert!(import(name, "v1", 0, parts).is_err());
        machine.disks.remove_abandoned_imports().unwrap();
        assert_eq!(
            (machine.disks.find_import_cursor(name, "v1"), machine.disks.size(name).unwrap()),
            (Some(7), None)
        );
        assert!(machine.disks.measure_import_space()["data"] > 150 * MIB);
    }
    for (name, version, cursor) in [("abandoned", "v1", 7), ("a", "v2", 7), ("a", "v1", 8)] {
        assert!(matches!(import(name, version, cursor, vec![]), Err(DiskError::Missing(_))));
    }
    import("a", "v1", 7, vec![Ok(Part::Data(3, b"two"))]).unwrap();
    assert!(fs::read(machine.file("a.ext4")).unwrap().starts_with(b"onetwo\0"));
}

#[test]
fn reserved_growth_takes_space_without_changing_the_size() {
    let machine = Machine::new();
    machine.disks.make(&order("a", 16)).unwrap();
    machine.disks.reserve_growth("a", 180 * MIB).unwrap();
    assert_eq!(machine.disks.size("a").unwrap(), Some(16 * MIB));
    assert!(matches!(machine.disks.make(&order("b", 80)), Err(DiskError::NoRoom { .. })));
    assert_eq!(machine.disks.grow("a", 100 * MIB).unwrap(), 100 * MIB);
    machine.disks.make(&order("b", 80)).unwrap();
}

/// Runs a program of e2fsprogs on a file, and returns its output.
fn run_e2fsprogs(program: &str, arguments: &[&str], file: &Path) -> String {
    let mut command = Command::new(format!("/usr/sbin/{program}"));
    let output = command.args(arguments).arg(file).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn read_journal_size(file: &Path) -> String {
    let listing = run_e2fsprogs("dumpe2fs", &["-h"], file);
    let line = listing.lines().find(|line| line.starts_with("Total journal size:")).unwrap();
    line.rsplit(' ').next().unwrap().to_owned()
}

#[test]
fn journal_grows_at_the_first_mount_after_an_expansion() {
    let machine = Machine::new();
    let (folder, file) = (machine.mounted(&order("a", 16)), machine.file("a.ext4"));
    write_synced(&folder.join("word"), b"kept").unwrap();
    machine.disks.close("a").unwrap();
    // The file stays sparse, because the disk is small.
    File::options().write(true).open(&file).unwrap().set_len(2048 * MIB).unwrap();
    run_e2fsprogs("resize2fs", &["-f"], &file);
    machine.disks.mount("a", &["ro".to_owned()]).unwrap();
    machine.disks.close("a").unwrap();
    assert_eq!(read_journal_size(&file), "4096k");

    machine.disks.mount("a", &[]).unwrap();
    let names: Vec<_> =
        fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(names, ["word"]);
    assert_eq!(fs::read(folder.join("word")).unwrap(), b"kept");
    write_synced(&folder.join("later"), b"written").unwrap();
    machine.disks.close("a").unwrap();
    assert_eq!(read_journal_size(&file), "64M");
    assert_sound(&file);
    // e2fsck would report a copy of the journal's inode that it has to update.
    let checked = Command::new("/usr/sbin/e2fsck").arg("-fy").arg(&file).output().unwrap();
    assert!(!String::from_utf8_lossy(&checked.stdout).contains("journal"), "{checked:?}");
}

#[test]
fn first_mount_writes_the_journals_blocks_and_little_else() {
    let machine = Machine::new();
    machine.mounted(&order("a", 16));
    machine.disks.close("a").unwrap();
    let image = machine.disks.capture(&["a"]).unwrap().remove(0);
    assert!(image.into_chunks(4096).count() < 256, "a snapshot has the zeroes");
    let file = File::open(machine.file("a.ext4")).unwrap();
    let is_written = |block: &u64| {
        rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(block * 4096)) == Ok(block * 4096)
    };
    assert!((1024..1280).contains(&(0..4096).filter(is_written).count()));
}

//! Kernel tests of replicated volumes and snapshots. They need the image's modules and templates, so `vm::kernel` runs them in a VM.
//!
//! The simulated machines share one kernel. Each has its own disk and loopback address.

mod cost;
mod disk_faults;
mod linear_device;
mod maintenance;
mod rebuild;
mod repair;
mod rollback;
mod sequences;
mod snapshots;
mod trace;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use podium_disks::replicated::{MirroredVolume, RaidMemberState, ReplicaLocation, Resync};
use podium_disks::{DiskError, Disks, FileSpec, Layout, VolumeImage};
use podium_init::device_mapper::{DeviceMapper, Target};
use podium_init::ext4::{self, TEMPLATES, VOLUMES};
use podium_init::replicated_volumes::ARRAY;
use rustix::fs::{Mode, OFlags, SeekFrom, seek};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use sha2::{Digest as _, Sha256};

const MIB: u64 = 1 << 20;
const DISK_BYTES: u64 = 256 * MIB;
/// The size of the test volume: three chunks of the write-intent bitmap.
const BYTES: u64 = 48 * MIB;
const CHUNKS: [u64; 3] = [0, 16 * MIB, 32 * MIB];
const LIMIT: Duration = Duration::from_secs(90);

/// Returns a unique number for use in names.
fn fresh() -> u32 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

struct Machine {
    /// The machine's number, which is also its RAID member number.
    number: u32,
    volume: String,
    layout: Layout,
    disks: Disks,
    disk: (String, Target),
    folder: tempfile::TempDir,
}

/// Machines with identical, empty replicas of a new volume.
fn machines<const COUNT: usize>(block: bool) -> [Machine; COUNT] {
    sized_machines(block, BYTES)
}

fn sized_machines<const COUNT: usize>(block: bool, bytes: u64) -> [Machine; COUNT] {
    run("ip", &["link", "set", "lo", "up"]);
    let volume = format!("volume-{}", fresh());
    std::array::from_fn(|number| {
        let machine = Machine::new(u32::try_from(number).expect("few"), &volume);
        let order = FileSpec { name: &volume, bytes, block, copy: true, ..FileSpec::default() };
        assert_eq!(machine.disks.make(&order).expect("a copy"), bytes);
        machine
    })
}

impl Machine {
    fn new(number: u32, volume: &str) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let at = |name: &str| folder.path().join(name);
        File::create(at("disk")).and_then(|it| it.set_len(DISK_BYTES)).expect("a file");
        ext4::make(&Path::new(TEMPLATES).join(VOLUMES[1].name), &at("disk")).expect("ext4");
        let device = run("losetup", &["-f"]);
        run("losetup", &[&device, &at("disk").to_string_lossy()]);
        let (name, text) = (format!("disk-{}", fresh()), format!("{device} 0"));
        let target = Target { kind: "linear".to_owned(), sectors: DISK_BYTES / 512, text };
        let device = DeviceMapper::open().and_then(|it| it.create(&name, &target)).expect("a disk");
        fs::create_dir_all(at("disks/data")).expect("a folder");
        let device = format!("/dev/dm-{}", rustix::fs::minor(device));
        mount(device, at("disks/data"), "ext4", MountFlags::empty(), None).expect("mounted");
        let (given, templates) = (vec!["data".to_owned()], TEMPLATES.into());
        let layout =
            Layout { state: at("state"), others: at("disks"), given, templates, run: at("run") };
        Self {
            number,
            volume: volume.to_owned(),
            disks: Disks::new(layout.clone()).with_copy_on_write(|| Ok(())),
            layout,
            disk: (name, target),
            folder,
        }
    }

    fn mirror(&self) -> MirroredVolume<'_> {
        self.disks.mirror(&self.volume).expect("a name")
    }

    fn offer(&self) -> ReplicaLocation {
        let address = Ipv4Addr::from_bits(Ipv4Addr::LOCALHOST.to_bits() + self.number);
        let offer = format!("offer-{}", fresh());
        self.mirror().offer(address, &offer).expect("offered");
        assert_eq!(self.mirror().observe().expect("seen").offer.as_ref(), Some(&offer));
        ReplicaLocation::Offered { address, offer, keep_alive_timeout: Duration::from_secs(10) }
    }

    /// Opens the volume as primary, with all `others` in sync.
    fn open(&self, others: &[&Machine]) {
        self.mirror()
            .open(self.number, u32::try_from(others.len() + 1).expect("few"))
            .expect("open");
        others.iter().for_each(|other| self.take_in(other, Resync::Partial));
    }

    fn take_in(&self, other: &Machine, resync: Resync) {
        let place = if other.number == self.number { ReplicaLocation::Own } else { other.offer() };
        self.mirror().join(other.number, &place, resync).expect("joined");
        self.mirror().seed(other.number, LIMIT).expect("seeded");
        self.sees(other, RaidMemberState::InSync);
    }

    fn sees(&self, other: &Machine, state: RaidMemberState) {
        let end = Instant::now() + LIMIT;
        loop {
            let open = self.mirror().observe().expect("seen").open.expect("open");
            if open.legs.get(&other.number).is_some_and(|leg| leg.state == state) {
                return;
            }
            assert!(Instant::now() < end, "leg {} is not {state:?}: {open:?}", other.number);
            thread::sleep(Duration::from_millis(20));
        }
    }

    fn is_connected_to(&self, other: &Machine) -> bool {
        self.mirror().observe().expect("seen").open.expect("open").legs[&other.number].connected
    }

    /// Writes and flushes one block filled with `byte` on a new thread.
    fn begin_to_write(&self, at: u64, byte: u8) -> JoinHandle<std::io::Result<()>> {
        let device = File::options().write(true).open(self.mirror().device().expect("open"));
        let device = device.expect("the device");
        thread::spawn(move || {
            device.write_all_at(&[byte; 4096], at).and_then(|()| device.sync_all())
        })
    }

    fn write(&self, at: u64, byte: u8) {
        self.begin_to_write(at, byte).join().expect("no panic").expect("written");
    }

    fn read(&self, at: u64) -> u8 {
        first_byte(&self.mirror().device().expect("open"), at)
    }

    fn file(&self) -> PathBuf {
        let folder = self.folder.path().join("disks/data/podium-volumes");
        let mut forms = ["block-copy", "ext4-copy"].into_iter();
        let path = |form: &str| folder.join(&self.volume).with_extension(form);
        path(forms.find(|form| path(form).exists()).expect("a copy"))
    }

    /// The first byte of each chunk of the replica.
    fn has(&self) -> [u8; 3] {
        CHUNKS.map(|at| first_byte(&self.file(), MIB + at))
    }

    /// Writes to the replica directly, bypassing the RAID array.
    fn spoil(&self, at: u64, byte: u8) {
        let file = File::options().write(true).open(self.file()).expect("the copy");
        file.write_all_at(&[byte; 4096], MIB + at).and_then(|()| file.sync_all()).expect("written");
    }

    /// The dirty bits of the first eight chunks, as they are on this machine's disk.
    fn dirty_bits(&self) -> u8 {
        first_byte(&self.file(), 8192 + 256)
    }

    /// Lets md clear all dirty bits, and waits until the replica of `other` shows that.
    fn rest(&self, other: &Machine) {
        let end = Instant::now() + LIMIT;
        while other.dirty_bits() != 0 {
            self.mirror().clean_bitmap(Duration::ZERO).unwrap();
            assert!(Instant::now() < end, "chunks stay dirty");
            thread::sleep(Duration::from_millis(200));
        }
    }

    /// The size of the written extents of this machine's replica, without the header.
    fn written_bytes(&self) -> u64 {
        let file = File::open(self.file()).expect("the replica");
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("advised");
        let (mut sum, mut end) = (0, MIB);
        while let Ok(start) = seek(&file, SeekFrom::Data(end)) {
            end = seek(&file, SeekFrom::Hole(start)).expect("the end of an extent");
            sum += end - start;
        }
        sum
    }

    /// The path of one of the array's attributes.
    fn md_attribute(&self, name: &str) -> PathBuf {
        let id = hex::encode(&Sha256::digest(&self.volume)[..10]);
        format!("/sys/block/{ARRAY}{id}/md/{name}").into()
    }

    /// Expands the volume as its primary, once the members show the size of their files.
    fn expand(&self, bytes: u64) {
        let end = Instant::now() + LIMIT;
        while let Err(error) = self.mirror().grow(bytes) {
            assert!(Instant::now() < end, "{error:?}");
        }
    }

    fn break_disk(&self) {
        let errors =
            Target { kind: "error".to_owned(), text: String::new(), ..self.disk.1.clone() };
        DeviceMapper::open().and_then(|it| it.replace(&self.disk.0, &errors)).expect("replaced");
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = (self.mirror().abandon(), self.mirror().close(), self.mirror().fence());
        let _ = [&self.volume, "data", "wal"].map(|name| self.disks.close(name));
        let _ = unmount(self.folder.path().join("disks/data"), UnmountFlags::DETACH);
        let _ = DeviceMapper::open().and_then(|it| it.remove(&self.disk.0));
        let device = self.disk.1.text.trim_end_matches(" 0");
        let _ = Command::new("losetup").args(["-d", device]).status();
    }
}

fn sysfs_directory(device: u64) -> PathBuf {
    format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device)).into()
}

/// Lists the sysfs directories of the devices directly below a device.
fn list_lower_devices(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory.join("slaves")).unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + LIMIT;
    while !condition() {
        assert!(Instant::now() < end, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// A device or file with direct, synced I/O. Each block holds one number.
struct Blocks(File);

#[repr(align(4096))]
struct Aligned([u8; 4096]);

impl Blocks {
    fn open(path: &Path) -> Self {
        let flags = OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
        Self(rustix::fs::open(path, flags, Mode::empty()).unwrap().into())
    }

    fn write(&self, offset: u64, stamp: u64) -> std::io::Result<()> {
        let mut block = Aligned([0; 4096]);
        block.0[..8].copy_from_slice(&stamp.to_le_bytes());
        self.0.write_all_at(&block.0, offset)?;
        self.0.sync_data()
    }

    fn read(&self, offset: u64) -> u64 {
        let mut block = Aligned([0; 4096]);
        self.0.read_exact_at(&mut block.0, offset).unwrap();
        u64::from_le_bytes(*block.0.first_chunk().unwrap())
    }
}

/// Reads the number at the start of each MiB of an image, and leaves out zeroes.
fn read_stamps(image: VolumeImage) -> BTreeMap<u64, u64> {
    let chunks = image.into_chunks(MIB).map(Result::unwrap);
    let stamps =
        chunks.map(|(offset, data)| (offset, u64::from_le_bytes(*data.first_chunk().unwrap())));
    stamps.filter(|(_, stamp)| *stamp != 0).collect()
}

/// Calls `background` repeatedly, and at least once, while `work` runs.
fn run_beside<T: Send>(mut background: impl FnMut(), work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let worker = scope.spawn(work);
        background();
        while !worker.is_finished() {
            background();
        }
        worker.join().unwrap()
    })
}

fn run(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output().expect(program);
    assert!(output.status.success(), "{program}: {output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Reads a byte, bypassing the page cache.
fn first_byte(path: &Path, at: u64) -> u8 {
    let (file, mut byte) = (File::open(path).expect("opened"), [0]);
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("advised");
    file.read_exact_at(&mut byte, at).expect("read");
    byte[0]
}

#[test]
fn write_blocks_until_lost_replica_is_reconnected_or_dropped() {
    let [a, b, c] = machines(true);
    a.open(&[&b, &c]);
    a.write(CHUNKS[0], 1);
    assert_eq!([a.has(), b.has(), c.has()], [[1, 0, 0]; 3]);

    b.mirror().fence().expect("fenced");
    let held = a.begin_to_write(CHUNKS[1], 2);
    a.sees(&b, RaidMemberState::Held);
    let place = b.offer();
    assert!(!held.is_finished() && !a.is_connected_to(&b));
    a.mirror().heal(b.number, &place).expect("healed");
    held.join().expect("no panic").expect("written");
    a.sees(&b, RaidMemberState::InSync);
    assert_eq!([a.has(), b.has(), c.has()], [[1, 2, 0]; 3]);

    c.mirror().fence().expect("fenced");
    let held = a.begin_to_write(CHUNKS[2], 3);
    a.sees(&c, RaidMemberState::Held);
    assert!(!held.is_finished());
    a.mirror().give_up(c.number).expect("given up");
    held.join().expect("no panic").expect("written");
    assert_eq!([a.has(), b.has(), c.has()], [[1, 2, 3], [1, 2, 3], [1, 2, 0]]);
    assert!(matches!(a.mirror().heal(c.number, &c.offer()), Err(DiskError::Closed(_))));
    a.take_in(&c, Resync::Partial);
    assert_eq!(c.has(), [1, 2, 3]);
}

#[test]
fn fenced_primary_resyncs_only_chunks_dirty_on_either_side() {
    let [a, b] = machines(true);
    a.open(&[&b]);
    a.write(CHUNKS[0], 1);
    a.rest(&b);
    b.mirror().fence().expect("fenced");
    let held = a.begin_to_write(CHUNKS[1], 9);
    a.sees(&b, RaidMemberState::Held);
    assert!(!held.is_finished());
    // Worst case: the old primary briefly continues alone.
    a.mirror().give_up(b.number).expect("given up");
    held.join().expect("no panic").expect("written");
    a.mirror().abandon().expect("abandoned");
    a.mirror().close().expect("closed");
    assert_eq!(a.mirror().observe().expect("seen").open, None);
    a.spoil(CHUNKS[0], 7);

    b.mirror().open(b.number, 2).expect("open");
    assert_eq!(CHUNKS.map(|at| b.read(at)), [1, 0, 0]);
    b.write(CHUNKS[2], 3);
    // Dirty bits survive closing the volume.
    b.mirror().close().expect("closed");
    b.open(&[&a]);
    assert_eq!([a.has(), b.has()], [[7, 0, 3], [1, 0, 3]]);

    b.mirror().give_up(a.number).expect("given up");
    b.take_in(&a, Resync::Whole);
    assert_eq!(a.has(), [1, 0, 3]);
}

#[test]
fn replica_absent_during_expansion_gets_writes_to_new_range() {
    let [a, b] = machines(true);
    a.mirror().open(a.number, 2).expect("open");
    let larger = BYTES + 16 * MIB;
    for machine in [&a, &b] {
        machine.disks.grow(&machine.volume, larger).expect("grown");
    }
    a.mirror().grow(larger).expect("grown");
    a.write(BYTES, 5);
    a.mirror().close().expect("closed");
    a.open(&[&b]);
    assert_eq!(first_byte(&b.file(), MIB + BYTES), 5);
}

#[test]
fn disk_failure_holds_writes_until_the_replica_is_dropped() {
    for failing in [0, 1] {
        let both: [Machine; 2] = machines(true);
        let (writer, broken, sound) = (&both[0], &both[failing], &both[1 - failing]);
        writer.open(&[&both[1]]);
        writer.write(CHUNKS[0], 1);
        broken.break_disk();
        let held = writer.begin_to_write(CHUNKS[0], 2);
        writer.sees(broken, RaidMemberState::Held);
        assert!(!held.is_finished() && writer.is_connected_to(broken));
        writer.mirror().give_up(broken.number).expect("given up");
        held.join().expect("no panic").expect("written");
        writer.write(CHUNKS[1], 3);
        assert_eq!(CHUNKS.map(|at| writer.read(at)), [2, 3, 0]);
        assert_eq!(sound.has(), [2, 3, 0]);
    }
}

#[test]
fn unreachable_replica_is_detected_while_idle_and_abandoned_volume_can_close() {
    let [a, b] = machines(false);
    a.open(&[&b]);
    let folder = a.mirror().mount(&[]).expect("mounted");
    run("ip", &["link", "set", "lo", "down"]);
    a.sees(&b, RaidMemberState::Held);
    let held = thread::spawn(move || File::create(folder.join("late"))?.sync_all());
    a.mirror().abandon().expect("abandoned");
    assert!(held.join().expect("no panic").is_err());
    a.mirror().close().expect("closed");
    assert!(a.disks.open_mirrors().is_empty());
    a.disks.erase(&a.volume).expect("erased");
    assert!(matches!(b.disks.erase(&b.volume), Err(DiskError::InUse(_))));
}

#[test]
fn mounted_volume_can_be_expanded_copied_and_moved() {
    let [a, b, c] = machines(false);
    a.open(&[&b]);
    let folder = a.mirror().mount(&[]).expect("mounted");
    let size = || rustix::fs::statvfs(&folder).map(|it| it.f_blocks * it.f_frsize).expect("a size");
    fs::write(folder.join("word"), "before").expect("written");

    let larger = BYTES + 16 * MIB;
    a.disks.grow(&a.volume, larger).expect("grown");
    assert!(a.mirror().grow(larger).is_err() && size() < BYTES);
    for other in [&b, &c] {
        other.disks.grow(&other.volume, larger).expect("grown");
    }
    a.expand(larger);
    assert!(size() > BYTES);

    let snapshot =
        FileSpec { name: "snapshot", snapshot: true, source: &b.volume, ..FileSpec::default() };
    assert!(matches!(b.disks.make(&snapshot), Err(DiskError::InUse(_))));
    a.mirror().freeze().expect("frozen");
    a.mirror().give_up(b.number).expect("given up");
    a.mirror().thaw().expect("thawed");
    fs::write(folder.join("word"), "after").expect("written");
    b.mirror().fence().expect("fenced");
    assert_eq!(b.disks.make(&snapshot).expect("a snapshot"), larger);
    a.take_in(&b, Resync::Partial);

    let end = Instant::now() + LIMIT;
    while let Err(error) = a.mirror().set_width(3) {
        assert!(Instant::now() < end, "{error:?}");
    }
    a.take_in(&c, Resync::Whole);
    a.mirror().give_up(a.number).expect("given up");
    a.mirror().set_width(2).expect("narrower");
    a.mirror().close().expect("closed");
    c.open(&[&b]);
    let word = |folder: PathBuf| fs::read_to_string(folder.join("word")).expect("read");
    assert_eq!(word(c.mirror().mount(&[]).expect("mounted")), "after");

    b.disks
        .make(&FileSpec { name: "restored", copy: true, source: "snapshot", ..FileSpec::default() })
        .expect("restored");
    let restored = b.disks.mirror("restored").expect("a name");
    restored.open(0, 2).expect("open");
    assert_eq!(word(restored.mount(&[]).expect("mounted")), "before");
    restored.close().expect("closed");
}

#[test]
fn rebuild_copies_only_used_blocks_and_clears_the_rest() {
    let [a, b] = machines(true);
    a.spoil(CHUNKS[1], 1);
    a.spoil(BYTES - 4096, 2);
    a.spoil(CHUNKS[2], 0);
    CHUNKS.into_iter().for_each(|at| b.spoil(at, 9));
    a.mirror().open(a.number, 2).expect("open");
    a.take_in(&b, Resync::Whole);
    assert!(b.written_bytes() < MIB, "{} bytes", b.written_bytes());
    assert_eq!((b.has(), first_byte(&b.file(), MIB + BYTES - 1)), ([0, 1, 0], 2));
    assert!(fs::metadata(b.file()).expect("the replica").blocks() * 512 >= MIB + BYTES, "reserved");
}

#[test]
fn rebuild_includes_writes_to_ranges_that_are_already_seeded() {
    let [a, b] = machines(true);
    a.spoil(CHUNKS[2], 3);
    a.mirror().open(a.number, 2).expect("open");
    a.mirror().join(b.number, &b.offer(), Resync::Whole).expect("joined");
    a.mirror().seed(b.number, Duration::ZERO).expect("one step");
    a.sees(&b, RaidMemberState::Seeding { left_bytes: BYTES - CHUNKS[2] });
    assert!(matches!(a.mirror().set_width(1), Err(DiskError::InUse(_))));
    a.write(CHUNKS[1], 2);
    a.mirror().seed(b.number, LIMIT).expect("seeded");
    a.sees(&b, RaidMemberState::InSync);
    assert_eq!(b.has(), [0, 2, 3]);
}

#[test]
fn rebuild_ignores_the_extent_map_of_a_stale_local_replica() {
    let [a, b, c] = machines(true);
    a.mirror().open(a.number, 3).expect("open");
    a.take_in(&b, Resync::Partial);
    a.mirror().give_up(a.number).expect("given up");
    b.spoil(CHUNKS[1], 5);
    for rebuilt in [&c, &a] {
        a.take_in(rebuilt, Resync::Whole);
        assert!(rebuilt.written_bytes() < MIB, "{} bytes", rebuilt.written_bytes());
        assert_eq!(rebuilt.has(), [0, 5, 0]);
    }
}

#[test]
fn first_mount_does_not_write_inode_tables() {
    let [a] = machines(false);
    a.disks.grow(&a.volume, 192 * MIB).expect("grown");
    a.open(&[]);
    let folder = a.mirror().mount(&[]).expect("mounted");
    assert!(rustix::fs::statvfs(&folder).expect("a size").f_blocks * 4096 > 128 * MIB);
    let minor = rustix::fs::minor(fs::metadata(&folder).expect("mounted").dev());
    let options = fs::read_to_string(format!("/proc/fs/ext4/dm-{minor}/options")).expect("options");
    assert!(
        options.contains("noinit_itable") && options.contains("errors=remount-ro"),
        "{options}"
    );
    a.mirror().close().expect("closed");
    assert!(a.written_bytes() < MIB / 4, "{} bytes", a.written_bytes());
}

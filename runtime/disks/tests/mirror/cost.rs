//! What synced writes cost at the machine's disk, and for how long chunks stay dirty.

use std::io::Write as _;

use super::trace::{Request, trace_requests};
use super::*;

const OPERATIONS: u32 = 100;

/// Flushes and KiB per operation.
#[derive(Debug)]
struct Cost {
    flushes: f64,
    kib: f64,
}

/// Repeats an operation, and returns its cost on a disk that has to emulate FUA with a flush, for each machine.
fn measure<const COUNT: usize>(
    machines: [&Machine; COUNT],
    mut operation: impl FnMut(u64),
) -> [Cost; COUNT] {
    rustix::fs::sync();
    let requests = trace_requests(|| (0..OPERATIONS).for_each(|index| operation(index.into())));
    machines.map(|machine| {
        let status = DeviceMapper::open().unwrap().status(&machine.disk.0).unwrap().unwrap();
        let disk = fs::read_to_string(sysfs_directory(status.device).join("dev")).unwrap();
        let received = || requests.iter().filter(|request| request.device == disk.trim());
        let flushes: usize = received().map(|request| request.flags.matches('F').count()).sum();
        let is_write = |request: &&Request| request.flags.contains('W');
        let sectors: u64 = received().filter(is_write).map(|request| request.sectors).sum();
        let operations = f64::from(OPERATIONS);
        let cost =
            Cost { flushes: flushes as f64 / operations, kib: sectors as f64 / 2.0 / operations };
        println!("{cost:?}");
        cost
    })
}

/// Creates a file of written blocks, and returns an operation that overwrites and syncs one of them.
fn prepare_overwrites(folder: &Path) -> impl FnMut(u64) + use<> {
    let mut file = File::create(folder.join("table")).unwrap();
    file.write_all(&vec![1; 4096 * OPERATIONS as usize]).unwrap();
    file.sync_all().unwrap();
    move |block| {
        file.write_all_at(&[2; 4096], block * 4096).unwrap();
        file.sync_data().unwrap();
    }
}

fn assert_overwrite_is_cheap(cost: &Cost) {
    assert!((1.0..=1.3).contains(&cost.flushes) && (4.0..=6.0).contains(&cost.kib), "{cost:?}");
}

fn make_local(machine: &Machine, block: bool) {
    machine
        .disks
        .make(&FileSpec { name: "data", bytes: BYTES, block, ..FileSpec::default() })
        .unwrap();
}

#[test]
fn synced_overwrite_on_a_local_volume_costs_one_flush() {
    let machine = Machine::new(0, "unused");
    make_local(&machine, false);
    let folder = machine.disks.mount("data", &[]).unwrap();
    let [cost] = measure([&machine], prepare_overwrites(&folder));
    assert_overwrite_is_cheap(&cost);
}

#[test]
fn synced_overwrite_on_a_local_block_volume_costs_one_flush() {
    let machine = Machine::new(0, "unused");
    make_local(&machine, true);
    let device = Blocks::open(&machine.disks.attach("data").unwrap());
    assert_eq!(seek(&device.0, SeekFrom::End(0)).unwrap(), BYTES);
    device.write(0, 1).unwrap();
    let [cost] = measure([&machine], |stamp| device.write(0, stamp).unwrap());
    assert_overwrite_is_cheap(&cost);
}

#[test]
fn synced_append_on_a_local_volume_costs_three_flushes_also_after_a_snapshot() {
    let machine = Machine::new(0, "unused");
    make_local(&machine, false);
    let folder = machine.disks.mount("data", &[]).unwrap();
    drop(machine.disks.capture(&["data"]).unwrap());
    let mut log = File::create(folder.join("log")).unwrap();
    let [cost] = measure([&machine], |_| {
        log.write_all(&[1; 4096]).unwrap();
        log.sync_all().unwrap();
    });
    assert!((2.0..=3.3).contains(&cost.flushes), "{cost:?}");
}

#[test]
fn synced_overwrite_costs_one_flush_on_each_replica() {
    let [a, b] = machines(false);
    a.open(&[&b]);
    let folder = a.mirror().mount(&[]).unwrap();
    let overwrite = prepare_overwrites(&folder);
    rustix::fs::sync();
    a.rest(&b);
    a.mirror().clean_bitmap(LIMIT).unwrap();
    measure([&a, &b], overwrite).iter().for_each(assert_overwrite_is_cheap);
}

#[test]
fn opening_a_volume_leaves_the_mounts_of_its_disk_unchanged() {
    let machine = Machine::new(0, "unused");
    make_local(&machine, true);
    let mounts = || fs::read_to_string("/proc/self/mountinfo").unwrap();
    let before = mounts();
    machine.disks.attach("data").unwrap();
    assert_eq!(mounts(), before);
    assert!(matches!(machine.disks.erase("data"), Err(DiskError::InUse(_))));
    machine.disks.close("data").unwrap();
    machine.disks.erase("data").unwrap();
}

/// md's thread sleeps after the first round, so the second one needs to wake it.
#[test]
fn dirty_bits_are_cleared_whenever_the_volume_is_idle_and_kept_while_it_is_written() {
    let [a, b] = machines(true);
    a.open(&[&b]);
    let period = || fs::read_to_string(a.md_attribute("bitmap/time_base")).unwrap();
    let idle_time = Duration::from_secs(8);
    for _ in 0..2 {
        a.write(CHUNKS[0], 1);
        a.write(CHUNKS[2], 1);
        a.mirror().clean_bitmap(idle_time).unwrap();
        assert_eq!((b.dirty_bits(), period().trim()), (0b101, "120"));
        wait_until("clean chunks", || {
            a.mirror().clean_bitmap(idle_time).unwrap();
            [a.dirty_bits(), b.dirty_bits()] == [0, 0]
        });
    }
}

//! Rebuilds of a file system that has deleted files, and the limit on their rate.

use std::io::Write as _;

use podium_init::device_mapper::list_devices;
use podium_init::replicated_volumes::LINEAR;

use super::*;

const KEPT_BYTES: u64 = 2 * MIB;
const DELETED_BYTES: u64 = 24 * MIB;

fn write_file(path: &Path, bytes: u64, byte: u8) {
    let mut file = File::create(path).unwrap();
    file.write_all(&vec![byte; bytes as usize]).unwrap();
    file.sync_all().unwrap();
}

/// Leaves the volume closed, with one file and the blocks of a deleted one, with no dirty bits.
fn fill_and_delete(primary: &Machine) -> PathBuf {
    let folder = primary.mirror().mount(&[]).unwrap();
    write_file(&folder.join("deleted"), DELETED_BYTES, 1);
    write_file(&folder.join("kept"), KEPT_BYTES, 2);
    fs::remove_file(folder.join("deleted")).unwrap();
    // Closing the volume clears the dirty bits at once.
    primary.mirror().close().unwrap();
    folder
}

/// Counts the MiB of a replica that still have the deleted file's data.
fn count_deleted_mib(machine: &Machine) -> u64 {
    let replica = Blocks::open(&machine.file());
    let has_data = |mib: &u64| replica.read(mib * MIB) == u64::from_le_bytes([1; 8]);
    (1..=BYTES / MIB).filter(has_data).count() as u64
}

fn assert_identical(machines: &[&Machine]) {
    let read = |machine: &Machine| {
        let file = File::open(machine.file()).unwrap();
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
        assert!(file.metadata().unwrap().blocks() * 512 >= MIB + BYTES, "space was released");
        fs::read(machine.file()).unwrap().split_off(MIB as usize)
    };
    let first = read(machines[0]);
    assert!(machines[1..].iter().all(|machine| read(machine) == first), "the replicas differ");
}

/// Adds a member and seeds it, but keeps md from copying the dirty chunks. Returns the bytes that it has received.
fn seed_only(primary: &Machine, new: &Machine) -> u64 {
    fs::write(primary.md_attribute("sync_max"), "0").unwrap();
    primary.mirror().join(new.number, &new.offer(), Resync::Whole).unwrap();
    primary.mirror().seed(new.number, LIMIT).unwrap();
    let seeded_bytes = new.written_bytes();
    fs::write(primary.md_attribute("sync_max"), "max").unwrap();
    primary.sees(new, RaidMemberState::InSync);
    seeded_bytes
}

#[test]
fn rebuild_skips_deleted_files_and_leaves_the_replicas_identical() {
    for is_mounted in [true, false] {
        let [a, b, c] = machines(false);
        a.open(&[&b]);
        let folder = fill_and_delete(&a);
        a.open(&[&b]);
        if is_mounted {
            a.mirror().mount(&[]).unwrap();
        }
        wait_until("a third slot", || a.mirror().set_width(3).is_ok());
        let seeded_bytes = seed_only(&a, &c);
        assert!((KEPT_BYTES..8 * MIB).contains(&seeded_bytes), "{seeded_bytes} bytes");
        a.mirror().close().unwrap();
        assert_identical(&[&a, &b, &c]);
        c.open(&[]);
        let moved = c.mirror().mount(&[]).unwrap();
        assert_ne!(moved, folder);
        assert!(fs::read(moved.join("kept")).unwrap() == vec![2; KEPT_BYTES as usize]);
    }
}

#[test]
fn replica_that_was_absent_while_free_blocks_were_zeroed_becomes_identical() {
    let [a, b, c] = machines(false);
    a.open(&[&b]);
    fill_and_delete(&a);
    a.mirror().open(a.number, 3).unwrap();
    a.take_in(&c, Resync::Whole);
    assert!(count_deleted_mib(&a) < 3 && count_deleted_mib(&b) > 20);
    a.take_in(&b, Resync::Partial);
    a.mirror().close().unwrap();
    assert_identical(&[&a, &b, &c]);
}

#[test]
fn files_that_are_written_during_rebuilds_stay_intact() {
    let [a, b] = machines(false);
    a.open(&[&b]);
    fill_and_delete(&a);
    a.open(&[&b]);
    let folder = a.mirror().mount(&[]).unwrap();
    let mut byte = 2_u8;
    let replace_file = || {
        let file = File::open(folder.join("kept")).unwrap();
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
        assert!(fs::read(folder.join("kept")).unwrap() == vec![byte; KEPT_BYTES as usize]);
        byte = byte % 200 + 2;
        write_file(&folder.join("next"), KEPT_BYTES, byte);
        fs::rename(folder.join("next"), folder.join("kept")).unwrap();
    };
    run_beside(replace_file, || {
        for _ in 0..3 {
            a.mirror().give_up(b.number).unwrap();
            a.take_in(&b, Resync::Whole);
        }
    });
    a.mirror().close().unwrap();
    assert_identical(&[&a, &b]);
}

#[test]
fn blocks_are_kept_while_the_journal_may_have_newer_bitmaps() {
    let [a, b] = machines(false);
    a.open(&[&b]);
    fill_and_delete(&a);
    a.open(&[]);
    a.mirror().mount(&[]).unwrap();
    a.mirror().abandon().unwrap();
    a.mirror().close().unwrap();
    a.mirror().open(a.number, 2).unwrap();
    a.take_in(&b, Resync::Whole);
    assert!(count_deleted_mib(&a) > 20 && count_deleted_mib(&b) > 20);
}

#[test]
fn rebuild_leaves_a_freeze_for_a_snapshot_in_place() {
    let [a, b] = machines(false);
    a.open(&[&b]);
    let folder = fill_and_delete(&a);
    a.mirror().open(a.number, 2).unwrap();
    a.mirror().mount(&[]).unwrap();
    a.mirror().freeze().unwrap();
    a.take_in(&b, Resync::Whole);
    let error = ext4::freeze(&File::open(&folder).unwrap()).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ResourceBusy);
    a.mirror().thaw().unwrap();
}

#[test]
fn restart_resumes_a_volume_that_was_suspended_for_a_rebuild() {
    let [a] = machines(true);
    a.open(&[]);
    a.write(0, 1);
    DeviceMapper::open().unwrap().suspend(&list_devices(LINEAR)[0]).unwrap();
    podium_disks::remove_stale_snapshots().unwrap();
    a.write(0, 2);
    assert_eq!(a.has()[0], 2);
}

#[test]
fn seeding_and_resyncs_share_the_rate_limit() {
    let [mut a, b, c] = machines(true);
    a.disks = Disks::new(a.layout.clone()).with_copy_on_write(|| Ok(())).with_rebuild_rate(2);
    (0..4).for_each(|mib| a.spoil(mib * MIB, 1));
    a.mirror().open(a.number, 3).unwrap();
    a.write(CHUNKS[2], 1);
    fs::write(a.md_attribute("sync_max"), "8").unwrap();
    a.mirror().join(b.number, &b.offer(), Resync::Partial).unwrap();
    let limit = |name| fs::read_to_string(a.md_attribute(name)).unwrap();
    assert!(
        limit("sync_speed_max").starts_with("2048 ")
            && limit("sync_speed_min").starts_with("2048 ")
    );

    a.mirror().join(c.number, &c.offer(), Resync::Whole).unwrap();
    wait_until("the resync's share", || {
        a.mirror().limit_resync_rate().unwrap();
        limit("sync_speed_max").starts_with("1024 ")
    });
    // With 1 MiB per second, this step ends after two MiB at most.
    a.mirror().seed(c.number, Duration::from_millis(1500)).unwrap();
    assert_eq!([0, 2].map(|mib| first_byte(&c.file(), (1 + mib) * MIB)), [1, 0]);
    fs::write(a.md_attribute("sync_max"), "max").unwrap();
}

//! Disks that hang, or fail with an error that dm-multipath does not hold.

use std::io::ErrorKind;

use super::*;

const BITMAP_AT: u64 = 8192;

/// Maps one block of a replica's file to a device whose writes fail with `ENOSPC`, as those of a full thin-provisioned disk do.
fn exhaust_block(machine: &Machine, offset: u64) {
    let full = tempfile::tempdir().unwrap().keep();
    mount("full", &full, "tmpfs", MountFlags::empty(), Some(c"size=4k")).unwrap();
    fs::write(full.join("filler"), [1; 4096]).unwrap();
    File::create(full.join("disk")).unwrap().set_len(MIB).unwrap();
    let failing = run("losetup", &["-f"]);
    run("losetup", &[&failing, full.join("disk").to_str().unwrap()]);

    let replica = Blocks::open(&machine.file());
    let marker = 0x1234_5678_9abc_def0_u64;
    replica.write(offset, marker).unwrap();
    let disk = File::open(machine.folder.path().join("disk")).unwrap();
    let has_marker = |sector: &u64| {
        let mut start = [0; 8];
        disk.read_exact_at(&mut start, sector * 512).unwrap();
        start == marker.to_le_bytes()
    };
    let (name, whole) = &machine.disk;
    let sector = (0..whole.sectors).step_by(8).find(has_marker).unwrap();
    let healthy = whole.text.trim_end_matches(" 0");
    let table =
        [(sector, healthy, 0), (8, &failing, 0), (whole.sectors - sector - 8, healthy, sector + 8)];
    let table = table.map(|(sectors, device, start)| Target {
        sectors,
        text: format!("{device} {start}"),
        ..whole.clone()
    });
    let mapper = DeviceMapper::open().unwrap();
    mapper.load(name, &table).unwrap();
    mapper.resume(name).unwrap();
    assert_eq!(replica.write(offset, 0).unwrap_err().kind(), ErrorKind::StorageFull);
}

#[test]
fn write_that_fails_with_enospc_is_held_until_the_replica_is_dropped() {
    for (failing, offset) in [(0, MIB), (1, MIB), (0, BITMAP_AT), (1, BITMAP_AT)] {
        let both: [Machine; 2] = machines(true);
        let (primary, broken) = (&both[0], &both[failing]);
        primary.open(&[&both[1]]);
        exhaust_block(broken, offset);
        let write = primary.begin_to_write(0, 2);
        primary.sees(broken, RaidMemberState::Held);
        assert!(!write.is_finished() && primary.is_connected_to(broken));
        primary.mirror().give_up(broken.number).unwrap();
        write.join().unwrap().unwrap();
        assert_eq!((primary.read(0), both[1 - failing].has()[0]), (2, 2));
    }
}

#[test]
fn hung_disk_of_a_secondary_is_dropped() {
    let [primary, secondary] = machines(true);
    primary.open(&[&secondary]);
    let mapper = DeviceMapper::open().unwrap();
    mapper.suspend(&secondary.disk.0).unwrap();
    let write = primary.begin_to_write(0, 1);
    primary.sees(&secondary, RaidMemberState::Held);
    assert!(!write.is_finished());
    primary.mirror().give_up(secondary.number).unwrap();
    write.join().unwrap().unwrap();
    mapper.resume(&secondary.disk.0).unwrap();
    primary.take_in(&secondary, Resync::Partial);
    assert_eq!(secondary.has(), [1, 0, 0]);
}

#[test]
fn hung_disk_of_the_primary_shows_as_a_write_in_flight() {
    let [primary, secondary] = machines(true);
    primary.open(&[&secondary]);
    let read_completions =
        || primary.mirror().observe().unwrap().open.unwrap().legs[&0].completions;
    let mapper = DeviceMapper::open().unwrap();
    mapper.suspend(&primary.disk.0).unwrap();
    let write = primary.begin_to_write(0, 1);
    wait_until("a write in flight", || matches!(read_completions(), [None, Some(1..)]));
    mapper.resume(&primary.disk.0).unwrap();
    write.join().unwrap().unwrap();
    wait_until("an idle disk", || read_completions() == [None, None]);
}

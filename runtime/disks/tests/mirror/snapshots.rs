//! Copy-on-write snapshots.

use podium_init::device_mapper::{ORIGIN, SNAPSHOT, list_devices};

use super::*;

fn attach_local(machine: &Machine, name: &str, bytes: u64) -> Blocks {
    machine.disks.make(&FileSpec { name, bytes, block: true, ..FileSpec::default() }).unwrap();
    Blocks::open(&machine.disks.attach(name).unwrap())
}

fn overwrite(machine: &Machine, name: &str, bytes: u64, byte: u8) {
    let device = File::options().write(true).open(machine.disks.attach(name).unwrap()).unwrap();
    for offset in (0..bytes).step_by(MIB as usize) {
        device.write_all_at(&vec![byte; MIB as usize], offset).unwrap();
        device.sync_all().unwrap();
    }
}

#[test]
fn block_volumes_of_both_classes_are_captured_at_one_instant() {
    let [a, b] = machines(true);
    a.open(&[&b]);
    let log = attach_local(&a, "wal", MIB);
    let table = Blocks::open(&a.mirror().device().unwrap());
    let mut stamp = 0;
    let mut commit = || {
        stamp += 1;
        log.write(0, stamp).unwrap();
        table.write(0, stamp).unwrap();
    };
    commit();
    for _ in 0..10 {
        let images = run_beside(&mut commit, || a.disks.capture(&["wal", &a.volume]).unwrap());
        commit();
        let stamps: Vec<u64> = images.into_iter().map(|image| read_stamps(image)[&0]).collect();
        assert!(
            (stamps[1]..=stamps[1] + 1).contains(&stamps[0]) && stamps[0] < log.read(0),
            "{stamps:?}"
        );
    }
    a.sees(&b, RaidMemberState::InSync);
}

#[test]
fn snapshot_file_survives_a_full_overwrite_and_the_deletion_of_its_source() {
    let machine = Machine::new(0, "unused");
    let origins = list_devices(ORIGIN);
    attach_local(&machine, "data", BYTES).write(MIB, 7).unwrap();
    let spec = FileSpec {
        name: "copy",
        source: "data",
        block: true,
        snapshot: true,
        ..FileSpec::default()
    };
    machine.disks.begin_snapshot(&spec).unwrap();
    machine.disks.grow("data", BYTES + MIB).unwrap();
    overwrite(&machine, "data", BYTES + MIB, 1);
    machine.disks.close("data").unwrap();
    assert!(matches!(machine.disks.erase("data"), Err(DiskError::InUse(_))));
    assert_eq!(machine.disks.make(&spec).unwrap(), BYTES);
    assert_eq!(list_devices(ORIGIN), origins);
    machine.disks.erase("data").unwrap();
    assert_eq!(read_stamps(machine.disks.open_snapshot("copy").unwrap()), [(MIB, 7)].into());
}

#[test]
fn snapshot_needs_space_only_for_changes_and_fails_alone_without_it() {
    let machine = Machine::new(0, "unused");
    let room = || machine.disks.room()[0].1 / MIB;
    let device = attach_local(&machine, "data", 32 * MIB);
    overwrite(&machine, "data", 32 * MIB, 1);
    attach_local(&machine, "wal", (room() - 8) * MIB).write(0, 5).unwrap();
    let before = room();

    let image = machine.disks.capture(&["data"]).unwrap().remove(0);
    device.write(0, 2).unwrap();
    assert!(read_stamps(image).into_values().eq([u64::from_le_bytes([1; 8]); 32]));

    let mut images = machine.disks.capture(&["data", "wal"]).unwrap();
    overwrite(&machine, "data", 32 * MIB, 3);
    let first = images.remove(0).into_chunks(MIB).next();
    assert!(matches!(first, Some(Err(DiskError::SnapshotOverflow { .. }))));
    assert_eq!(read_stamps(images.remove(0)), [(0, 5)].into());
    assert_eq!(device.read(31 * MIB), u64::from_le_bytes([3; 8]));
    wait_until("the space to be freed", || room() == before);
}

#[test]
fn volume_can_be_remounted_while_its_snapshot_is_copied() {
    let machine = Machine::new(0, "unused");
    let disks = &machine.disks;
    disks.make(&FileSpec { name: "data", ..FileSpec::default() }).unwrap();
    fs::write(disks.mount("data", &[]).unwrap().join("word"), "not synced").unwrap();
    let spec = FileSpec { name: "copy", source: "data", snapshot: true, ..FileSpec::default() };
    disks.begin_snapshot(&spec).unwrap();
    disks.close("data").unwrap();
    fs::write(disks.mount("data", &[]).unwrap().join("word"), "later").unwrap();
    disks.close("data").unwrap();
    disks.make(&spec).unwrap();
    disks.make(&FileSpec { name: "wal", source: "copy", ..FileSpec::default() }).unwrap();
    assert_eq!(fs::read(disks.mount("wal", &[]).unwrap().join("word")).unwrap(), b"not synced");
}

#[test]
fn restart_resumes_suspended_volumes_and_removes_snapshots() {
    let machine = Machine::new(0, "unused");
    let device = attach_local(&machine, "data", MIB);
    let mapper = DeviceMapper::open().unwrap();
    let stale = Target { kind: "error".to_owned(), sectors: 8, text: String::new() };
    mapper.create(&format!("{SNAPSHOT}stale"), &stale).unwrap();
    list_devices(ORIGIN).iter().for_each(|origin| mapper.suspend(origin).unwrap());
    podium_disks::remove_stale_snapshots().unwrap();
    device.write(0, 1).unwrap();
    wait_until("the removal", || list_devices(SNAPSHOT).is_empty());
}

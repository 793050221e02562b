//! Repair of a replicated volume's file system.

use podium_disks::RepairReport;

use super::*;

/// The offset of the first block of group descriptors.
const DESCRIPTORS_AT: u64 = 4096;

fn prepare() -> [Machine; 2] {
    let [a, b] = machines(false);
    a.open(&[&b]);
    fs::write(a.mirror().mount(&[]).unwrap().join("file"), "kept").unwrap();
    a.mirror().close().unwrap();
    [a, b]
}

#[test]
fn damaged_replica_is_replaced_and_the_intact_one_is_not_repaired() {
    let [a, b] = prepare();
    a.spoil(DESCRIPTORS_AT, 0xff);
    a.mirror().open(a.number, 2).unwrap();
    let waiting = a.mirror().mount(&[]);
    assert!(matches!(waiting, Err(DiskError::AwaitsReplica(_))), "{waiting:?}");
    a.take_in(&b, Resync::Partial);
    for _ in 0..2 {
        let refused = a.mirror().mount(&[]);
        assert!(matches!(refused, Err(DiskError::ReplicaDamaged(_))), "{refused:?}");
    }
    assert!(
        matches!(a.disks.take_repair_report(&a.volume), Some(RepairReport::ReplicasDamaged(ids)) if ids == [0])
    );
    a.sees(&a, RaidMemberState::Damaged);
    a.mirror().give_up(a.number).unwrap();
    a.take_in(&a, Resync::Whole);
    assert_eq!(fs::read(a.mirror().mount(&[]).unwrap().join("file")).unwrap(), b"kept");
    assert!(a.disks.take_repair_report(&a.volume).is_none());
}

#[test]
fn damage_on_every_replica_is_repaired_with_an_undo_file() {
    let [a, b] = prepare();
    for machine in [&a, &b] {
        let file = File::options().write(true).open(machine.file()).unwrap();
        file.write_all_at(b"XY", MIB + DESCRIPTORS_AT + 30).unwrap();
    }
    a.open(&[&b]);
    assert_eq!(fs::read(a.mirror().mount(&[]).unwrap().join("file")).unwrap(), b"kept");
    assert!(matches!(
        a.disks.take_repair_report(&a.volume),
        Some(RepairReport::Repaired { undo: Some(_) })
    ));
}

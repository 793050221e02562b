//! A replica returns to an earlier state.

use super::*;

/// Returns two closed replicas without dirty bits. The first has lost a write.
fn roll_back_first() -> [Machine; 2] {
    let [a, b] = machines(true);
    a.open(&[&b]);
    a.write(CHUNKS[0], 1);
    a.mirror().close().unwrap();
    let mut header = vec![0; 16384];
    File::open(a.file()).unwrap().read_exact_at(&mut header, 0).unwrap();
    a.open(&[&b]);
    a.write(CHUNKS[1], 2);
    a.mirror().close().unwrap();
    File::options().write(true).open(a.file()).unwrap().write_all_at(&header, 0).unwrap();
    a.spoil(CHUNKS[1], 0);
    [a, b]
}

#[test]
fn rolled_back_primary_overwrites_no_replica() {
    let [a, b] = roll_back_first();
    a.mirror().open(a.number, 2).unwrap();
    let joined = a.mirror().join(b.number, &b.offer(), Resync::Partial);
    assert!(joined.is_err() && a.mirror().is_replica_newer(b.number), "{joined:?}");
    assert_eq!(b.has(), [1, 2, 0]);
}

#[test]
fn rolled_back_secondary_is_copied_in_full() {
    let [a, b] = roll_back_first();
    b.open(&[&a]);
    assert_eq!([a.has(), b.has()], [[1, 2, 0]; 2]);
}

//! Expansion and comparison.

use podium_disks::replicated::Comparison;

use super::*;

#[test]
fn expansion_copies_nothing_even_after_the_volume_is_reopened() {
    let [a, b] = machines(true);
    a.open(&[&b]);
    for machine in [&a, &b] {
        machine.disks.grow(&machine.volume, 3 * BYTES).unwrap();
    }
    a.expand(3 * BYTES);
    a.mirror().close().unwrap();
    a.open(&[&b]);
    assert_eq!(b.written_bytes(), 0);
}

#[test]
fn expansion_that_was_interrupted_without_a_bitmap_keeps_the_dirty_bits() {
    let [a, b] = machines(true);
    a.mirror().open(a.number, 2).unwrap();
    a.write(CHUNKS[0], 1);
    fs::write(a.folder.path().join("run").join(&a.volume).join("expanding"), "").unwrap();
    fs::write(a.md_attribute("suspend_hi"), BYTES.to_string()).unwrap();
    wait_until("the bitmap's removal", || {
        fs::write(a.md_attribute("bitmap/location"), "none").is_ok()
    });
    let blocked = a.begin_to_write(CHUNKS[2], 3);
    a.mirror().thaw().unwrap();
    blocked.join().unwrap().unwrap();
    a.take_in(&b, Resync::Partial);
    assert_eq!(b.written_bytes(), 32 * MIB);
    assert_eq!(b.has(), [1, 0, 3]);
}

#[test]
fn comparison_resumes_at_its_offset() {
    let [a, b] = machines(true);
    a.open(&[&b]);
    b.spoil(CHUNKS[0], 1);
    b.spoil(CHUNKS[2], 1);
    let differing_bytes = 64 << 10;
    fs::write(a.md_attribute("sync_max"), (CHUNKS[1] / 512).to_string()).unwrap();
    wait_until("the start", || a.mirror().start_comparison(0).unwrap());
    let halfway = Comparison::Running { offset: CHUNKS[1], differing_bytes };
    wait_until("progress", || a.mirror().observe_comparison() == halfway);
    a.mirror().close().unwrap();

    b.open(&[&a]);
    assert_eq!(b.mirror().observe_comparison(), Comparison::Interrupted);
    wait_until("the start", || b.mirror().start_comparison(CHUNKS[1]).unwrap());
    wait_until("the end", || {
        b.mirror().observe_comparison() == Comparison::Finished { differing_bytes }
    });
}

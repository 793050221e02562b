//! Decides how much free volume capacity a machine reports in its Machine object (comparable to CSIStorageCapacity).
//! Does no I/O.
//!
//! Logs and images change the free space constantly, and every node receives every Machine update. A machine therefore
//! reports slightly less than it has, and keeps that value until it is too high or far too low.

use podium_types::kinds::podium::allotment::DiskCapacity;

const MIB: u64 = 1 << 20;

/// Returns the capacity to report per disk, given the previous report and the measured free space.
pub(super) fn to_report(
    reported: &[DiskCapacity],
    measured: Vec<(String, u64)>,
) -> Vec<DiskCapacity> {
    let mut capacities = Vec::with_capacity(measured.len());
    for (disk, free_bytes) in measured {
        let previous =
            reported.iter().find(|capacity| capacity.disk == disk).map(|capacity| capacity.bytes);
        capacities.push(DiskCapacity { disk, bytes: choose_bytes(previous, free_bytes) });
    }
    capacities.sort_by(|left, right| left.disk.cmp(&right.disk));
    capacities
}

fn choose_bytes(previous: Option<u64>, free_bytes: u64) -> u64 {
    let slack = (free_bytes / 32).max(8 * MIB);
    let acceptable = free_bytes.saturating_sub(slack.saturating_mul(3))..=free_bytes;
    match previous {
        Some(bytes) if acceptable.contains(&bytes) => bytes,
        Some(_) | None => (free_bytes.saturating_sub(slack) / MIB).saturating_mul(MIB),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_capacity_never_exceeds_actual_and_rarely_changes() {
        let (mut reported, mut changes) = (Vec::new(), 0);
        for mib in (0..10_000).rev().chain(0..10_000) {
            let next = to_report(&reported, vec![(String::new(), mib * MIB)]);
            assert!((mib * 9 / 10).saturating_sub(24) * MIB <= next[0].bytes);
            assert!(next[0].bytes <= mib * MIB);
            changes += usize::from(next != reported);
            reported = next;
        }
        assert!(changes < 250, "{changes}");
    }
}

//! Leak detection for the soak test.
//!
//! The first quarter of a run is warm-up. A measurement counts as free of leaks if its median in the last quarter is at most the second
//! quarter's p90 plus a margin, which tolerates the rise and fall caused by snapshots and faults.

use std::time::Duration;

use anyhow::ensure;

use super::cluster::MEMBERS;
use super::member;

/// The store's history takes six minutes to fill, which must be within the first quarter.
const SHORTEST: Duration = Duration::from_secs(24 * 60);

/// A member's resource usage.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    /// Memory, excluding the mapped binary.
    pub(crate) memory_mebibytes: f64,
    pub(crate) descriptors: f64,
    pub(crate) disk_mebibytes: f64,
}

/// One sample of all members.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    pub(crate) members: Vec<Usage>,
    /// Sorted write latencies since the previous sample.
    pub(crate) waits: Vec<Duration>,
}

/// Curves of one unit.
pub(crate) struct Chart {
    pub(crate) title: &'static str,
    /// Allowed growth: a relative and an absolute margin.
    margin: (f64, f64),
    pub(crate) curves: Vec<(String, Vec<f64>)>,
}

pub(crate) fn charts(samples: &[Sample]) -> [Chart; 4] {
    let each = |of: fn(&Usage) -> f64| {
        let curve = |index: usize| samples.iter().map(|it| of(&it.members[index])).collect();
        (0..MEMBERS).map(|index| (member::name(index), curve(index))).collect()
    };
    let wait = |percent: usize| {
        let of = |it: &Sample| {
            it.waits.get(it.waits.len() * percent / 100).map_or(0.0, Duration::as_secs_f64)
        };
        (format!("p{percent}"), samples.iter().map(|it| of(it) * 1000.0).collect())
    };
    [
        Chart { title: "memory, MiB", margin: (0.05, 1.0), curves: each(|it| it.memory_mebibytes) },
        Chart { title: "descriptors", margin: (0.0, 2.0), curves: each(|it| it.descriptors) },
        Chart { title: "disk, MiB", margin: (0.05, 1.0), curves: each(|it| it.disk_mebibytes) },
        Chart {
            title: "time of a change, ms",
            margin: (0.5, 2.0),
            curves: vec![wait(50), wait(99)],
        },
    ]
}

pub(crate) fn percentile(values: &[f64], percent: usize) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() * percent / 100).copied().unwrap_or_default()
}

/// Prints each series' statistics, and fails if one grows.
pub(crate) fn judge(samples: &[Sample], between: Duration) -> anyhow::Result<()> {
    let (quarter, mut rising) = (samples.len() / 4, Vec::new());
    for Chart { title, margin: (part, more), curves } in charts(samples) {
        for (name, values) in curves {
            let (early, late) = (&values[quarter..2 * quarter], &values[3 * quarter..]);
            let (before, after) = (percentile(early, 50), percentile(late, 50));
            println!("{title}, {name}: {before:.1} in the second quarter, {after:.1} in the last");
            if after > percentile(early, 90) * (1.0 + part) + more {
                rising.push(format!("{title}, {name}"));
            }
        }
    }
    if between * (samples.len() as u32) < SHORTEST {
        println!(
            "too short to say whether that is flat: it takes {} minutes",
            SHORTEST.as_secs() / 60
        );
        return Ok(());
    }
    ensure!(rising.is_empty(), "these are not flat: {rising:?}");
    println!("all is flat");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_check_ignores_sawtooth_and_detects_slow_leak() {
        let judged = |memory: fn(f64) -> f64| {
            let sample = |at: u32| {
                let disk_mebibytes = f64::from(4 + at % 5 * 2);
                let usage = Usage {
                    memory_mebibytes: memory(at.into()),
                    descriptors: 30.0,
                    disk_mebibytes,
                };
                let wait = Duration::from_millis(if at.is_multiple_of(3) { 3000 } else { 5 });
                Sample { members: vec![usage; MEMBERS], waits: vec![wait] }
            };
            judge(&(0..720).map(sample).collect::<Vec<_>>(), Duration::from_secs(10))
        };
        assert!(judged(|at| at.min(40.0)).is_ok());
        let leak = judged(|at| 40.0 + at / 72.0).expect_err("5 MiB an hour");
        assert!(leak.to_string().contains("memory, MiB, n1"), "{leak}");
    }
}

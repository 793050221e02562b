//! Checks that the memory and file descriptors of a long-running `node` level off.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use podium_qemu_tests::growth::{Sample, Slope, fit_slope};
use podium_qemu_tests::scenario::Rig;

/// The first half of the cycles fills the caches, and a slope needs two more.
pub(super) const CYCLES_MIN: usize = 4;
const READ_INTERVAL: Duration = Duration::from_millis(250);
const MEBIBYTES_PER_HOUR_MAX: f64 = 1.0;
/// A descriptor that leaks once in each cycle of faults exceeds this.
const DESCRIPTORS_PER_HOUR_MAX: f64 = 5.0;

/// What decides the resource use of a `node` that does not leak.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Load {
    /// The position of the last fault in the cycle.
    step: usize,
    /// Only the leader runs the controllers and the scheduler.
    is_leader: bool,
}

pub(super) struct Samples {
    machine: u16,
    process: u32,
    /// The least anonymous memory since the last sample. At any one moment, the heap has several MiB of free pages that
    /// the next trim releases, which would hide a slow leak.
    least_kibibytes: Arc<AtomicU64>,
    memory_mebibytes: Vec<Sample<Load>>,
    descriptors: Vec<Sample<Load>>,
}

impl Samples {
    /// Starts to observe a machine's `node`.
    pub(super) fn start(rig: &mut Rig, machine: u16) -> anyhow::Result<Self> {
        let process = rig.node_process(machine)?;
        let least_kibibytes = Arc::new(AtomicU64::new(u64::MAX));
        let observed = Arc::downgrade(&least_kibibytes);
        thread::spawn(move || {
            // If `node` exits, the next sample reports it.
            while let Some(least) = observed.upgrade()
                && let Ok(kibibytes) = read_anonymous_kibibytes(process)
            {
                least.fetch_min(kibibytes, Ordering::Relaxed);
                thread::sleep(READ_INTERVAL);
            }
        });
        let (memory_mebibytes, descriptors) = (Vec::new(), Vec::new());
        Ok(Self { machine, process, least_kibibytes, memory_mebibytes, descriptors })
    }

    /// Takes the sample of a step of the cycle, at its end. `time` has passed since the start of the run.
    pub(super) fn take(
        &mut self,
        rig: &mut Rig,
        step: usize,
        time: Duration,
    ) -> anyhow::Result<()> {
        let load = Load { step, is_leader: rig.leader()? == self.machine };
        let process = rig.node_process(self.machine)?;
        ensure!(process == self.process, "node has restarted\n{}", rig.cluster.consoles());
        let least_kibibytes = self.least_kibibytes.swap(u64::MAX, Ordering::Relaxed);
        let mebibytes = least_kibibytes.min(read_anonymous_kibibytes(process)?) as f64 / 1024.0;
        let descriptors = std::fs::read_dir(format!("/proc/{process}/fd"))?.count();
        let role = if load.is_leader { "leader" } else { "follower" };
        println!(
            "after {time:.0?}, as {role}: {mebibytes:.1} MiB of anonymous memory, {descriptors} descriptors"
        );
        self.memory_mebibytes.push(Sample { time, load, value: mebibytes });
        self.descriptors.push(Sample { time, load, value: descriptors as f64 });
        Ok(())
    }

    /// Whether the only slopes above their limits may be noise.
    pub(super) fn needs_more(&self) -> bool {
        let exceeding = self.fit().into_iter().filter_map(|(_, slope, limit)| {
            slope
                .filter(|slope| slope.per_hour >= limit)
                .map(|slope| slope.may_exceed_by_chance(limit))
        });
        exceeding.min().unwrap_or(false)
    }

    pub(super) fn check_growth(&self) -> anyhow::Result<()> {
        for (name, slope, limit) in self.fit() {
            let Slope { per_hour, standard_error } =
                slope.context("too few samples to measure growth")?;
            let growth =
                format!("node grows by {per_hour:.2} ± {standard_error:.2} {name} per hour");
            println!("{growth}");
            ensure!(per_hour < limit, "{growth}; the limit is {limit}");
        }
        Ok(())
    }

    /// Returns each resource's name, the slope of the second half of its samples, and its limit.
    fn fit(&self) -> [(&'static str, Option<Slope>, f64); 2] {
        [
            ("MiB of anonymous memory", &self.memory_mebibytes, MEBIBYTES_PER_HOUR_MAX),
            ("file descriptors", &self.descriptors, DESCRIPTORS_PER_HOUR_MAX),
        ]
        .map(|(name, samples, limit)| (name, fit_slope(&samples[samples.len() / 2..]), limit))
    }
}

fn read_anonymous_kibibytes(process: u32) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
    let memory = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"));
    Ok(memory.context("the process has no RssAnon")?.trim().parse()?)
}

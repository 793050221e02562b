//! Checks that the memory and file descriptors of a long-running `node` level off.

use anyhow::{Context as _, ensure};
use podium_qemu_tests::scenario::Rig;

/// The first cycle of faults fills the caches, and the last is compared with the second.
pub(super) const CYCLES_MIN: usize = 3;
/// The allowed growth between the second cycle of faults and the last.
const GROWTH_PERCENT_MAX: usize = 15;

#[derive(Default)]
pub(super) struct Samples {
    process: Option<u32>,
    memory_kib: Vec<usize>,
    descriptors: Vec<usize>,
}

impl Samples {
    pub(super) fn take(&mut self, rig: &mut Rig, machine: u16) -> anyhow::Result<()> {
        let process = rig.node_process(machine)?;
        ensure!(
            *self.process.get_or_insert(process) == process,
            "node has restarted\n{}",
            rig.cluster.consoles()
        );
        let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
        let memory =
            status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"));
        self.memory_kib.push(memory.context("the process has no RssAnon")?.trim().parse()?);
        self.descriptors.push(std::fs::read_dir(format!("/proc/{process}/fd"))?.count());
        Ok(())
    }

    /// Compares the median of the last cycle with the maximum of the second.
    pub(super) fn check_growth(&self, cycle: usize) -> anyhow::Result<()> {
        for (name, samples) in
            [("KiB of anonymous memory", &self.memory_kib), ("file descriptors", &self.descriptors)]
        {
            println!("{name} after each fault: {samples:?}");
            ensure!(samples.len() >= CYCLES_MIN * cycle, "too few samples to measure growth");
            let early = samples[cycle..2 * cycle].iter().max().context("the cycle is empty")?;
            let mut last_cycle = samples[samples.len() - cycle..].to_vec();
            last_cycle.sort_unstable();
            let late = last_cycle[cycle / 2];
            ensure!(
                late * 100 <= early * (100 + GROWTH_PERCENT_MAX),
                "node grew from {early} to {late} {name}"
            );
        }
        Ok(())
    }
}

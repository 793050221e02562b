//! The memory and CPUs from which capacity limits are derived.

use std::sync::OnceLock;
use std::{fs, io, thread};

static CURRENT: OnceLock<MachineSize> = OnceLock::new();

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MachineSize {
    /// `MemTotal`, which excludes what the firmware and the kernel's image occupy.
    pub memory_bytes: usize,
    pub cpus: usize,
}

impl MachineSize {
    /// The smallest supported machine.
    pub const SMALLEST: Self = Self { memory_bytes: 256 << 20, cpus: 1 };

    /// Measures this machine, and sizes the limits of this process for it.
    ///
    /// # Errors
    /// `/proc/meminfo` or the CPU affinity cannot be read.
    pub fn detect() -> io::Result<Self> {
        let meminfo = fs::read_to_string("/proc/meminfo")?;
        let memory_bytes = parse_total_bytes(&meminfo)
            .ok_or_else(|| io::Error::other("/proc/meminfo has no MemTotal"))?;
        let cpus = thread::available_parallelism()?.get();
        Ok(*CURRENT.get_or_init(|| Self { memory_bytes, cpus }))
    }

    /// The result of [`Self::detect`]. Tests and simulators do not call that, and get [`Self::SMALLEST`] on every host.
    #[must_use]
    pub fn current() -> Self {
        CURRENT.get().copied().unwrap_or(Self::SMALLEST)
    }
}

fn parse_total_bytes(meminfo: &str) -> Option<usize> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kibibytes: usize = line.split_whitespace().next()?.parse().ok()?;
    kibibytes.checked_mul(1024)
}

//! Process resource usage: CPU time by thread name, and memory.

use std::fs;
use std::ops::{Add, Sub};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};

/// Thread name for the controllers and their API calls.
pub const LEADER: &str = "leader";
/// Thread name prefix for Raft, its transport, the state machine and disk I/O.
pub const STORE: &str = "store";
/// Thread name for watch fan-out and the voter's other store watchers.
pub const FEEDS: &str = "feeds";
/// Thread name for node connections: heartbeats, watch streams and their API calls.
pub const NODES: &str = "nodes";
/// Thread name for user API requests.
pub const USERS: &str = "users";
/// The measured thread groups. Other threads belong to the harness.
pub const PARTS: [&str; 5] = [LEADER, STORE, FEEDS, NODES, USERS];

/// CPU time in milliseconds for each of [`PARTS`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct CpuTime(pub [f64; PARTS.len()]);

impl CpuTime {
    /// Reads a process's cumulative CPU time.
    pub fn spent(process: u32) -> anyhow::Result<Self> {
        let (mut spent, mut is_counted) = (Self::default(), false);
        for thread in fs::read_dir(format!("/proc/{process}/task"))? {
            let thread = thread?.path();
            let read = |file: &str| fs::read_to_string(thread.join(file));
            // The thread may have just exited.
            let (Ok(name), Ok(times)) = (read("comm"), read("schedstat")) else { continue };
            let nanoseconds = times.split(' ').next().and_then(|text| text.parse::<f64>().ok());
            is_counted |= nanoseconds.is_some_and(|it| it > 0.0);
            if let Some(part) = PARTS.iter().position(|part| name.starts_with(part)) {
                spent.0[part] += nanoseconds.unwrap_or_default() / 1e6;
            }
        }
        ensure!(is_counted, "process {process} has ended, or /proc/PID/schedstat is empty");
        Ok(spent)
    }

    #[must_use]
    pub fn total(self) -> f64 {
        self.0.iter().sum()
    }

    /// Scales each component by `factor`.
    #[must_use]
    pub fn times(self, factor: f64) -> Self {
        Self(self.0.map(|part| part * factor))
    }
}

impl Add for CpuTime {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self(std::array::from_fn(|part| self.0[part] + other.0[part]))
    }
}

/// Subtraction saturates at zero.
impl Sub for CpuTime {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(std::array::from_fn(|part| (self.0[part] - other.0[part]).max(0.0)))
    }
}

/// Returns a process's current and peak RSS.
pub fn resident_mib(process: u32) -> anyhow::Result<[u64; 2]> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    let mib = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        let kibibytes = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
        kibibytes.map(|it| it / 1024).with_context(|| format!("process {process} has no {name}"))
    };
    Ok([mib("VmRSS:")?, mib("VmHWM:")?])
}

/// Creates a runtime whose threads are attributed to `part`.
pub fn runtime(part: &str, threads: usize) -> std::io::Result<tokio::runtime::Runtime> {
    podium_limits::MachineSize::detect()?;
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.global_queue_interval(podium_uplink::large_cluster::GLOBAL_QUEUE_INTERVAL);
    builder.worker_threads(threads).thread_name(part).enable_all().build()
}

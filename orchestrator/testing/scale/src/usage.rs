//! What a process takes of the machine: processor time by the names of its threads, and memory.

use std::fs;
use std::ops::{Add, Sub};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};

/// The controllers and their calls.
pub const LEADER: &str = "leader";
/// Consensus and its transport, applying, log and snapshots. The names of the disk's threads begin so, too.
pub const STORE: &str = "store";
/// The one reader that routes what happens to the feeds, and the others that follow the store on a voter.
pub const FEEDS: &str = "feeds";
/// The connections of nodes: their beats, what they are told, and the API's work for their calls.
pub const NODES: &str = "nodes";
/// The API's work for users.
pub const USERS: &str = "users";
/// All parts of the control plane. Threads of other names only look on.
pub const PARTS: [&str; 5] = [LEADER, STORE, FEEDS, NODES, USERS];

/// Milliseconds of processor time, for each of [`PARTS`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct CpuTime(pub [f64; PARTS.len()]);

impl CpuTime {
    /// What the process of this id has spent since it began.
    ///
    /// # Errors
    /// It has ended, or the kernel does not count.
    pub fn spent(process: u32) -> anyhow::Result<Self> {
        let (mut spent, mut is_counted) = (Self::default(), false);
        for thread in fs::read_dir(format!("/proc/{process}/task"))? {
            let thread = thread?.path();
            let read = |file: &str| fs::read_to_string(thread.join(file));
            // One that has just ended is not there any more.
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

    /// Of all parts.
    #[must_use]
    pub fn total(self) -> f64 {
        self.0.iter().sum()
    }

    /// Each part so many times.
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

/// No part is less than nothing.
impl Sub for CpuTime {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(std::array::from_fn(|part| (self.0[part] - other.0[part]).max(0.0)))
    }
}

/// Memory of a process that is not swapped out: now, and at most so far.
///
/// # Errors
/// It has ended.
pub fn resident_mib(process: u32) -> anyhow::Result<[u64; 2]> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    let mib = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        let kibibytes = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
        kibibytes.map(|it| it / 1024).with_context(|| format!("process {process} has no {name}"))
    };
    Ok([mib("VmRSS:")?, mib("VmHWM:")?])
}

/// A runtime whose threads count for a part.
///
/// # Errors
/// There are no threads to be had.
pub fn runtime(part: &str, threads: usize) -> std::io::Result<tokio::runtime::Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.global_queue_interval(podium_uplink::large_cluster::QUEUES_IN_TURN);
    builder.worker_threads(threads).thread_name(part).enable_all().build()
}

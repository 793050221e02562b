//! Sandboxed evaluation of CEL (Common Expression Language) expressions.
//!
//! ```text
//!  node: pipeline ─► Pool ── a socket each ──► up to four children (`node cel`): serve ─► interpreter, rules
//! ```
//!
//! A user-supplied expression can run forever, exhaust memory or make the parser panic. Expressions are therefore
//! parsed and evaluated in dedicated, unprivileged worker processes, which the kernel kills when they exceed their
//! [`Limits`]. A request that kills a worker gets an error, and the next request gets another worker. A cluster that
//! uses no CEL starts no workers.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod child;
pub mod expressions;
mod interpreter;
mod pool;
mod rule_analysis;
mod sandbox;
mod validation_rules;
mod wire;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use child::serve;
pub use pool::Pool;

/// Command-line argument that starts a Podium binary as a CEL worker. The binary must then call [`serve`].
pub const ROLE: &str = "cel";

/// Resource limits for CEL evaluation.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Limits {
    /// CPU time per request. Load from other processes does not count.
    pub processor_time: Duration,
    /// Timeout that applies separately to waiting for a free worker and to waiting for its response.
    pub timeout: Duration,
    /// Memory limit per worker.
    pub memory_bytes: u64,
    /// Idle time after which a worker is terminated.
    pub idle: Duration,
}

impl Limits {
    /// Returns limits for a machine that can spare `memory_bytes` per worker.
    #[must_use]
    pub fn within(memory_bytes: u64) -> Self {
        /// The lowest memory limit: enough for the worker's stack and an object of one megabyte.
        const MIN_BYTES: u64 = 96 << 20;
        let defaults = Self::default();
        Self { memory_bytes: memory_bytes.clamp(MIN_BYTES, defaults.memory_bytes), ..defaults }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            // Kubernetes' cost budget per object is about one second on a server. Podium also runs on small boards.
            processor_time: Duration::from_secs(2),
            timeout: Duration::from_secs(30),
            // Many times the size of the largest object and its old version, each as JSON and as CEL values.
            memory_bytes: 256 << 20,
            idle: Duration::from_secs(300),
        }
    }
}

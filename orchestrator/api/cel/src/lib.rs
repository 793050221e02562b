//! Expressions in CEL, run where they can do no harm.
//!
//! ```text
//!  node: pipeline ─► Pool ── a socket each ──► up to four children (`node cel`): serve ─► language, rules
//! ```
//!
//! Users write expressions. One can take for ever, or all memory, and the parser can panic; so they are parsed and run in
//! processes that have nothing else, may do nothing else, and are ended by the kernel at their [`Limits`]. The request that a
//! child dies of is told so, and the next one gets another child. A cluster without expressions has no child.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod child;
pub mod expressions;
mod interpreter;
mod pool;
mod sandbox;
mod validation_rules;
mod wire;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use child::serve;
pub use pool::Pool;

/// The argument with which a program of ours is a child, and has to call [`serve`].
pub const ROLE: &str = "cel";

/// What expressions may cost.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Limits {
    /// Of a processor, for one request. What others take of the machine does not count.
    pub processor_time: Duration,
    /// How long a request waits for its turn, and then for its answer.
    pub patience: Duration,
    /// Of one child.
    pub memory_bytes: u64,
    /// A child that had nothing to do for so long is ended.
    pub idle: Duration,
}

impl Limits {
    /// For a machine that can spare so much memory for a child.
    #[must_use]
    pub fn within(memory_bytes: u64) -> Self {
        /// Its stack, and an object of a megabyte.
        const LEAST_BYTES: u64 = 96 << 20;
        let usual = Self::default();
        Self { memory_bytes: memory_bytes.clamp(LEAST_BYTES, usual.memory_bytes), ..usual }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            // Kubernetes' budget for an object is about one second of a server's; ours are also small boards.
            processor_time: Duration::from_secs(2),
            patience: Duration::from_secs(30),
            // The largest object and the one before it, each as JSON and as values, many times over.
            memory_bytes: 256 << 20,
            idle: Duration::from_secs(300),
        }
    }
}

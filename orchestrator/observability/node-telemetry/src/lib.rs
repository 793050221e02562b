//! A node's Prometheus metrics and log export, and the copying of its kernel log to other machines for crash diagnosis.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod crash_log;
pub mod export;
pub mod metrics;

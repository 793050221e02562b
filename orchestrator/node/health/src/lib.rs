//! Node health checks: the self-check that decides whether a newly booted OS version is kept, and the detectors of node
//! and pod problems.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod pod_monitor;
pub mod problem_detector;
pub mod self_check;

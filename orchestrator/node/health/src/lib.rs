//! The node's self-check for boot assessment, and its problem detector.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod problem_detector;
pub mod self_check;

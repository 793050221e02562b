//! The per-pod supervisor, the counterpart of containerd-shim. It is single-threaded, owns the pod's namespaces, runs
//! containers with libcontainer, logs their output and records their exits. Its API is [`podium_shim_protocol`].
//!
//! The agent decides what to start, restart, signal and remove. It also unpacks images, mounts volumes and configures
//! `/proc/<shim>/ns/net`.
//!
//! # Invariants
//!
//! - The shim outlives the agent. No client failure stops a container or its log.
//! - An exit is reported only after all of the container's processes are gone, its output is logged and the record is
//!   on disk.
//! - A container's filesystem is untrusted. No descriptor of the shim reaches a container: all are close-on-exec, and
//!   libcontainer closes the rest. The shim's socket and directory are not mounted into containers.
//! - The binary must be on a read-only filesystem, as in the image. A container's init process briefly runs it, and
//!   could otherwise be used to overwrite it.
//! - The caller must clear the environment, which the pod's pause process inherits.
//! - There is one thread, because libcontainer runs Rust code between clone and exec.
//! - A panic aborts, also in a forked child ([`abort_on_panic`]).
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod anonymous_volumes;
mod attach;
mod capabilities;
mod cgroup;
mod client;
mod confined_root;
mod container;
mod create;
mod devices;
mod exec;
mod external_runtime;
mod failure;
mod fd_leaks;
mod hooks;
mod hotplug;
mod identity;
mod launch;
mod log;
mod loopback;
mod mount_points;
mod native;
mod pause_process;
mod pod;
mod poll;
mod populate;
mod process;
mod rootfs;
mod runtime_log;
mod seccomp;
mod server;
mod spec;
mod staging;
mod sysctl;
mod terminal;
mod time;
mod uevents;
mod user_namespace;
mod workload;

pub use external_runtime::{monitor, pause};
pub use launch::{ShimError, launch};
pub use pod::SetUpError;
pub use process::abort_on_panic;

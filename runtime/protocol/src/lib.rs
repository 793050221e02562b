//! The protocol between the node's agent and a pod's shim, and the files that they share. It takes the place of the
//! CRI.
//!
//! Each pod has one shim. The agent writes [`PodConfig`] to [`paths::pod_config`], runs `shim --dir <dir>` and waits
//! for it to exit. Status 0 means that the shim has daemonized (a child of PID 1, in its own session) and that
//! [`paths::socket`] accepts connections. Otherwise stderr has the reason.
//!
//! A connection carries frames ([`frame`]). Each [`Request`] gets one [`Reply`], in order. Two requests take over the
//! connection, and nothing may be sent after them:
//!
//! - [`Request::Subscribe`] returns [`Reply::Status`], then one [`Reply::Event`] per change. There is no gap between
//!   them, so a restarted agent misses nothing.
//! - [`Request::Exec`] returns [`Reply::ExecStarted`], then [`Reply::ExecExited`]. Closing the connection earlier kills
//!   the process.
//!
//! The reply to a [`Request::Create`] that populates volumes waits for the copy. Nothing may be sent meanwhile.
//!
//! # Files and cgroups
//!
//! - `<dir>/pod.bin`: the `PodConfig`.
//! - `<dir>/shim.sock`, `shim.pid` and `shim.log`: the shim's socket, PID and error log.
//! - `<dir>/containers/<id>/exit`: the `ExitRecord`. It is written before clients are notified, and outlives the shim.
//! - `/sys/fs/cgroup<cgroup>/`: the pod's cgroup, which the shim creates, with the children `shim` and one per
//!   container.
//!
//! If the shim dies, nothing records the exits of its containers. The agent detects this from end-of-file or a failed
//! connection, and writes to the pod's `cgroup.kill`. Containers without an exit record then count as killed (137).
//! Mounts disappear with the shim's mount namespace.
//!
//! # Blocking and async callers
//!
//! [`client::Client`] blocks. Async callers can run it on a blocking thread, which suits exec with its file
//! descriptors. For long-lived subscriptions, which carry none, they can use [`frame::encode`] and [`frame::Decoder`]
//! on a non-blocking socket.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

pub mod cgroup;
#[cfg(target_os = "linux")]
pub mod client;
mod config;
pub mod exec_overrides;
#[cfg(target_os = "linux")]
pub mod frame;
pub mod paths;
pub mod record;
pub mod runtimes;
mod status;

pub use config::{
    Capabilities, CharDevice, ContainerConfig, CpuQuota, Device, ExecConfig, Hook, InitialContent,
    LogLimits, Mount, POD_IDS, POPULATED_DIRECTORY, PodConfig, Population, Propagation, Resources,
    RunAs, Seccomp, Security, Stdio, TerminalSize, cpu_quota, cpu_weight,
};
pub use status::{
    ContainerState, ContainerStatus, Event, ExecExit, ExitRecord, Failure, FailureKind, PodStatus,
    Reply, Request, User, WallTime,
};

//! Node agent (the counterpart of the kubelet). Executes the commands of the pure pod state machine ([`podium_pod_lifecycle`]).
//!
//! The agent receives the pods bound to this node as [`Change`]s, passes them to [`podium_pod_lifecycle::NodePods`], executes the resulting
//! commands, and reports statuses and Events. It starts and controls one shim (supervisor process) per pod, pulls images, prepares volumes,
//! files and environments, runs probes and hooks, and serves logs and exec streams.
//!
//! Out of scope: decisions (the state machine), namespaces and processes (the shim), packets (the data path, through [`PodNetwork`]), and
//! API access (the node implements [`StatusSink`], [`EventSink`] and [`ObjectReader`]).
//!
//! # Invariants
//!
//! - The agent may be killed at any point. Its state is in the pod records, the shims or the API, and [`Agent::start`] recovers it before
//!   handling the first change.
//! - Setup and teardown commands of one pod run sequentially. Different pods run concurrently, within the limits of [`AgentConfig`].
//! - If a shim dies, all processes of its pod are killed before any container restarts.
//! - Removal never crosses a mount point (`remove_dir`), and every mount is recorded first (`volumes`, `volume_manager`).

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod adopt;
mod agent;
mod certificates;
mod cgroup;
mod config;
mod container;
mod deadline;
mod devices;
mod dial;
mod disk_usage;
mod dns;
mod downward_api;
mod env;
mod evictions;
mod exec;
mod hooks;
mod host;
mod http;
mod huge_pages;
mod interface;
mod logs;
mod memory_eviction;
mod mounts;
mod node;
mod plugin_watcher;
mod pod;
mod pod_cleanup;
mod pods;
mod port_forward;
mod probes;
mod records;
mod remove_dir;
mod runtime_class;
mod sandbox;
mod shim;
mod signals;
mod stats;
mod status_reporter;
mod streams;
mod termination_message;
mod tokens;
mod user_namespaces;
mod volume_manager;
mod volumes;

pub use agent::{Agent, AgentError};
pub use config::{AgentConfig, Reserved};
pub use devices::DeviceResource;
pub use host::AgentEnv;
pub use interface::{
    BoxFuture, CertificateError, CertificateSource, Change, EventSink, ImageError, ImageStore,
    LaunchError, NetworkError, ObjectReader, PodCertificateParams, PodNetwork, PodRef, PodToken,
    PodTokenRequest, PulledImage, ServiceAddress, ShimLauncher, SignerResponse, SinkError,
    StatusSink, SubmittedRequest, TokenError, TokenSource,
};
pub use logs::entry::Entry as LogEntry;
pub use logs::{LogError, LogOptions, LogOrigin, LogStream};
pub use node::{NodeFacts, NodePressure};
pub use podium_shim_protocol::CharDevice;
pub use runtime_class::runtime_handlers;
pub use sandbox::ProcessLauncher;
pub use stats::inventory::PodInventory;
pub use streams::{
    ExecExit, ExecOptions, ExecSession, Input, Output, Resizer, StreamError, TerminalSize,
};
pub use volume_manager::bind_mount::{bind_mount, is_mount_point, unmount_all};
pub use volume_manager::driver::{
    AccessMode, BuiltInDrivers, DriverError, NodeVolume, PublishRequest, UsageAmounts,
    VolumeDriver, VolumeLocation, VolumeUsage,
};
pub use volume_manager::usage::PodVolumeUsage;
pub use volume_manager::{StorageApi, StorageError};

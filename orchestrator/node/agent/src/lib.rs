//! Node agent (the counterpart of the kubelet). Executes the commands of the pure pod state machine
//! ([`podium_pod_lifecycle`]).
//!
//! The agent receives the pods bound to this node as [`Change`]s, passes them to [`podium_pod_lifecycle::NodePods`],
//! executes the resulting commands, and reports statuses and Events. It starts and controls one shim (supervisor
//! process) per pod, pulls images, prepares volumes, files and environments, runs probes and hooks, and serves logs and
//! exec streams.
//!
//! Out of scope: decisions (the state machine), namespaces and processes (the shim), packets (the data path, through
//! [`PodNetwork`]), and API access (the node implements [`StatusSink`], [`EventSink`] and [`ObjectReader`]).
//!
//! # Invariants
//!
//! - The agent may be killed at any point. Its state is in the pod records, the shims or the API, and [`Agent::start`]
//!   recovers it before handling the first change.
//! - Setup and teardown commands of one pod run sequentially. Different pods run concurrently, within the limits of
//!   [`AgentConfig`].
//! - If a shim dies, all processes of its pod are killed before any container restarts.
//! - Removal never crosses a mount point (`filesystem::remove_dir`), and every mount is recorded first (`volumes`,
//!   `volume_manager`).

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod agent;
mod config;
mod container;
mod credentials;
mod data_disks;
mod devices;
mod dns;
mod downward_api;
mod env;
mod filesystem;
mod hooks;
mod host;
mod http;
mod interface;
mod logs;
mod node;
mod plugin_watcher;
mod pod;
mod pods;
mod probes;
mod sandbox;
mod shim;
mod shutdown;
mod stats;
mod streams;
mod termination_message;
mod volume_manager;
mod volumes;

pub use agent::{Agent, AgentError};
pub use config::{AgentConfig, Reserved};
pub use data_disks::DataDisks;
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
pub use node::{MachineInfo, NodePressure};
pub use podium_shim_protocol::CharDevice;
pub use probes::image_health::ImageHealthCheck;
pub use sandbox::ProcessLauncher;
pub use sandbox::runtime_class::runtime_handlers;
pub use stats::inventory::PodInventory;
pub use stats::writable_layer::FilesOutsideVolume;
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

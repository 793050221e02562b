//! The effects on a node: what the pure lifecycle of a pod ([`podium_pod_lifecycle`]) decides is done here.
//!
//! The agent takes the pods that are bound to this node as [`Change`]s, tells [`podium_pod_lifecycle::NodePods`] of them, carries out
//! what that commands, and reports through the sinks it was given. It starts a shim per pod and speaks the shim's protocol,
//! fetches images, makes volumes, files and environments, runs probes and hooks, reads logs and joins exec streams.
//!
//! Deliberately elsewhere: every decision (control), namespaces and processes (the shim), packets (the data path, by
//! way of [`PodNetwork`]), the API (the node adapts [`StatusSink`], [`EventSink`] and [`ObjectReader`] to it).
//!
//! # Invariants
//!
//! - The agent may be killed at any instruction: what it needs again is in the pods' records, in the shims, or in the
//!   API, and [`Agent::start`] finds it all before it takes the first change.
//! - Effects that build or take down one pod run one after the other; effects of different pods run side by side,
//!   within the bounds of [`AgentConfig`].
//! - A pod whose shim died is killed whole before anything of it is started again.
//! - Nothing is removed across a mount (`removal`), and nothing is mounted that is not on record (`volumes`, `claims`).

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod adopt;
mod agent;
mod certificates;
mod cgroup;
mod config;
mod container;
mod deadline;
mod disk_usage;
mod dns;
mod downward_api;
mod env;
mod evictions;
mod exec;
mod grpc;
mod hooks;
mod host;
mod http;
mod interface;
mod logs;
mod mounts;
mod node;
mod pod;
mod pod_cleanup;
mod pods;
mod port_forward;
mod probes;
mod records;
mod remove_dir;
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

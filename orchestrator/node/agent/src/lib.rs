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
mod claims;
mod config;
mod container;
mod deadline;
mod disk;
mod dns;
mod env;
mod evictions;
mod exec;
mod fields;
mod grpc;
mod hooks;
mod host;
mod http;
mod interface;
mod logs;
mod mounts;
mod node;
mod pod;
mod pods;
mod ports;
mod probes;
mod records;
mod remains;
mod removal;
mod reports;
mod sandbox;
mod shim;
mod signals;
mod streams;
mod termination;
mod tokens;
mod usage;
mod users;
mod volumes;

pub use agent::{Agent, AgentError};
pub use claims::bind::{bind_mount, is_mount_point, unmount_all};
pub use claims::driver::{
    Access, Amounts, BuiltInDrivers, DriverError, NodeVolume, Place, Publication, VolumeDriver,
    VolumeUsage,
};
pub use claims::usage::PodVolumeUsage;
pub use claims::{StorageApi, StorageError};
pub use config::{AgentConfig, Reserved};
pub use host::AgentEnv;
pub use interface::{
    BoxFuture, CertificateError, CertificateSource, CertificateWish, Change, EventSink,
    FiledRequest, ImageError, ImageStore, LaunchError, NetworkError, ObjectReader, PodNetwork,
    PodRef, PodToken, PulledImage, ServiceAddress, ShimLauncher, SignerAnswer, SinkError,
    StatusSink, TokenError, TokenSource, TokenWish,
};
pub use logs::entry::Entry as LogEntry;
pub use logs::{LogError, LogOptions, LogOrigin, LogStream};
pub use node::{NodeFacts, NodePressure};
pub use sandbox::ProcessLauncher;
pub use streams::{
    ExecExit, ExecOptions, ExecSession, Input, Output, Resizer, StreamError, TerminalSize,
};
pub use usage::census::Census;

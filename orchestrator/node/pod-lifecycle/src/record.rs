//! Pod state that survives a node process restart: the on-disk record (checkpoint) and the state held by the pod's shim
//! (supervisor process).
//!
//! The record is written before each run of a container starts and after it exits, so attempt numbers are never reused
//! and no exit is lost. The postcard encoding is not self-describing: never change a released variant of [`PodRecord`];
//! add a new one.

use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::Timestamp;
use podium_types::k8s::api::core::v1::Pod;
use serde::{Deserialize, Serialize};

use super::interface::{Exit, ImageInfo};

/// The versioned on-disk record of a pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PodRecord {
    V1(PodRecordV1),
}

impl PodRecord {
    /// Converts the record to the latest version.
    #[must_use]
    pub fn into_latest(self) -> PodRecordV1 {
        match self {
            Self::V1(record) => record,
        }
    }

    /// The pod's UID.
    #[must_use]
    pub fn uid(&self) -> &str {
        match self {
            Self::V1(record) => &record.uid,
        }
    }

    /// A minimal Pod with the recorded namespace, name and UID.
    #[must_use]
    pub fn object(&self) -> Pod {
        let Self::V1(PodRecordV1 { uid, namespace, name, .. }) = self;
        let mut pod = Pod::default();
        pod.metadata.uid = Some(uid.clone());
        pod.metadata.namespace = Some(namespace.clone());
        pod.metadata.name = Some(name.clone());
        pod
    }
}

/// The persistent state of a pod.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PodRecordV1 {
    /// The pod's uid.
    pub uid: String,
    /// The pod's namespace, for cleaning up when the object is gone.
    pub namespace: String,
    /// The pod's name, for cleaning up when the object is gone.
    pub name: String,
    /// When the node first saw the pod.
    pub started_at: Option<Timestamp>,
    /// The last known pod IPs.
    pub addresses: Vec<IpAddr>,
    /// Container records, keyed by name.
    pub containers: BTreeMap<String, ContainerRecord>,
}

/// The persistent state of a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ContainerRecord {
    /// The number of the attempt that was submitted to the runtime and has no recorded exit, if any.
    pub running: Option<u32>,
    /// The number of the next attempt.
    pub next: u32,
    /// True if the container has terminated and will not restart.
    pub done: bool,
    /// The termination of the latest attempt, unless a newer one is running.
    pub ended: Option<Termination>,
    /// The termination of the previous attempt.
    pub previous: Option<Termination>,
    /// The image of the latest attempt.
    pub image: Option<ImageInfo>,
    /// The current restart backoff delay in milliseconds, and when it was last increased.
    pub back_off: Option<(u64, Timestamp)>,
    /// True while waiting for the restart backoff. Otherwise any restart is immediate.
    pub crash_looping: bool,
}

/// The termination of one instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Termination {
    pub attempt: u32,
    pub exit: Exit,
    /// The reason shown in the status.
    pub reason: String,
}

/// The state of a pod's sandbox when the node process starts.
#[derive(Debug, Clone, Default)]
pub struct Sandbox {
    /// True if the shim is running and responds.
    pub alive: bool,
    /// All container instances in the shim's directory.
    pub instances: BTreeMap<super::Instance, InstanceState>,
}

/// The state of a container instance in the pod's shim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InstanceState {
    /// Created but not started.
    Created,
    Running {
        /// The process start time.
        started_at: Timestamp,
    },
    Exited(Exit),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_record_format_matches_its_fixtures() {
        podium_formats::Format::new("pod-record", 1).postcard::<PodRecord>("record").check();
    }
}

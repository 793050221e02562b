//! Input events and output commands of the pod state machine.
//!
//! Every command is idempotent, because a restarted node reissues commands that may not have finished. Results arrive
//! later, as the events named in each command's documentation. [`PodCommand::dispatch`](super::PodCommand::dispatch)
//! defines the ordering.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use podium_types::Severity;
use podium_types::k8s::api::core::v1::{Pod, PodStatus};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::admission::Rejection;
use super::record::PodRecord;

/// One run of a container. The attempt number counts from 0 and never decreases, so it is also the restart count.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Instance {
    /// The container's name in the pod's spec.
    pub container: String,
    /// The number of earlier instances of this container, which is its restart count.
    pub attempt: u32,
}

impl Instance {
    /// Returns the instance's runtime ID of 64 hexadecimal digits. Monitoring tools use it to match a container's
    /// `containerID`, log symlink and cgroup.
    #[must_use]
    pub fn runtime_id(&self, pod_uid: &str) -> String {
        let digest = Sha256::digest(format!("{pod_uid}.{self}"));
        let digits = digest.iter().flat_map(|byte| [byte >> 4, byte & 15]);
        digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
    }

    /// The ID of this instance in its pod's shim. It is unique within the pod, readable in a directory listing, and at
    /// most 64 bytes long. Long container names are truncated and get a hash to keep them distinct.
    #[must_use]
    pub fn id(&self) -> String {
        let attempt = self.attempt;
        if self.container.len() <= LONGEST_NAME_IN_ID {
            return format!("{}.{attempt}", self.container);
        }
        let digest = Sha256::digest(self.container.as_bytes());
        let hash = hex::encode(&digest[..4]);
        let head: String = self.container.chars().take(LONGEST_NAME_IN_ID - 9).collect();
        format!("{head}-{hash}.{attempt}")
    }
}

/// Maximum length of the container name in an instance ID: the ID's 64 bytes, minus a dot and the ten digits of the
/// largest attempt number.
const LONGEST_NAME_IN_ID: usize = 53;

impl fmt::Display for Instance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.container, self.attempt)
    }
}

/// Metadata of a container image on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageInfo {
    /// The reference as the pod's spec gives it.
    pub requested: String,
    /// The full reference as the status shows it, for example `docker.io/library/busybox:latest`.
    pub name: String,
    /// The reference by digest as the status shows it in `imageID`.
    pub id: String,
    /// The image's compressed size, as the registry reports it.
    pub size_bytes: u64,
}

/// The exit status of a container instance, as recorded by the pod's shim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// The exit code; 128 plus the signal's number if a signal ended it.
    pub code: i32,
    /// Whether the kernel killed the container for exceeding its memory limit.
    pub oom_killed: bool,
    /// The process start time.
    pub started_at: Option<Timestamp>,
    /// The time when the process was reaped.
    pub finished_at: Timestamp,
    /// The termination message, read from the message file or the log and truncated to the size limit.
    pub message: Option<String>,
}

/// The type of a container probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ProbeKind {
    /// Holds back the liveness and readiness probes until it has succeeded once.
    Startup,
    /// Restarts the container when it fails.
    Liveness,
    /// Decides whether the container is ready.
    Readiness,
}

impl ProbeKind {
    /// The word that starts the message of an `Unhealthy` event.
    #[must_use]
    pub fn title(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Liveness => "Liveness",
            Self::Readiness => "Readiness",
        }
    }
}

/// The result of one probe run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeOutcome {
    Success,
    /// The probe passed, and this message is reported as an Event.
    Warning(String),
    /// The probe failed or timed out, with details.
    Failure(String),
    /// The probe could not be run. This counts as neither success nor failure.
    Unknown(String),
}

/// The type of a lifecycle hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Hook {
    /// Runs right after the container starts. The container is not ready until the hook has finished.
    PostStart,
    /// Runs before the stop signal, within the grace period.
    PreStop,
}

/// The cause of a failed image pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PullFailure {
    /// The reference cannot be parsed.
    InvalidName,
    /// A registry or content error, or a full disk.
    Failed,
}

/// The stage at which a container start failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartStage {
    /// Building the configuration failed, for example because of a missing ConfigMap or an invalid user.
    Config,
    /// The runtime could not create the container, so no instance exists.
    Create,
    /// The container was created, but its process could not start. The instance has terminated.
    Start,
}

/// An input to a pod's state machine.
#[derive(Debug, Clone)]
pub enum PodEvent {
    /// The current Pod object.
    Desired(Arc<Pod>),
    /// The Pod no longer exists in the API.
    Removed,
    /// A referenced ConfigMap or Secret was created or updated. Volumes are refreshed, and waiting steps retry
    /// immediately.
    ReferencesChanged,
    /// A timer may have expired; see [`PodLifecycle::next_wake`](super::PodLifecycle::next_wake).
    Tick,
    /// The node is shutting down: stop all containers within `limit`, but keep the Pod object.
    NodeStopping {
        /// The maximum grace period for any container.
        limit: Duration,
    },
    /// The pod is evicted immediately. The Pod object remains, in phase Failed with this reason. See
    /// [`crate::eviction`].
    Evicted(Rejection),
    /// The node's admission result for the [requested resize](super::PodLifecycle::requested_resize).
    ResizeAdmission(Result<(), Rejection>),
    /// The result of [`PodCommand::Resize`], with the cause if it failed.
    Resized(Result<(), String>),
    /// [`PodCommand::Persist`] failed.
    PersistFailed,
    /// [`PodCommand::PrepareVolumes`] succeeded.
    VolumesReady,
    /// [`PodCommand::PrepareVolumes`] failed.
    VolumesFailed {
        /// The volume and the cause of the failure, for the Kubernetes Event.
        message: String,
    },
    /// [`PodCommand::PrepareVolumes`] failed because the pod's devices, which are prepared after its volumes, are not
    /// ready.
    DevicesFailed {
        /// The reason of the Event.
        reason: &'static str,
        /// The cause of the failure, for the Kubernetes Event.
        message: String,
    },
    /// [`PodCommand::PrepareVolumes`] failed because a volume is not attached to the node.
    VolumesNotAttached {
        /// The cause of the failure, for the Kubernetes Event.
        message: String,
    },
    /// [`PodCommand::StartSandbox`] succeeded.
    SandboxStarted,
    /// [`PodCommand::StartSandbox`] failed.
    SandboxFailed {
        /// The cause of the failure, for the Kubernetes Event.
        message: String,
    },
    /// The pod's shim has died, and with it every process of the pod. Container exits that the shim had recorded are
    /// delivered before this event.
    SandboxLost,
    /// [`PodCommand::AttachNetwork`] succeeded.
    NetworkAttached {
        /// The pod's addresses, the primary first. For a `hostNetwork` pod, these are the node's.
        addresses: Vec<IpAddr>,
    },
    /// The node's addresses changed.
    NodeAddressesChanged {
        /// See [`crate::Settings::host_addresses`].
        addresses: Vec<IpAddr>,
    },
    /// [`PodCommand::AttachNetwork`] failed.
    NetworkFailed {
        /// The cause of the failure, for the Kubernetes Event.
        message: String,
    },
    /// The result of [`PodCommand::InspectImage`].
    ImageInspected {
        container: String,
        /// The image, if it is completely present.
        found: Option<ImageInfo>,
    },
    /// [`PodCommand::PullImage`] succeeded.
    ImagePulled {
        container: String,
        image: ImageInfo,
        /// The pull duration.
        took: Duration,
    },
    /// [`PodCommand::PullImage`] failed.
    ImagePullFailed {
        container: String,
        failure: PullFailure,
        /// The cause of the failure, for the pod status and the Kubernetes Event.
        message: String,
    },
    /// [`PodCommand::RunInstance`] has created the container.
    InstanceCreated(Instance),
    /// [`PodCommand::RunInstance`] has started the container that it created.
    InstanceStarted {
        instance: Instance,
        /// The process start time.
        started_at: Timestamp,
    },
    /// [`PodCommand::RunInstance`] failed.
    StartFailed {
        instance: Instance,
        stage: StartStage,
        /// The cause of the failure, for the pod status and the Kubernetes Event.
        message: String,
    },
    /// A container instance exited.
    InstanceExited { instance: Instance, exit: Exit },
    /// The result of [`PodCommand::RunHook`].
    HookFinished {
        instance: Instance,
        hook: Hook,
        /// Success, or the reason why the hook failed.
        result: Result<(), String>,
    },
    /// The result of [`PodCommand::RunProbe`].
    ProbeFinished { instance: Instance, probe: ProbeKind, outcome: ProbeOutcome },
    /// [`PodCommand::WithdrawEndpoint`] has finished.
    EndpointWithdrawn,
    /// [`PodCommand::StopSandbox`] succeeded.
    SandboxStopped,
    /// [`PodCommand::DetachNetwork`] succeeded.
    NetworkDetached,
    /// [`PodCommand::RemoveVolumes`] succeeded.
    VolumesRemoved,
    /// A teardown command failed; it is repeated later.
    TeardownFailed {
        /// The cause of the failure, for the Kubernetes Event.
        message: String,
    },
}

/// A Kubernetes Event to record for the pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LifecycleEvent {
    /// Normal or Warning.
    pub severity: Severity,
    /// The machine-readable CamelCase reason.
    pub reason: String,
    /// The human-readable message.
    pub message: String,
    /// The part of the pod that the Event concerns, such as `spec.containers{name}`.
    pub field_path: Option<String>,
}

/// An effect that a pod's state machine requests.
#[derive(Debug, Clone)]
pub enum PodCommand {
    /// Write the pod's on-disk record durably before any later command starts. Yields [`PodEvent::PersistFailed`] on
    /// error.
    Persist(Box<PodRecord>),
    /// Set up all of the pod's volumes. Yields [`PodEvent::VolumesReady`] or [`PodEvent::VolumesFailed`].
    PrepareVolumes,
    /// Refresh volumes that project API objects. If an object is missing, its files keep their last content.
    RefreshVolumes,
    /// Start the pod's shim unless it is running. Yields [`PodEvent::SandboxStarted`] or [`PodEvent::SandboxFailed`].
    StartSandbox,
    /// Attach the sandbox to the pod network if needed. Yields [`PodEvent::NetworkAttached`] or
    /// [`PodEvent::NetworkFailed`].
    AttachNetwork,
    /// Check whether the image is present. Yields [`PodEvent::ImageInspected`].
    InspectImage {
        container: String,
        /// The image reference from the pod spec.
        image: String,
    },
    /// Pull the image from its registry. Yields [`PodEvent::ImagePulled`] or [`PodEvent::ImagePullFailed`].
    PullImage {
        container: String,
        /// The image reference from the pod spec.
        image: String,
    },
    /// Create and start the container instance, skipping the steps that the shim has already done. Yields
    /// [`PodEvent::InstanceCreated`] and [`PodEvent::InstanceStarted`], or [`PodEvent::StartFailed`], or
    /// [`PodEvent::InstanceExited`] if it has already exited.
    RunInstance(Instance),
    /// Apply the resources of [the pod](super::PodLifecycle::pod) to the sandbox and these container instances. Yields
    /// [`PodEvent::Resized`].
    Resize(Vec<Instance>),
    /// Run the lifecycle hook. Yields [`PodEvent::HookFinished`].
    RunHook { instance: Instance, hook: Hook },
    /// Run the probe once. Yields [`PodEvent::ProbeFinished`].
    RunProbe { instance: Instance, probe: ProbeKind },
    /// Send the stop signal to the container instance's init process. The exit arrives as [`PodEvent::InstanceExited`].
    StopInstance {
        instance: Instance,
        /// Send SIGKILL to all of the container's processes instead of the stop signal.
        force: bool,
    },
    /// Clean up an exited instance, keeping its log.
    RemoveInstance(Instance),
    /// Wait until every node has removed the pod from its Service endpoints. Yields [`PodEvent::EndpointWithdrawn`].
    WithdrawEndpoint,
    /// Kill the sandbox's remaining processes and stop the shim. Yields [`PodEvent::SandboxStopped`].
    StopSandbox,
    /// Detach the sandbox from the pod network. Yields [`PodEvent::NetworkDetached`].
    DetachNetwork,
    /// Unmount and delete the volumes. Yields [`PodEvent::VolumesRemoved`].
    RemoveVolumes,
    /// Write the status to the API.
    ReportStatus(Box<PodStatus>),
    /// Record an Event.
    Record(LifecycleEvent),
    /// Delete the Pod object after teardown. Repeated until [`PodEvent::Removed`] arrives.
    DeleteObject,
    /// Delete the pod's record and archive its logs. This is the last command.
    Forget,
}

//! Requests, replies and events of the shim protocol.

use serde::{Deserialize, Serialize};

use crate::{CharDevice, ContainerConfig, ExecConfig, TerminalSize};

/// A request to a shim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Get the pod's status. Answered by [`Reply::Status`].
    Status,
    /// Like `Status`, but every later change also follows as a [`Reply::Event`].
    Subscribe,
    /// Create a container, whose init process waits for `Start`. Answered by [`Reply::Created`].
    Create(Box<ContainerConfig>),
    /// Start a created container. Answered by [`Reply::Done`].
    Start { id: String },
    /// Signal a container's init process. Answered by [`Reply::Done`], even if it has exited.
    Signal {
        id: String,
        /// The signal's number.
        signal: i32,
        /// Kill every process of the container, instead of signalling only its init process. `signal` must then be 9.
        all: bool,
    },
    /// Remove the mounts, cgroup and files of an unstarted or exited container, but keep its exit record and log.
    /// Answered by [`Reply::Done`], even for an unknown container.
    Remove { id: String },
    /// Run a process in a running container. Answered by [`Reply::ExecStarted`], later [`Reply::ExecExited`].
    Exec(ExecConfig),
    /// Set the size of a container's terminal. Answered by [`Reply::Done`].
    Resize { id: String, size: TerminalSize },
    /// Kill all containers. Answered by [`Reply::Done`] once the signals are sent; the exits follow as events.
    StopPod,
    /// Exit the shim. Rejected with [`FailureKind::WrongState`] while a container runs. Answered by [`Reply::Done`].
    Shutdown,
    /// Attach to a container. The request carries descriptors for standard input, output and error, which may be
    /// `/dev/null` and are made non-blocking. A slow reader blocks the container's output, and is detached after
    /// reading nothing for minutes. Answered by [`Reply::Done`]; the attachment ends with the connection or the
    /// container.
    Attach { id: String },
    /// Replace the devices that a container has besides [`ContainerConfig::devices`]. The first such request must
    /// precede `Start`. Descriptors that are open stay usable. Answered by [`Reply::Done`], even if the container has
    /// exited.
    SetDevices { id: String, devices: Vec<CharDevice> },
}

/// A shim's reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Success, with no data.
    Done,
    Status(PodStatus),
    /// The container was created.
    Created {
        /// The PID of its init process, in the node's namespace.
        pid: i32,
    },
    /// The exec'd process has started. With a terminal, the reply carries the master side.
    ExecStarted {
        /// The PID in the node's namespace.
        pid: i32,
    },
    /// A process started by `Exec` has ended.
    ExecExited(ExecExit),
    Event(Event),
    Failed(Failure),
}

/// The status of a pod, as its shim reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodStatus {
    /// The pod's UID, by which the agent detects a shim directory that belongs to another pod.
    pub uid: String,
    /// The shim's PID. `/proc/<pid>/ns/net` is the pod's network namespace.
    pub pid: i32,
    /// The containers in creation order, including exited ones until they are removed.
    pub containers: Vec<ContainerStatus>,
}

/// The status of a container, as its shim reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerStatus {
    /// [`ContainerConfig::id`].
    pub id: String,
    /// [`ContainerConfig::name`].
    pub name: String,
    /// [`ContainerConfig::attempt`].
    pub attempt: u32,
    pub state: ContainerState,
    pub created_at: WallTime,
    /// Bytes of output that could not be logged, for instance because the disk was full.
    pub log_bytes_lost: u64,
    /// The user that the init process was started as.
    pub user: User,
}

/// A process's user and groups, as IDs inside the container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The user ID.
    pub uid: u32,
    /// The primary group.
    pub gid: u32,
    /// The supplementary groups, including the primary one.
    pub groups: Vec<u32>,
}

/// A container's lifecycle state, which only moves forward.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerState {
    /// The init process is waiting for `Start`.
    Created {
        pid: i32,
    },
    Running {
        pid: i32,
        started_at: WallTime,
    },
    /// All of the container's processes have exited, its output is logged, and its exit record is on disk.
    Exited(ExitRecord),
}

/// A container's exit status, as stored in [`crate::paths::exit_record`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    /// The exit code; 128 + the signal's number if a signal ended it.
    pub code: i32,
    /// The terminating signal.
    pub signal: Option<i32>,
    /// Whether the container was OOM-killed: its cgroup's `oom_kill` counter rose and its init process died of SIGKILL.
    pub oom_killed: bool,
    /// The start time. `None` if the container never started.
    pub started_at: Option<WallTime>,
    /// The exit time of the init process.
    pub finished_at: WallTime,
}

/// The exit status of an exec'd process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecExit {
    /// The exit code; 128 + the signal's number if a signal ended it.
    pub code: i32,
    /// The terminating signal.
    pub signal: Option<i32>,
}

/// A change in a pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// A container was created, started or exited.
    Changed(ContainerStatus),
    /// A container was removed.
    Removed { id: String },
}

/// A failed request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub kind: FailureKind,
    /// A one-line message for users.
    pub message: String,
}

/// The class of a failure, which determines the agent's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureKind {
    /// No such container.
    NotFound,
    /// The container exists already.
    AlreadyExists,
    /// The container's state does not allow the request.
    WrongState,
    /// The configuration can never work (a bad user, capability, path or value): `CreateContainerConfigError`.
    InvalidConfig,
    /// `runAsNonRoot` is set and the user is 0: `CreateContainerConfigError`.
    WouldRunAsRoot,
    /// The command is missing or not executable: `RunContainerError`, or exit code 126 or 127 for an exec request.
    CannotExecute,
    /// A system error that may be transient: `CreateContainerError`.
    System,
    /// The command exists, but may not be executed.
    ExecuteDenied,
}

/// Wall-clock time since 1970-01-01T00:00:00Z.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WallTime {
    /// Seconds; negative before 1970.
    pub seconds: i64,
    /// Nanoseconds within the second, 0 to 999,999,999.
    pub nanoseconds: u32,
}

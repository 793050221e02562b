//! Paths of the files in a pod's directory, which the node agent and the pod's shim (supervisor process) share.

use std::path::{Path, PathBuf};

/// The path of the pod's configuration file.
#[must_use]
pub fn pod_config(dir: &Path) -> PathBuf {
    dir.join("pod.bin")
}

/// A symlink to the directory of the pod's [runtime](crate::runtimes). It is absent for the built-in runtime.
#[must_use]
pub fn runtime(dir: &Path) -> PathBuf {
    dir.join("runtime")
}

/// The path of the shim's socket.
#[must_use]
pub fn socket(dir: &Path) -> PathBuf {
    dir.join("shim.sock")
}

/// The path of the file with the shim's PID in decimal, written before the socket accepts connections. PIDs are reused,
/// so check liveness through the socket.
#[must_use]
pub fn pid_file(dir: &Path) -> PathBuf {
    dir.join("shim.pid")
}

/// The path of the shim's error log.
#[must_use]
pub fn shim_log(dir: &Path) -> PathBuf {
    dir.join("shim.log")
}

/// The path of a container's directory.
#[must_use]
pub fn container(dir: &Path, id: &str) -> PathBuf {
    dir.join("containers").join(id)
}

/// The path of a container's exit record.
#[must_use]
pub fn exit_record(dir: &Path, id: &str) -> PathBuf {
    container(dir, id).join("exit")
}

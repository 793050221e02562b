//! Pod sandbox management: starts and stops the shim (the process that owns a pod's namespaces and supervises its
//! containers), and cleans up after it.

pub(crate) mod runtime_class;
pub(crate) mod user_namespaces;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use jiff::Timestamp;
use podium_pod_lifecycle::Exit;
use podium_shim_protocol::{ExitRecord, PodConfig, WallTime, paths, record};
use podium_std_ext::format_chain;
use tokio::task::JoinError;

use crate::filesystem::mounts::{self, Mount};
use crate::filesystem::remove_dir::{self, RemovalError};
use crate::interface::{BoxFuture, LaunchError, ShimLauncher};
use crate::node::cgroup::{self, CgroupError};
use crate::shim::Shim;

/// Timeout for starting a shim. Executing it and creating its mounts take seconds under emulation.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for killed processes to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Polling interval for conditions that have no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A failure to tear down a sandbox.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SandboxError {
    #[error("{}", format_chain(.0))]
    Cgroup(#[from] CgroupError),
    #[error("timed out waiting for the pod's processes to exit after SIGKILL")]
    KillTimeout,
    #[error(transparent)]
    ListMounts(io::Error),
    #[error(transparent)]
    Removal(#[from] RemovalError),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// The production launcher, which starts shims as processes.
#[derive(Debug, Clone)]
pub struct ProcessLauncher {
    program: PathBuf,
}

impl ProcessLauncher {
    /// Creates a launcher that runs this shim executable.
    #[must_use]
    pub fn new(program: PathBuf) -> Self {
        Self { program }
    }
}

impl ShimLauncher for ProcessLauncher {
    fn launch<'a>(&'a self, dir: &'a Path) -> BoxFuture<'a, Result<(), LaunchError>> {
        Box::pin(async move {
            let mut command = tokio::process::Command::new(&self.program);
            command
                .arg("--dir")
                .arg(dir)
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::piped());
            command.kill_on_drop(true).env_clear();
            let output = tokio::time::timeout(LAUNCH_TIMEOUT, command.output())
                .await
                .map_err(|_| LaunchError("timed out waiting for the shim to start".to_owned()))?
                .map_err(|error| {
                    LaunchError(format!("cannot run {}: {error}", self.program.display()))
                })?;
            if output.status.success() {
                return Ok(());
            }
            let stderr = String::from_utf8_lossy(&output.stderr);
            Err(LaunchError(format!("the shim failed with {}: {}", output.status, stderr.trim())))
        })
    }
}

/// Terminates a pod's shim and all of its processes, in any state.
pub(crate) async fn terminate(dir: &Path, group: &Path) -> Result<(), SandboxError> {
    let shim = Shim::at(dir);
    if shim.stop_pod().await.is_ok() {
        wait_for(KILL_TIMEOUT, || async {
            shim.status().await.is_ok_and(|status| status.containers.iter().all(has_exited))
        })
        .await;
        // A shim that does not exit is killed with the cgroup.
        let _refused = shim.shutdown().await;
    }
    clear(dir, group).await
}

/// Kills a pod's remaining processes and removes the shim's files and mounts.
pub(crate) async fn clear(dir: &Path, group: &Path) -> Result<(), SandboxError> {
    cgroup::kill(group)?;
    if !wait_for(KILL_TIMEOUT, || async { !cgroup::is_populated(group) }).await {
        return Err(SandboxError::KillTimeout);
    }
    cgroup::remove(group)?;
    let dir = dir.to_owned();
    podium_tasks::spawn_blocking(move || remove_shim_files(&dir)).await?
}

/// Removes a shim's files and mounts. Blocks.
fn remove_shim_files(dir: &Path) -> Result<(), SandboxError> {
    let shim_mounts = list_shim_mounts(dir).map_err(SandboxError::ListMounts)?;
    for folder in ["containers", "shm"] {
        remove_dir::remove(&dir.join(folder), &shim_mounts)?;
    }
    // Remove the configuration last, because it proves ownership of the mounts.
    for file in [paths::socket(dir), paths::pid_file(dir), paths::pod_config(dir)] {
        let _absent = fs::remove_file(file);
    }
    Ok(())
}

/// Lists the mounts left by a killed shim. A shim in the host mount namespace mounts container roots and volumes there,
/// including host directories. The pod configuration, written before the shim started, shows whether it used that
/// namespace.
fn list_shim_mounts(dir: &Path) -> io::Result<Vec<Mount>> {
    let config: Option<PodConfig> = record::read(&paths::pod_config(dir)).ok().flatten();
    if config.is_none_or(|config| !config.host_mounts) {
        return Ok(Vec::new());
    }
    let mut shim_mounts = mounts::below(&dir.join("containers"))?;
    shim_mounts.extend(mounts::below(&dir.join("shm"))?);
    Ok(shim_mounts)
}

/// Reads the exit record of a container instance, if the shim wrote one.
pub(crate) fn recorded_exit(dir: &Path, id: &str) -> Option<ExitRecord> {
    record::read(&paths::exit_record(dir, id)).ok().flatten()
}

/// Converts an exit record for the pod state machine.
pub(crate) fn to_exit(record: &ExitRecord, message: Option<String>) -> Exit {
    Exit {
        code: record.code,
        oom_killed: record.oom_killed,
        started_at: record.started_at.map(timestamp),
        finished_at: timestamp(record.finished_at),
        message,
    }
}

/// Converts a shim's wall-clock time to a timestamp.
pub(crate) fn timestamp(time: WallTime) -> Timestamp {
    let nanoseconds = i32::try_from(time.nanoseconds).unwrap_or(0);
    Timestamp::new(time.seconds, nanoseconds).unwrap_or(Timestamp::UNIX_EPOCH)
}

fn has_exited(container: &podium_shim_protocol::ContainerStatus) -> bool {
    matches!(container.state, podium_shim_protocol::ContainerState::Exited(_))
}

/// Waits until the condition holds. Returns false if `limit` passes first.
async fn wait_for<F: Future<Output = bool>>(limit: Duration, condition: impl Fn() -> F) -> bool {
    let holds = async {
        while !condition().await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(limit, holds).await.is_ok()
}

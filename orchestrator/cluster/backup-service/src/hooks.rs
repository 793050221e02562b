//! Backup hooks: commands that run in a pod before and after its volumes are captured.

use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use podium_api::streams::{ExecExit, ExecRequest, PodStreams};
use podium_types::object;
use serde_json::Value;
use tokio::io::AsyncReadExt as _;

use super::Backups;
use super::capture::Captured;
use super::groups::uses;
use super::hook_lock::HookLock;
use super::snapshots::Source;

const BEFORE: &str = "podium.dev/pre-backup";
const AFTER: &str = "podium.dev/post-backup";
const CONTAINER: &str = "podium.dev/backup-container";
/// Enough for a database checkpoint. A hook that hangs delays the other volumes by this time.
const TIMEOUT: Duration = Duration::from_secs(300);
const STDERR_BYTES: u64 = 300;

#[derive(Debug, thiserror::Error)]
enum HookError {
    #[error("the annotation must be a JSON array of strings, such as [\"sync\"]")]
    Syntax,
    #[error("{0}")]
    Start(String),
    #[error("exit code {code}: {stderr}")]
    Exit { code: i32, stderr: String },
    #[error("it did not finish within {} s", TIMEOUT.as_secs())]
    Timeout,
}

impl Backups {
    /// Captures volumes between the hooks of those `pods` that use them. A failed hook fails the backup of these volumes.
    pub(super) async fn capture_with_hooks(
        &self,
        group: &[Source],
        mut pods: Vec<Value>,
    ) -> anyhow::Result<Captured> {
        pods.retain(|pod| {
            pod["status"]["phase"] == "Running" && group.iter().any(|source| uses(pod, source))
        });
        pods.retain(|pod| {
            [BEFORE, AFTER].iter().any(|hook| object::annotation(pod, hook).is_some())
        });
        if pods.is_empty() {
            return self.capture(group).await;
        }
        let lock = HookLock::acquire(self.store.clone()).await?;
        let (prepared, preparation) = oneshot::channel();
        let (snapshot_running, snapshot_ended) = oneshot::channel::<()>();
        let (finished, cleanup) = oneshot::channel();
        let streams = Arc::clone(&self.pods);
        // A task of its own runs the second hook even if the backup is cancelled, in which case the results have no receiver.
        podium_tasks::spawn(async move {
            let hooks = async {
                let _ = prepared.send(run_all(&*streams, &pods, BEFORE).await);
                let _ = snapshot_ended.await;
                run_all(&*streams, &pods, AFTER).await
            };
            let _ = finished.send(lock.hold(hooks).await.flatten());
        });
        let snapshot = match preparation.await? {
            Ok(()) => self.capture(group).await,
            Err(error) => Err(error),
        };
        drop(snapshot_running);
        let cleanup = cleanup.await?;
        snapshot.and_then(|snapshot| cleanup.map(|()| snapshot))
    }
}

/// Runs a hook in every pod that has it, and returns the first error.
async fn run_all(streams: &dyn PodStreams, pods: &[Value], hook: &str) -> anyhow::Result<()> {
    let mut outcome = Ok(());
    for pod in pods {
        let Some(command) = object::annotation(pod, hook) else { continue };
        let result = tokio::time::timeout(TIMEOUT, run(streams, pod, command))
            .await
            .unwrap_or(Err(HookError::Timeout));
        let result = anyhow::Context::with_context(result, || {
            format!("{hook} of pod {} failed", object::name(pod))
        });
        outcome = outcome.and(result);
    }
    outcome
}

async fn run(streams: &dyn PodStreams, pod: &Value, command: &str) -> Result<(), HookError> {
    let command = serde_json::from_str::<Vec<String>>(command)
        .ok()
        .filter(|words| !words.is_empty())
        .ok_or(HookError::Syntax)?;
    let container =
        object::annotation(pod, CONTAINER).or(pod["spec"]["containers"][0]["name"].as_str());
    let request = ExecRequest {
        container: container.unwrap_or_default().to_owned(),
        command,
        stderr: true,
        ..ExecRequest::default()
    };
    let mut session =
        streams.exec(pod, request).await.map_err(|status| HookError::Start(status.message))?;
    let mut stderr = Vec::new();
    if let Some(reader) = &mut session.stderr {
        // The exit status reports a broken connection.
        let _ = reader.take(STDERR_BYTES).read_to_end(&mut stderr).await;
        let _ = tokio::io::copy(reader, &mut tokio::io::sink()).await;
    }
    match session.exit.await {
        ExecExit::Code(0) => Ok(()),
        ExecExit::Code(code) => Err(HookError::Exit {
            code,
            stderr: String::from_utf8_lossy(&stderr).trim().to_owned(),
        }),
        ExecExit::Failed(reason) => Err(HookError::Start(reason)),
    }
}

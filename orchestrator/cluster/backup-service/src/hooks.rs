//! Backup hooks: commands that run in a pod before and after the snapshot of each of its volumes.

use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use podium_api::streams::{ExecExit, ExecRequest, PodStreams};
use podium_backup::format::VolumeKind;
use podium_store::{StoreHandle as _, View};
use podium_types::kind::resources;
use podium_types::{ObjectKey, object, storage};
use serde_json::Value;
use tokio::io::AsyncReadExt as _;

use super::Backups;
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
    /// Takes a snapshot between the hooks of the volume's pods. A failed hook fails the volume's backup.
    pub(super) async fn snapshot_with_hooks(
        &self,
        source: &Source,
    ) -> anyhow::Result<(String, String)> {
        let pods = find_pods(&self.store.local(), source)?;
        let (prepared, preparation) = oneshot::channel();
        let (snapshot_running, snapshot_ended) = oneshot::channel::<()>();
        let (finished, cleanup) = oneshot::channel();
        let streams = Arc::clone(&self.pods);
        // A task of its own runs the second hook even if the backup is cancelled, in which case nobody receives the results.
        podium_tasks::spawn(async move {
            let _ = prepared.send(run_all(&*streams, &pods, BEFORE).await);
            let _ = snapshot_ended.await;
            let _ = finished.send(run_all(&*streams, &pods, AFTER).await);
        });
        let snapshot = match preparation.await? {
            Ok(()) => self.snapshot(source).await,
            Err(error) => Err(error),
        };
        drop(snapshot_running);
        let cleanup = cleanup.await?;
        snapshot.and_then(|snapshot| cleanup.map(|()| snapshot))
    }
}

fn find_pods(view: &View, source: &Source) -> serde_json::Result<Vec<Value>> {
    let Some((namespace, claim)) =
        source.claim.split_once('/').filter(|_| source.volume.sort != VolumeKind::Snapshot)
    else {
        return Ok(Vec::new());
    };
    let mut pods = Vec::new();
    for record in view.range(&ObjectKey::prefix(&resources::PODS, Some(namespace))) {
        let pod: Value = serde_json::from_slice(&record.value)?;
        if pod["status"]["phase"] == "Running"
            && storage::claims_of(&pod).iter().any(|name| name == claim)
        {
            pods.push(pod);
        }
    }
    Ok(pods)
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

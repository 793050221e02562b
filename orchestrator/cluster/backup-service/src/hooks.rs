//! Backup hooks: commands that run in a pod before and after its volumes are captured.
//!
//! The store records each pod from before its first hook until after its second. If a voter fails in between, the
//! leader runs the second.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::channel::oneshot;
use podium_api::host_traits::{IdSource as _, SystemIds};
use podium_api::streams::{ExecExit, ExecRequest, PodStreams};
use podium_store::{Operation, StoreHandle, Transaction, TransactionId};
use podium_types::kind::resources;
use podium_types::kinds::podium::backup_plan::{
    POST_BACKUP_HOOK as AFTER, PRE_BACKUP_HOOK as BEFORE,
};
use podium_types::{ObjectKey, object};
use podium_uplink::informer::Informer;
use serde_json::Value;
use tokio::io::AsyncReadExt as _;

use super::Backups;
use super::capture::Captured;
use super::groups::uses;
use super::hook_lock::HookLock;
use super::snapshots::Source;

/// Below it, the store key of each pod that awaits its second hook. The value is the pod's UID.
pub(super) const PENDING: &str = "/backup/pending-hooks";
const CONTAINER: &str = "podium.dev/backup-container";
/// Enough for a database checkpoint. A hook that hangs delays the other volumes by this time.
const TIMEOUT: Duration = Duration::from_secs(300);
const RETRY_DELAY: Duration = Duration::from_secs(5);
const STDERR_BYTES: u64 = 300;

#[derive(Debug, thiserror::Error)]
enum HookError {
    #[error("the annotation must be a JSON array of strings, such as [\"sync\"]")]
    Syntax,
    #[error("{CONTAINER} names no container of the pod")]
    UnknownContainer,
    #[error("{0}")]
    Start(String),
    #[error("exit code {code}: {stderr}")]
    Exit { code: i32, stderr: String },
    #[error("it did not finish within {} s", TIMEOUT.as_secs())]
    Timeout,
}

impl Backups {
    /// Captures volumes between the hooks of those `pods` that use them. A failed hook fails the backup of these
    /// volumes.
    pub(super) async fn capture_with_hooks(
        &self,
        group: &[Source],
        mut pods: Vec<Value>,
    ) -> anyhow::Result<Captured> {
        pods.retain(|pod| {
            pod["status"]["phase"] == "Running"
                && !is_between_restarts(pod)
                && group.iter().any(|source| uses(pod, source))
        });
        pods.retain(|pod| {
            [BEFORE, AFTER].iter().any(|hook| object::annotation(pod, hook).is_some())
        });
        if pods.is_empty() {
            return self.capture(group).await;
        }
        let lock = HookLock::acquire(self.store.clone()).await?;
        let (mut prepared, preparation) = oneshot::channel();
        let (snapshot_running, snapshot_ended) = oneshot::channel::<()>();
        let (finished, cleanup) = oneshot::channel();
        let runner = self.build_runner();
        // A task of its own runs the second hook even if the backup is cancelled, in which case the results have no
        // receiver.
        podium_tasks::spawn(async move {
            let hooks = async {
                tokio::select! {
                    result = runner.prepare(&pods) => drop(prepared.send(result)),
                    () = prepared.cancellation() => {}
                }
                let _ = snapshot_ended.await;
                runner.finish(&pods).await
            };
            let _ = finished.send(lock.hold(hooks).await.map_err(anyhow::Error::from).flatten());
        });
        let snapshot = match preparation.await? {
            Ok(()) => self.capture(group).await,
            Err(error) => Err(error),
        };
        drop(snapshot_running);
        let cleanup = cleanup.await?;
        snapshot.and_then(|snapshot| cleanup.map(|()| snapshot))
    }

    /// Runs the second hooks that a failed voter or an unreachable machine has left out. Never returns.
    pub(super) async fn finish_pending_hooks(&self) {
        let mut changes = Informer::new(self.store.clone(), PENDING.to_owned());
        loop {
            while self.store.local().range(PENDING).next().is_none() {
                changes.next().await;
            }
            if let Err(error) = self.build_runner().finish_pending().await {
                tracing::warn!("cannot finish the hooks of an interrupted backup: {error:#}");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn build_runner(&self) -> HookRunner {
        HookRunner { store: self.store.clone(), streams: Arc::clone(&self.pods) }
    }
}

struct HookRunner {
    store: Arc<dyn StoreHandle>,
    streams: Arc<dyn PodStreams>,
}

impl HookRunner {
    /// Runs the `BEFORE` hook of each pod, after recording in the store that the pod awaits its `AFTER` hook. First
    /// checks that the `AFTER` hooks parse, and runs those that an interrupted backup has left pending.
    async fn prepare(&self, pods: &[Value]) -> anyhow::Result<()> {
        for pod in pods {
            if let Some(command) = object::annotation(pod, AFTER) {
                parse_command(command).with_context(|| describe_failure(pod, AFTER))?;
            }
        }
        // It may fail because the interrupted backup never ran the first hook.
        if let Err(error) = self.finish(pods).await {
            tracing::warn!("cannot finish the hooks of an interrupted backup: {error:#}");
        }
        for pod in pods {
            self.write(Operation::Put {
                key: format_key(pod).into(),
                value: object::uid(pod).to_owned().into(),
            })
            .await?;
            self.run_hook(pod, BEFORE).await.with_context(|| describe_failure(pod, BEFORE))?;
        }
        Ok(())
    }

    /// Runs the `AFTER` hook in each of these pods that the store records as awaiting it, and returns the first error.
    /// The record stays if the hook could not be started, so that it is tried again.
    async fn finish(&self, pods: &[Value]) -> anyhow::Result<()> {
        let view = self.store.local();
        let mut outcome = Ok(());
        for pod in pods {
            let key = format_key(pod);
            if view.get(&key).is_none_or(|record| record.value != object::uid(pod)) {
                continue;
            }
            let result = self.run_hook(pod, AFTER).await;
            if !matches!(result, Err(HookError::Start(_))) {
                outcome = outcome.and(self.write(Operation::Delete { key: key.into() }).await);
            }
            outcome = outcome.and(result.with_context(|| describe_failure(pod, AFTER)));
        }
        outcome
    }

    async fn finish_pending(&self) -> anyhow::Result<()> {
        let lock = HookLock::acquire(self.store.clone()).await?;
        lock.hold(async { self.finish(&self.list_pending_pods().await?).await }).await?
    }

    /// Lists the running pods that await their `AFTER` hook, and deletes the records of those that have ended.
    async fn list_pending_pods(&self) -> anyhow::Result<Vec<Value>> {
        let view = self.store.read().await?;
        let records: Vec<_> = view.range(PENDING).cloned().collect();
        let mut pods = Vec::new();
        for record in records {
            let key = record.key.strip_prefix(PENDING).and_then(ObjectKey::parse);
            match key.and_then(|key| super::read_object::<Value>(&view, &key)) {
                Some(pod)
                    if record.value == object::uid(&pod) && pod["status"]["phase"] == "Running" =>
                {
                    pods.push(pod);
                }
                Some(_) | None => self.write(Operation::Delete { key: record.key.clone() }).await?,
            }
        }
        Ok(pods)
    }

    /// Returns once the local state has the change.
    async fn write(&self, operation: Operation) -> anyhow::Result<()> {
        let id = TransactionId(SystemIds.random());
        self.store
            .submit(Transaction { id, guards: Vec::new(), operations: vec![operation] })
            .await?;
        self.store.read().await?;
        Ok(())
    }

    async fn run_hook(&self, pod: &Value, hook: &str) -> Result<(), HookError> {
        let Some(command) = object::annotation(pod, hook) else { return Ok(()) };
        tokio::time::timeout(TIMEOUT, run(&*self.streams, pod, command))
            .await
            .unwrap_or(Err(HookError::Timeout))
    }
}

fn choose_container(pod: &Value) -> Option<&str> {
    object::annotation(pod, CONTAINER).or(pod["spec"]["containers"][0]["name"].as_str())
}

/// Whether the hooks' container has crashed. It then writes nothing, and no command can run in it.
fn is_between_restarts(pod: &Value) -> bool {
    let lists = ["containerStatuses", "initContainerStatuses"].into_iter();
    let mut statuses = lists.flat_map(|list| object::list_at(pod, &["status", list]));
    statuses.any(|status| {
        status["name"].as_str() == choose_container(pod) && status["state"]["running"].is_null()
    })
}

fn format_key(pod: &Value) -> String {
    format!("{PENDING}{}", object::key_of(resources::PODS, pod).storage_key())
}

fn describe_failure(pod: &Value, hook: &str) -> String {
    format!("{hook} of pod {} failed", object::name(pod))
}

fn parse_command(text: &str) -> Result<Vec<String>, HookError> {
    match serde_json::from_str::<Vec<String>>(text) {
        Ok(words) if !words.is_empty() => Ok(words),
        Ok(_) | Err(_) => Err(HookError::Syntax),
    }
}

/// Executes a hook's command in the annotated container of a pod, or else in its first. A failure includes the start of
/// stderr.
async fn run(streams: &dyn PodStreams, pod: &Value, command: &str) -> Result<(), HookError> {
    let command = parse_command(command)?;
    let container = choose_container(pod);
    let mut containers = ["containers", "initContainers"]
        .into_iter()
        .flat_map(|list| object::list_at(pod, &["spec", list]));
    if !containers.any(|candidate| candidate["name"].as_str() == container) {
        return Err(HookError::UnknownContainer);
    }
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

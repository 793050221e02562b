//! Controller for the BackupPlan object, which holds the backup schedule and destination. The leader runs the scheduled jobs one at a time
//! and reports the results in the plan's status.
//!
//! # Single writer
//!
//! A backup reuses chunks in the bucket, and pruning deletes chunks that no root (a backup's top-level object) references, so the two must
//! never overlap. The leader first sets `writing` in the status, and confirms its leadership before it writes a root or deletes anything. A
//! leader that finds `writing` set waits until the previous leader's last request has ended.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::BoxFuture;
use podium_backup::format::BackupManifest;
use podium_backup::schedule::{self, Job, JobOutcome, NextAction};
use podium_backup::{Bucket, Key, Reader, Writer, count_since, prunable};
use podium_node_common::http_client;
use podium_store::{LeaderState, StoreHandle, View};
use podium_types::kind::resources;
use podium_types::kinds::podium::backup_plan::BackupPlan;
use podium_types::{ObjectKey, Step, namespace, time};
use podium_uplink::informer::Informer;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{Backups, key, object, plan_key, plan_of, status_error};

/// Maximum sleep between schedule checks, because the clock may be stepped during a wait.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// Retry delay after a store error.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Number of backup objects deleted concurrently between two checks that this member is still the leader.
const DELETE_BATCH: usize = 16;

impl Backups {
    /// Reconciles the BackupPlan whenever this member is the leader.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.clean_up().await;
            loop {
                let standing = self.store.standing();
                tokio::select! {
                    () = self.lead(standing), if standing.leads => {}
                    _ = self.store.standing_other_than(standing) => {}
                }
                if standing.leads {
                    self.clean_up().await;
                }
            }
        })
    }

    async fn lead(&self, standing: LeaderState) {
        let mut follower = Informer::new(self.store.clone(), plan_key().storage_key());
        follower.next().await;
        self.clean_up().await;
        loop {
            let pause = self.step(standing).await.unwrap_or_else(|error| {
                tracing::warn!("cannot reconcile the BackupPlan, retrying: {error:#}");
                Some(RETRY_DELAY)
            });
            tokio::select! {
                _ = follower.next() => {}
                () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            }
        }
    }

    /// Runs a BackupPlan job if one is due. Returns how long to sleep if the plan does not change.
    async fn step(&self, standing: LeaderState) -> anyhow::Result<Option<Duration>> {
        if plan_of(&self.store.local()).is_none() {
            return Ok(None);
        }
        let Some(plan) = plan_of(&self.confirm(standing).await?) else { return Ok(None) };
        let now = self.pipeline.now().wall;
        let job = match schedule::next(&plan, now) {
            NextAction::Do(job) => job,
            NextAction::Wait(until) => {
                return Ok(until
                    .map(|until| until.duration_since(now).unsigned_abs().min(RESYNC_INTERVAL)));
            }
        };
        let mut latest = None;
        let ended = match job {
            Job::Backup => {
                if plan.status.writing {
                    sleep(Bucket::REQUEST_TIMEOUT.saturating_mul(2)).await;
                }
                self.patch_status(&plan, json!({"writing": true}), standing).await?;
                self.back_up(&plan, standing, &mut latest).await
            }
            Job::Rehearsal => self.rehearse(&plan).await,
            Job::Workers => self.supply_workers().await,
        };
        let ending = ended.unwrap_or_else(|error| JobOutcome::Failed(format!("{error:#}")));
        tracing::info!(?job, ?ending, "BackupPlan job finished");
        let mut status = schedule::after(&plan, job, &ending, self.pipeline.now().wall);
        status.latest = latest.unwrap_or(status.latest);
        status.writing &= job != Job::Backup;
        self.patch_status(&plan, json!(status), standing).await?;
        Ok(Some(Duration::ZERO))
    }

    /// Returns the current state if this member is still the leader in the same term.
    async fn confirm(&self, standing: LeaderState) -> anyhow::Result<View> {
        let view = self.store.read().await?;
        ensure!(self.store.standing() == standing, "this machine is no longer the leader");
        Ok(view)
    }

    async fn patch_status(
        &self,
        plan: &BackupPlan,
        status: Value,
        standing: LeaderState,
    ) -> anyhow::Result<()> {
        self.confirm(standing).await?;
        let patch = json!({"metadata": {"uid": plan.metadata.uid}, "status": status});
        let step = Step::Patch { key: plan_key(), subresource: Some("status"), patch };
        self.call(step).await.map(drop).map_err(status_error)
    }

    async fn back_up(
        &self,
        plan: &BackupPlan,
        standing: LeaderState,
        latest: &mut Option<String>,
    ) -> anyhow::Result<JobOutcome> {
        let (key, bucket) = self.bucket(plan)?;
        let (reader, mut writer) =
            (Reader { key: &key, storage: &bucket }, Writer::new(&key, &bucket));
        // After a failed rehearsal, do not reuse chunks: an unreadable chunk would corrupt all future backups.
        let rehearsal = &plan.status.rehearsal;
        let is_suspect = rehearsal.has_failed() && rehearsal.tried >= plan.status.backup.succeeded;
        if !is_suspect {
            writer.reuse_chunks(&bucket).await?;
        }
        let mut root = self.take(&mut writer, self.confirm(standing).await?).await?;
        if !root.failed.is_empty() {
            writer.reuse_chunks(&bucket).await?;
            writer.carry_over(reader, &mut root).await?;
        }
        self.confirm(standing).await?;
        writer.finish(&root).await?;
        *latest = Some(root.name());
        let words = summary(&root, writer.sent_bytes());
        Ok(
            match (
                self.prune(reader, &bucket, (&root.name(), plan), standing).await,
                root.failed.is_empty(),
            ) {
                (Ok(()), true) => JobOutcome::Done(words),
                (Ok(()), false) => JobOutcome::Partly(words),
                (Err(error), _) => {
                    JobOutcome::Partly(format!("cannot prune old backups: {error:#}; {words}"))
                }
            },
        )
    }

    async fn prune(
        &self,
        reader: Reader<'_>,
        bucket: &Bucket,
        (own, plan): (&str, &BackupPlan),
        standing: LeaderState,
    ) -> anyhow::Result<()> {
        let mut keep = plan.spec.keep;
        if let Some(period) = &plan.spec.keep_for {
            let period = time::parse_period(period)
                .with_context(|| format!("spec.keepFor {}", time::PERIOD_SYNTAX))?;
            let cutoff = self.pipeline.now().wall.checked_sub(period).unwrap_or_default();
            keep = keep.max(count_since(&reader.names().await?, cutoff));
        }
        for names in prunable(reader, own, keep).await? {
            for some in names.chunks(DELETE_BATCH) {
                self.confirm(standing).await?;
                let removals: Vec<_> = some.iter().map(|name| bucket.delete(name)).collect();
                futures::future::join_all(removals).await.into_iter().collect::<Result<(), _>>()?;
            }
        }
        Ok(())
    }

    async fn rehearse(&self, plan: &BackupPlan) -> anyhow::Result<JobOutcome> {
        let (key, bucket) = self.bucket(plan)?;
        let reader = Reader { key: &key, storage: &bucket };
        // Read the latest backup by name, so that the rehearsal fails if the bucket has lost it.
        let name = Some(plan.status.latest.as_str()).filter(|name| !name.is_empty());
        let root = reader.root(name).await?;
        let read = reader.rehearse(&root).await.with_context(|| root.name())?;
        let (name, volumes, mebibytes) = (root.name(), root.volumes.len(), read.bytes >> 20);
        Ok(JobOutcome::Done(format!(
            "backup {name} can be restored: it has {} records, and {mebibytes} MiB in {volumes} volumes",
            read.records
        )))
    }

    fn bucket(&self, plan: &BackupPlan) -> anyhow::Result<(Key, Bucket)> {
        let (view, at) = (
            self.store.local(),
            plan.spec.s3.as_ref().context("the BackupPlan has no bucket: set spec.s3")?,
        );
        let (key, name) = (key(&view)?, &at.secret_name);
        let secret = ObjectKey::new(resources::SECRETS, namespace::SYSTEM, name.clone());
        let secret: Value = object(&view, &secret).unwrap_or_default();
        let field = |field: &str| {
            let bytes = secret["data"][field].as_str().and_then(|it| STANDARD.decode(it).ok());
            let text = bytes.map(|it| String::from_utf8_lossy(it.trim_ascii()).into_owned());
            text.with_context(|| {
                format!("Secret {name} in kube-system does not exist or has no key {field}")
            })
        };
        let access = (field("AWS_ACCESS_KEY_ID")?, field("AWS_SECRET_ACCESS_KEY")?);
        let trust =
            http_client::trust(self.authorities.as_deref()).and(STANDARD.decode(&at.ca_bundle)?);
        let client = http_client::client(trust)?;
        let bucket = Bucket::new(client, at, access, &key)?;
        Ok((key, bucket))
    }
}

fn summary(root: &BackupManifest, sent_bytes: u64) -> String {
    let (name, volumes, kibibytes) = (root.name(), root.volumes.len(), sent_bytes >> 10);
    let has = format!(
        "backup {name} has {} records and {volumes} volumes; uploaded {kibibytes} KiB",
        root.records
    );
    match root.failed.first() {
        None => has,
        Some((_, why)) => {
            format!("{} volumes could not be read, including {why}; {has}", root.failed.len())
        }
    }
}

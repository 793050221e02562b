//! Prometheus `/metrics` endpoint. Uses kube-apiserver's and etcd's metric names, and includes metrics from the program
//! that runs the API server.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream;
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use podium_store::{Role, View};
use podium_tasks::spawn_blocking;
use podium_telemetry::{Exposition, process};
use podium_types::ObjectKey;
use podium_types::panic_containment::contain;

use super::health::GIT_VERSION;
use crate::http::Server;
use crate::http::content::compress::LargeResponse;
use crate::http::response::{self, Reply};
use crate::pipeline::Pipeline;
use crate::status::Status;

/// A source of additional control plane metrics.
pub trait ExtraMetrics: Send + Sync {
    /// Writes metrics computed from the store view `state`. May block.
    fn write(&self, page: &mut Exposition, state: &View);
}

impl Server {
    /// Returns the `/metrics` output in chunks.
    ///
    /// # Errors
    /// Fails during process shutdown.
    pub async fn own_metrics(&self) -> Result<impl Iterator<Item = String> + Send + use<>, Status> {
        let mut page = Exposition::default();
        self.meter.counts.write(&mut page);
        self.flow_control.write(&mut page, &self.pipeline.store().local());
        if let Some(planner) = self.planner.get()
            && self.pipeline.leaderless().is_none()
        {
            super::plan::write_metrics(&mut page, &planner.fault_tolerance().await);
        }
        let pipeline = self.pipeline.clone();
        let extra_metrics = self.more_metrics.get().map(Arc::clone);
        // This scans every store key.
        let write = move || {
            let state = pipeline.store().local();
            page.gauge("kubernetes_build_info", "Kubernetes version that this server reports.");
            page.count(&[("git_version", GIT_VERSION), ("major", "1"), ("minor", "37")], 1);
            pipeline.external().webhook_calls.write(&mut page);
            write_object_counts(&mut page, &pipeline, &state);
            write_store_metrics(&mut page, &pipeline);
            write_troubles(&mut page, &pipeline.diagnose(state.clone()));
            if let Some(extra_metrics) = extra_metrics {
                extra_metrics.write(&mut page, &state);
            }
            crate::panics::write_metrics(&mut page);
            process::write(&mut page);
            page.into_text()
        };
        let rest = spawn_blocking(|| contain(crate::panics::COMPONENT, write));
        let rest = rest.await.map_err(Status::internal)?.map_err(Status::internal)?;
        Ok(self.meter.counts.render_chunks().chain([rest]).filter(|chunk| !chunk.is_empty()))
    }
}

pub(in crate::http) async fn serve(server: &Server) -> Result<Reply, Status> {
    let chunks = server.own_metrics().await?.map(|chunk| Ok(Bytes::from(chunk)));
    Ok(mark_as_metrics(response::text_stream(stream::iter(chunks))))
}

/// Marks a response as Prometheus text, and as worth compressing.
pub(in crate::http) fn mark_as_metrics(mut reply: Reply) -> Reply {
    let content_type = HeaderValue::from_static(podium_telemetry::CONTENT_TYPE);
    reply.headers_mut().insert(CONTENT_TYPE, content_type);
    reply.extensions_mut().insert(LargeResponse);
    reply
}

fn write_object_counts(page: &mut Exposition, pipeline: &Pipeline, state: &View) {
    page.gauge("apiserver_storage_objects", "Number of stored objects.");
    let resources = pipeline.resources();
    for resource in
        resources.all_stored().filter(|resource| resource.definition.review_kind.is_none())
    {
        let names = resource.storage_resource();
        let count = state.range(&ObjectKey::prefix(names, None)).count();
        page.count(&[("resource", &names.to_string())], count as u64);
    }
}

/// Writes this member's store metrics, under etcd's names where etcd has them.
fn write_store_metrics(page: &mut Exposition, pipeline: &Pipeline) {
    let status = pipeline.store().status();
    let bytes = status.state_bytes as u64;
    let quota = pipeline.store_quota();
    let leads = status.role == Role::Leader;
    let learns = status.role == Role::Learner;
    for (name, value, help) in [
        ("apiserver_storage_size_bytes", bytes, "Size of the store's keys and values in bytes."),
        (
            "etcd_server_has_leader",
            status.leader.is_some().into(),
            "Whether this member knows a leader.",
        ),
        ("etcd_server_is_leader", leads.into(), "Whether this member is the leader."),
        ("etcd_server_is_learner", learns.into(), "Whether this member is a non-voting learner."),
        (
            "etcd_server_proposals_applied_total",
            status.applied_index,
            "Number of applied Raft log entries.",
        ),
        ("etcd_server_quota_backend_bytes", quota, "Storage quota for user objects in bytes."),
        (
            "etcd_mvcc_db_total_size_in_bytes",
            bytes,
            "Size of the store's keys and values in bytes.",
        ),
        (
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            bytes,
            "Bytes in use, always equal to the total size.",
        ),
        ("etcd_debugging_mvcc_keys_total", status.keys as u64, "Number of keys in the store."),
        (
            "etcd_debugging_mvcc_current_revision",
            status.applied.0,
            "Latest revision applied on this member.",
        ),
        ("etcd_debugging_mvcc_compact_revision", status.oldest.0, "Oldest retained revision."),
        ("podium_store_term", status.term, "Current Raft term of this member."),
        (
            "podium_store_log_bytes",
            status.log_bytes,
            "Size of the Raft log since the last snapshot in bytes.",
        ),
        (
            "podium_store_disk_full",
            status.disk_full.into(),
            "Whether the disk is too full to append to the Raft log.",
        ),
    ] {
        page.gauge(name, help).count(&[], value);
    }
}

/// Writes the number of diagnosed problems by namespace, reason and severity.
fn write_troubles(page: &mut Exposition, report: &podium_diagnostics::TroubleReport) {
    let mut counts = std::collections::BTreeMap::<_, u64>::new();
    for trouble in &report.troubles {
        let count =
            counts.entry((&trouble.namespace, trouble.reason, trouble.severity)).or_default();
        *count = count.saturating_add(1);
    }
    page.gauge("podium_troubles", "Number of problems that `podium why` lists.");
    for ((namespace, reason, severity), count) in counts {
        page.count(
            &[
                ("namespace", namespace),
                ("reason", reason.as_str()),
                ("severity", &format!("{severity:?}")),
            ],
            count,
        );
    }
    page.gauge("podium_troubles_omitted", "Number of problems beyond the limit of the list.")
        .count(&[], report.more as u64);
}

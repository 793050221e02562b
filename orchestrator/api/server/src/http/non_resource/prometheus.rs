//! `/metrics`: this server and its store, by the names of kube-apiserver and of etcd, and what the surroundings add.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream;
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use podium_store::{Role, View};
use podium_telemetry::{Exposition, process};
use podium_types::ObjectKey;
use podium_types::panic_containment::contain;
use tokio::task::spawn_blocking;

use super::health::GIT_VERSION;
use crate::http::Server;
use crate::http::content::compress::LargeResponse;
use crate::http::response::{self, Reply};
use crate::pipeline::Pipeline;
use crate::status::Status;

/// What else a voter knows of the control plane.
pub trait ExtraMetrics: Send + Sync {
    /// Writes it, by this state. May block.
    fn write(&self, page: &mut Exposition, state: &View);
}

impl Server {
    /// All of `/metrics`, in pieces.
    ///
    /// # Errors
    /// When the program is ending.
    pub async fn own_metrics(&self) -> Result<impl Iterator<Item = String> + Send + use<>, Status> {
        let mut page = Exposition::default();
        self.meter.counts.write(&mut page);
        self.turns.write(&mut page);
        let (pipeline, more) = (self.pipeline.clone(), self.more_metrics.get().map(Arc::clone));
        // Every key of the store is looked at.
        let write = move || {
            let state = pipeline.store().local();
            page.gauge("kubernetes_build_info", "What clients take this server for.");
            page.count(&[("git_version", GIT_VERSION), ("major", "1"), ("minor", "37")], 1);
            pipeline.outside().webhook_calls.write(&mut page);
            objects(&mut page, &pipeline, &state);
            store(&mut page, &pipeline);
            if let Some(more) = more {
                more.write(&mut page, &state);
            }
            crate::panics::write_metrics(&mut page);
            process::write(&mut page);
            page.into_text()
        };
        let rest = spawn_blocking(|| contain(crate::panics::COMPONENT, write));
        let rest = rest.await.map_err(Status::internal)?.map_err(Status::internal)?;
        Ok(self.meter.counts.pieces().chain([rest]).filter(|piece| !piece.is_empty()))
    }
}

pub(in crate::http) async fn answer(server: &Server) -> Result<Reply, Status> {
    let pieces = server.own_metrics().await?.map(|piece| Ok(Bytes::from(piece)));
    Ok(marked(response::text_stream(stream::iter(pieces))))
}

/// Says of a text that it is metrics, of which packing leaves little.
pub(in crate::http) fn marked(mut reply: Reply) -> Reply {
    let form = HeaderValue::from_static(podium_telemetry::CONTENT_TYPE);
    reply.headers_mut().insert(CONTENT_TYPE, form);
    reply.extensions_mut().insert(LargeResponse);
    reply
}

fn objects(page: &mut Exposition, pipeline: &Pipeline, state: &View) {
    page.gauge("apiserver_storage_objects", "Objects in the store.");
    let resources = pipeline.resources();
    for resource in resources.all_stored().filter(|it| it.definition.question.is_none()) {
        let names = resource.stored_as();
        let count = state.range(&ObjectKey::prefix(names, None)).count();
        page.count(&[("resource", &names.to_string())], count as u64);
    }
}

fn store(page: &mut Exposition, pipeline: &Pipeline) {
    let status = pipeline.store().status();
    let (bytes, quota) = (status.state_bytes as u64, pipeline.store_quota());
    let (leads, learns) = (status.role == Role::Leader, status.role == Role::Learner);
    for (name, value, help) in [
        ("apiserver_storage_size_bytes", bytes, "Keys and values in the store."),
        ("etcd_server_has_leader", status.leader.is_some().into(), "Whether it knows who leads."),
        ("etcd_server_is_leader", leads.into(), "Whether it leads."),
        ("etcd_server_is_learner", learns.into(), "Whether it follows without a vote."),
        (
            "etcd_server_proposals_applied_total",
            status.applied_index,
            "Applied records of the log.",
        ),
        ("etcd_server_quota_backend_bytes", quota, "What users' objects may take."),
        ("etcd_mvcc_db_total_size_in_bytes", bytes, "Keys and values in the store."),
        ("etcd_mvcc_db_total_size_in_use_in_bytes", bytes, "The same: nothing is left over."),
        ("etcd_debugging_mvcc_keys_total", status.keys as u64, "Keys in the store."),
        ("etcd_debugging_mvcc_current_revision", status.applied.0, "The last revision here."),
        ("etcd_debugging_mvcc_compact_revision", status.oldest.0, "The oldest that is kept."),
        ("podium_store_term", status.term, "The term of its vote."),
        ("podium_store_log_bytes", status.log_bytes, "The log since the last snapshot."),
        ("podium_store_disk_full", status.disk_full.into(), "Whether the log has no room."),
    ] {
        page.gauge(name, help).count(&[], value);
    }
}

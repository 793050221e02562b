//! Logs of deleted pods: `pods/NAME/log?deleted=true` returns the log of the most recently deleted pod with that name.
//!
//! The store no longer records which node ran the pod. The API server therefore asks every node for the time of its
//! last log line from such a pod, and reads the log from the node with the latest one.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use jiff::Timestamp;
use podium_types::kinds::resources;
use podium_types::{ObjectKey, object};
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::options;
use crate::http::response::{self, Reply};
use crate::http::{RequestContext, Server};
use crate::pipeline::Target;
use crate::status::Status;
use crate::streams::LogOptions;

/// Concurrent node queries across all requests. Each costs a handshake.
const CONCURRENCY: usize = 32;
static QUERY_PERMITS: Semaphore = Semaphore::const_new(CONCURRENCY);
/// Per-node timeout, so that a dead machine does not keep the user waiting.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// Enough bytes for a line's timestamp prefix.
const TIME_BYTES: u64 = 40;

impl Server {
    /// Serves the log of a deleted pod. Its node is unknown, so all nodes are asked, and the one with the latest log
    /// line is used. The caller must already be authorized for this pod name.
    pub(in crate::http) async fn deleted_log(
        &self,
        context: &RequestContext<'_>,
        target: &Target<'_>,
    ) -> Result<Reply, Status> {
        let container = context.query.get("container").unwrap_or_default().to_owned();
        let mut options = options::parse(&context.query, self.pipeline.now().wall, container)?;
        let (created, candidates) = self.list_candidates(target).await?;
        // An earlier namespace with this name may have belonged to another tenant.
        options.since = options.since.max(created);
        let query = |pod| self.read_last_line_time(pod, &options);
        let responses: Vec<_> =
            stream::iter(candidates).map(query).buffer_unordered(CONCURRENCY).collect().await;
        let found_logs = responses.iter().filter_map(|response| response.as_ref().ok()?.as_ref());
        if let Some((_, pod)) = found_logs.max_by_key(|(time, _)| *time) {
            // Any node can claim to have the log, so report its source.
            let source =
                format!("the deleted pod's log was provided by node {}", pod["spec"]["nodeName"]);
            let mut reply = response::text_stream(self.streams.logs(pod, options).await?);
            response::warn(&mut reply, &[source]);
            return Ok(reply);
        }
        let refusal =
            responses.into_iter().filter_map(Result::err).min_by_key(|status| status.code);
        Err(refusal.unwrap_or_else(|| {
            let mut status = Status::not_found(&resources::PODS, target.name);
            status.message = format!("no node has logs of a deleted pod named {:?}", target.name);
            status
        }))
    }

    /// Returns the namespace's creation time and a pod stub for each node.
    async fn list_candidates(
        &self,
        target: &Target<'_>,
    ) -> Result<(Option<Timestamp>, Vec<Value>), Status> {
        let view = self.pipeline.view_or_last().await?;
        let namespace = view.get(&ObjectKey::of_namespace(target.namespace).storage_key());
        let namespace =
            namespace.and_then(|record| serde_json::from_slice::<Value>(&record.value).ok());
        let namespace =
            namespace.ok_or_else(|| Status::not_found(&resources::NAMESPACES, target.namespace))?;
        let metadata = json!({"namespace": target.namespace, "name": target.name});
        let prefix = ObjectKey::prefix(&resources::NODES, None);
        let nodes = view.range(&prefix).filter_map(|node| node.key.rsplit('/').next());
        let candidates =
            nodes.map(|node| json!({"metadata": metadata, "spec": {"nodeName": node}}));
        Ok((object::creation_timestamp(&namespace), candidates.collect()))
    }

    /// Returns the time of the last log line on the pod's node, together with the pod.
    async fn read_last_line_time(
        &self,
        pod: Value,
        requested: &LogOptions,
    ) -> Result<Option<(Timestamp, Value)>, Status> {
        let options = LogOptions {
            tail_lines: Some(1),
            timestamps: true,
            limit_bytes: Some(TIME_BYTES),
            output: None,
            ..requested.clone()
        };
        let reading = async {
            self.streams.logs(&pod, options).await?.try_next().await.map_err(Status::internal)
        };
        let _permit = QUERY_PERMITS.acquire().await.map_err(Status::internal)?;
        let timed_out = |_| {
            Status::service_unavailable(format!(
                "cannot read the deleted pod's log: node {} did not respond",
                pod["spec"]["nodeName"]
            ))
        };
        let line: Bytes = tokio::time::timeout(NODE_TIMEOUT, reading)
            .await
            .map_err(timed_out)??
            .unwrap_or_default();
        let time = String::from_utf8_lossy(&line)
            .split(' ')
            .next()
            .and_then(|timestamp| timestamp.parse().ok());
        Ok(time.map(|time| (time, pod)))
    }
}

//! `pods/NAME/log?deleted=true`: the log of the last pod of a name that was deleted.
//!
//! Nothing in the store says where it ran. So all nodes are asked when its last line was written, and the one with the latest is read.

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

/// How many nodes are asked at once, for all requests together: each costs a handshake.
const AT_ONCE: usize = 32;
static ASKING: Semaphore = Semaphore::const_new(AT_ONCE);
/// A dead machine must not keep the others' logs back for longer than a person waits.
const PATIENCE: Duration = Duration::from_secs(5);
/// Enough of a line for the time before it.
const TIME_BYTES: u64 = 40;

impl Server {
    /// For somebody who may read the log of a pod of this name.
    pub(in crate::http) async fn deleted_log(
        &self,
        context: &RequestContext<'_>,
        target: &Target<'_>,
    ) -> Result<Reply, Status> {
        let container = context.query.get("container").unwrap_or_default().to_owned();
        let mut options = options::parse(&context.query, self.pipeline.now().wall, container)?;
        let (made, places) = self.places(target).await?;
        // An earlier namespace of this name may have been somebody else's.
        options.since = options.since.max(made);
        let ask = |pod| self.last_line(pod, &options);
        let answers: Vec<_> =
            stream::iter(places).map(ask).buffer_unordered(AT_ONCE).collect().await;
        if let Some((_, pod)) = answers.iter().flatten().flatten().max_by_key(|(time, _)| *time) {
            // Any node can claim to have it, so the reader is told whose word this is.
            let source = format!("this is the log that node {} has", pod["spec"]["nodeName"]);
            let mut reply = response::text_stream(self.streams.logs(pod, options).await?);
            response::warn(&mut reply, &[source]);
            return Ok(reply);
        }
        let refusal = answers.into_iter().filter_map(Result::err).min_by_key(|it| it.code);
        Err(refusal.unwrap_or_else(|| {
            let mut status = Status::not_found(&resources::PODS, target.name);
            status.message = format!("no node has a line of a deleted pod {:?}", target.name);
            status
        }))
    }

    /// When the namespace was made, and the pod as each node is asked for it.
    async fn places(&self, target: &Target<'_>) -> Result<(Option<Timestamp>, Vec<Value>), Status> {
        let view = self.pipeline.view_or_last().await?;
        let namespace = view.get(&ObjectKey::of_namespace(target.namespace).storage_key());
        let namespace = namespace.and_then(|it| serde_json::from_slice::<Value>(&it.value).ok());
        let namespace =
            namespace.ok_or_else(|| Status::not_found(&resources::NAMESPACES, target.namespace))?;
        let metadata = json!({"namespace": target.namespace, "name": target.name});
        let prefix = ObjectKey::prefix(&resources::NODES, None);
        let nodes = view.range(&prefix).filter_map(|node| node.key.rsplit('/').next());
        let places = nodes.map(|node| json!({"metadata": metadata, "spec": {"nodeName": node}}));
        Ok((object::creation_timestamp(&namespace), places.collect()))
    }

    /// When the last line was written that the pod's node has, with the pod.
    async fn last_line(
        &self,
        pod: Value,
        wanted: &LogOptions,
    ) -> Result<Option<(Timestamp, Value)>, Status> {
        let options = LogOptions {
            tail_lines: Some(1),
            timestamps: true,
            limit_bytes: Some(TIME_BYTES),
            output: None,
            ..wanted.clone()
        };
        let first = async {
            self.streams.logs(&pod, options).await?.try_next().await.map_err(Status::internal)
        };
        let _turn = ASKING.acquire().await.map_err(Status::internal)?;
        let late = |_| {
            Status::service_unavailable(format!("node {} does not answer", pod["spec"]["nodeName"]))
        };
        let line: Bytes =
            tokio::time::timeout(PATIENCE, first).await.map_err(late)??.unwrap_or_default();
        let time = String::from_utf8_lossy(&line).split(' ').next().and_then(|it| it.parse().ok());
        Ok(time.map(|time| (time, pod)))
    }
}

//! Port forwarding over SPDY. For each forwarded connection, the client opens a `data` stream and an `error` stream,
//! whose headers carry the port and the same request ID.

use std::collections::BTreeMap;
use std::sync::Arc;

use podium_types::panic_containment::contain_future;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::http::streams::spdy::{self, Stream};

use super::Target;

/// Serves a client until it disconnects, then closes its connections.
pub(super) async fn serve(connection: impl AsyncRead + AsyncWrite, target: Target) {
    let served = spdy::serve(connection, |opened| join_pairs(opened, Arc::new(target))).await;
    if let Err(error) = served {
        tracing::debug!(%error, "port-forward session ended with an error");
    }
}

/// Pairs the streams that have the same request ID, and forwards each pair in a task of its own.
async fn join_pairs(mut opened: mpsc::Receiver<Stream>, target: Arc<Target>) {
    let mut unpaired: BTreeMap<String, Stream> = BTreeMap::new();
    let mut connections = JoinSet::new();
    while let Some(stream) = opened.recv().await {
        while connections.try_join_next().is_some() {}
        let request = stream.headers.get("requestid").cloned().unwrap_or_default();
        let Some(other) = unpaired.remove(&request) else {
            unpaired.insert(request, stream);
            continue;
        };
        let is_data =
            |stream: &Stream| stream.headers.get("streamtype").is_some_and(|kind| kind == "data");
        let (data, errors) = if is_data(&other) { (other, stream) } else { (stream, other) };
        let forward = Box::pin(forward(Arc::clone(&target), data, errors));
        connections.spawn(contain_future(crate::panics::COMPONENT, forward));
    }
}

async fn forward(target: Arc<Target>, mut data: Stream, errors: Stream) {
    match data.headers.get("port").and_then(|port| port.parse().ok()) {
        Some(port) => target.forward(port, &mut data.input, &data.output, &errors.output).await,
        None => drop(errors.output.send(b"the port-forward stream has no valid port header").await),
    }
    data.output.finish().await;
    errors.output.finish().await;
}

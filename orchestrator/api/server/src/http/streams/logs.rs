//! Container logs (`pods/log`), as a response body or WebSocket messages.

mod deleted;
mod options;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::future::ready;
use futures::stream::{self, StreamExt as _};
use http::Request;
use hyper::body::Incoming;
use podium_types::object;
use serde_json::Value;
use tokio_tungstenite::tungstenite::Message;

use crate::http::response::{self, Reply};
use crate::http::watch_stream::closed;
use crate::http::{RequestContext, Server};
use crate::status::Status;

use super::websocket;

const BINARY: &str = "binary.k8s.io";
const BASE64: &str = "base64.binary.k8s.io";

impl Server {
    /// Streams a container's log as a response body, or over a WebSocket if the client asks for one.
    pub(in crate::http) async fn log(
        &self,
        context: &RequestContext<'_>,
        pod: &Value,
        container: String,
        request: Request<Incoming>,
    ) -> Result<Reply, Status> {
        let options = options::parse(&context.query, self.pipeline.now().wall, container)?;
        if object::str_at(pod, &["spec", "nodeName"]).unwrap_or_default().is_empty() {
            return Ok(response::empty(204));
        }
        let follows = options.follow;
        let chunks = self.streams.logs(pod, options).await?;
        let mut closing = self.closing.subscribe();
        let shutdown = Box::pin(async move { closed(&mut closing).await });
        if websocket::is_requested(request.headers()) {
            let (reply, protocol, socket) = websocket::upgrade(request, &[BINARY, BASE64, ""])?;
            crate::panics::spawn(async move {
                // An empty message signals the start, and an error ends the stream.
                let chunks = stream::iter([Ok(Bytes::new())]).chain(chunks.take_until(shutdown));
                let chunks = chunks.map(Result::ok).take_while(|chunk| ready(chunk.is_some()));
                let chunks =
                    chunks.filter_map(ready).map(move |chunk| encode_message(protocol, chunk));
                match socket.await {
                    Ok(socket) => websocket::send_all(socket, chunks).await,
                    Err(error) => super::log_upgrade_failure(&error),
                }
            });
            return Ok(reply);
        }
        if !follows {
            return Ok(response::text_stream(chunks));
        }
        Ok(response::text_stream(chunks.take_until(shutdown)))
    }
}

fn encode_message(protocol: &str, chunk: Bytes) -> Message {
    match protocol {
        BASE64 => Message::text(STANDARD.encode(&chunk)),
        _ => Message::Binary(chunk),
    }
}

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
        let pieces = self.streams.logs(pod, options).await?;
        let mut closing = self.closing.subscribe();
        let end = Box::pin(async move { closed(&mut closing).await });
        if websocket::is_requested(request.headers()) {
            let (reply, protocol, socket) = websocket::upgrade(request, &[BINARY, BASE64, ""])?;
            crate::panics::spawn(async move {
                let piece = |piece: std::io::Result<Bytes>| {
                    let piece = piece.ok()?;
                    Some(match protocol {
                        BASE64 => Message::text(STANDARD.encode(&piece)),
                        _ => Message::Binary(piece),
                    })
                };
                // An empty message signals the start, and an error ends the stream.
                let pieces = stream::iter([Ok(Bytes::new())]).chain(pieces.take_until(end));
                let pieces = pieces.map(piece).take_while(|piece| ready(piece.is_some()));
                let pieces = pieces.filter_map(ready);
                match socket.await {
                    Ok(socket) => websocket::send_all(socket, pieces).await,
                    Err(error) => {
                        tracing::debug!(%error, "failed to upgrade the connection to a streaming protocol");
                    }
                }
            });
            return Ok(reply);
        }
        if !follows {
            return Ok(response::text_stream(pieces));
        }
        Ok(response::text_stream(pieces.take_until(end)))
    }
}

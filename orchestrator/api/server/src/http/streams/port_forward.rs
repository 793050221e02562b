//! Pod port forwarding (`kubectl port-forward`): carries TCP connections to a pod's ports over a single client
//! connection.
//!
//! kubectl uses SPDY, tunnelled through a WebSocket since 1.31, and opens a pair of streams for each forwarded
//! connection ([`spdy_streams`]). Client libraries use WebSocket channels: each requested port gets one pair of
//! channels, which carries one connection ([`channels`]).

mod channels;
mod spdy_streams;

use std::sync::Arc;

use http::Request;
use hyper::body::Incoming;
use podium_types::object;
use serde_json::Value;

use crate::http::response::Reply;
use crate::http::{RequestContext, Server};
use crate::status::Status;
use crate::streams::PodStreams;

use super::multiplex::{self, Input, Output};
use super::websocket::ChannelEncoding;
use super::{spdy, websocket};

const SPDY: &str = "portforward.k8s.io";
const SPDY_IN_WEBSOCKET: &str = "SPDY/3.1+portforward.k8s.io";
/// WebSocket channel subprotocols. Also used if the client names none.
const CHANNELS: [&str; 3] = ["v4.channel.k8s.io", "v4.base64.channel.k8s.io", ""];
/// Maximum number of forwarded ports: channel numbers are one byte, and each port needs two channels.
const PORTS_MAX: usize = 128;

/// A pod whose ports are forwarded.
struct Target {
    streams: Arc<dyn PodStreams>,
    pod: Value,
}

impl Target {
    /// Forwards a stream over a new connection. Connect errors go to `errors`, in the kubelet's wording.
    async fn forward(&self, port: u16, input: &mut Input, output: &Output, errors: &Output) {
        match self.streams.connect(&self.pod, port).await {
            Ok(connection) => multiplex::join(input, output, connection).await,
            Err(status) => {
                let name = object::name(&self.pod);
                let uid = object::uid(&self.pod);
                let message = format!(
                    "error forwarding port {port} to pod {name}, uid {uid}: {}",
                    status.message
                );
                // Sending fails only if the client has disconnected.
                let _ = errors.send(message.as_bytes()).await;
            }
        }
    }
}

impl Server {
    /// Upgrades the connection to SPDY or a WebSocket, and forwards its streams in a task of its own.
    pub(super) fn forward(
        &self,
        context: &RequestContext<'_>,
        pod: &Value,
        request: Request<Incoming>,
    ) -> Result<Reply, Status> {
        let target = Target { streams: Arc::clone(&self.streams), pod: pod.clone() };

        if spdy::is_requested(request.headers()) {
            let (reply, _, connection) = spdy::upgrade(request, &[SPDY])?;
            crate::panics::spawn(async move {
                match connection.await {
                    Ok(connection) => spdy_streams::serve(connection, target).await,
                    Err(error) => super::log_upgrade_failure(&error),
                }
            });
            return Ok(reply);
        }
        let protocols = [&[SPDY_IN_WEBSOCKET], &CHANNELS[..]].concat();
        let (reply, protocol, socket) = websocket::upgrade(request, &protocols)?;
        let is_spdy = protocol == SPDY_IN_WEBSOCKET;
        let ports = if is_spdy { Vec::new() } else { ports(context.query.all("ports"))? };
        crate::panics::spawn(async move {
            match socket.await {
                Ok(socket) if is_spdy => {
                    spdy_streams::serve(websocket::joined(socket), target).await;
                }
                Ok(socket) => {
                    channels::serve(
                        socket,
                        &ports,
                        &target,
                        ChannelEncoding::for_protocol(protocol),
                    )
                    .await;
                }
                Err(error) => super::log_upgrade_failure(&error),
            }
        });
        Ok(reply)
    }
}

/// Parses the requested ports from repeated or comma-separated parameters.
fn ports<'a>(parameters: impl Iterator<Item = &'a str>) -> Result<Vec<u16>, Status> {
    let parse = |text: &str| {
        text.parse().ok().filter(|port| *port > 0).ok_or_else(|| {
            Status::bad_request(format!(
                "invalid value for query parameter ports: {text:?} is not a port"
            ))
        })
    };
    let ports: Vec<u16> =
        parameters.flat_map(|text| text.split(',')).map(parse).collect::<Result<_, _>>()?;
    match ports.len() {
        0 => Err(Status::bad_request("query parameter \"ports\" is required")),
        count if count > PORTS_MAX => Err(Status::bad_request(format!(
            "invalid value for query parameter ports: at most {PORTS_MAX} are forwarded at once"
        ))),
        _ => Ok(ports),
    }
}

#[cfg(test)]
mod tests;

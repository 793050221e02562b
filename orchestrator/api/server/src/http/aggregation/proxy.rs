//! Reverse proxy to aggregated API servers. Carries both clients' requests and the requests that this API server makes
//! itself.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{self, Poll};
use std::time::Duration;

use http::Request;
use http::header::LOCATION;
use hyper::body::Incoming;
use podium_limits::{Quota, QuotaPermit, sizing};
use podium_types::schema::decoded_size;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::timeout;

use crate::authentication::{MASTERS, User};
use crate::authorization::Subject;
use crate::http::connection::clients::group_by_namespace;
use crate::http::streams::proxy::exchange::{self, ProxyRoute};
use crate::http::{Reply, RequestContext, Server, request_body};
use crate::request_info::{Object, RequestInfo};
use crate::status::Status;
use crate::streams::{Connection, Reader};
use crate::webhook_client::{CallLimits, ServerLocation, TlsOptions, WebhookRequest};

use super::error::BackendError;
use super::{Aggregator, Registration, ambiguity, identity};

/// Timeout for connecting and for discovery, as in Kubernetes.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the response headers of requests other than discovery, as in Kubernetes. The body has no timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Size limit for responses that this server parses: a metric for thousands of pods, or a list of ten thousand metrics.
const RESPONSE_BYTES_MAX: usize = 2 << 20;

/// Per-user limits on connections for proxied requests, with a separate pool for each class of request.
pub(super) struct Connections {
    resources: Quota<String>,
    discovery: Quota<String>,
    administrators: Quota<String>,
}

impl Connections {
    pub(super) fn new() -> Self {
        let [resources, discovery, administrators] = [
            &sizing::AGGREGATED_REQUESTS,
            &sizing::AGGREGATED_DISCOVERY_REQUESTS,
            &sizing::AGGREGATED_ADMIN_REQUESTS,
        ]
        .map(Quota::new)
        .map(group_by_namespace);
        Self { resources, discovery, administrators }
    }

    fn take(&self, user: &User, request_info: &RequestInfo) -> Result<QuotaPermit<String>, Status> {
        let class = if user.is_in_group(MASTERS) {
            &self.administrators
        } else if request_info.object.is_none() {
            &self.discovery
        } else {
            &self.resources
        };
        Ok(class.require(user.name.clone(), 1)?)
    }
}

impl Server {
    /// Authorizes a request and proxies it to an aggregated API server, under the client's identity.
    pub(in crate::http) async fn handle_remote(
        &self,
        context: &RequestContext<'_>,
        (aggregator, server): (&Aggregator, &Registration),
        request: Request<Incoming>,
    ) -> Result<Reply, Status> {
        let connecting = async {
            let request_info = context.request_info;
            ambiguity::reject(context.method, context.path, request_info)?;
            aggregator.authorize(context, server).await?;
            let response_timeout =
                if request_info.object.is_none() { CONNECT_TIMEOUT } else { RESPONSE_TIMEOUT };
            let permit = aggregator.connections.take(context.user, request_info)?;
            Ok((aggregator.connect(server, permit).await?, response_timeout))
        };
        let (connection, response_timeout) = match connecting.await {
            Ok(connected) => connected,
            Err(status) => {
                let time = self.clients.limits.refused_body;
                request_body::discard(request.into_body(), context.user, time).await;
                return Err(status);
            }
        };
        let client = request.extensions().get::<IpAddr>().copied();
        let route = ProxyRoute {
            prefix: String::new(),
            rest: context.path,
            client,
            memory: context.memory,
        };
        let relaying = exchange::relay(connection, &route, request, |headers| {
            identity::set_user(headers, context.user)
        });
        let timed_out = |_| {
            Status::timeout(format!(
                "timed out waiting for a response from APIService {}",
                server.name
            ))
        };
        let reply = timeout(response_timeout, relaying).await.map_err(timed_out)??;
        if reply.status().is_redirection() && reply.headers().contains_key(LOCATION) {
            // Clients would follow the redirect and send their credentials.
            return Err(exchange::unreachable("it answers with a redirection"));
        }
        Ok(reply)
    }
}

impl Aggregator {
    async fn authorize(
        &self,
        context: &RequestContext<'_>,
        server: &Registration,
    ) -> Result<(), Status> {
        let RequestInfo { verb, object, .. } = context.request_info;
        let Some(Object { resource, subresource, namespace, name, .. }) = object else {
            return self.pipeline.authorize(context.user, verb, Subject::Path(context.path)).await;
        };
        let resource = &self.pipeline.resource_of(&server.group, resource);
        let subject = Subject::Object { resource, subresource, namespace, name };
        self.pipeline.authorize(context.user, verb, subject).await
    }

    /// Opens a TLS connection to one of the server's pods for a single request.
    async fn connect(
        &self,
        server: &Registration,
        permit: QuotaPermit<String>,
    ) -> Result<Connection, Status> {
        if !server.is_available {
            return Err(Status::service_unavailable(format!(
                "the server is currently unable to handle the request: the APIService {} is not available",
                server.name
            )));
        }
        let tls_options = self.build_tls_options(server).map_err(exchange::unreachable)?;
        let opened = self.pipeline.external().webhook_client.connect(
            &server.target,
            &tls_options,
            CONNECT_TIMEOUT,
        );
        let Connection { reader, writer } =
            opened.await.map_err(|error| exchange::unreachable(BackendError::from(error)))?;
        Ok(Connection { reader: Box::pin(PermitReader { reader, _permit: permit }), writer })
    }

    fn build_tls_options(&self, server: &Registration) -> Result<TlsOptions, BackendError> {
        let front = self.front.get().ok_or(BackendError::NoCertificate)?;
        Ok(TlsOptions {
            certificate: Some(front.certificate().map_err(BackendError::Certificate)?),
            insecure_skip_verify: server.insecure_skip_verify,
        })
    }

    /// Sends a GET as `user` with a timeout and decodes the response.
    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        server: &Registration,
        user: &User,
        path: &str,
        timeout: Duration,
    ) -> Result<T, BackendError> {
        let mut target = server.target.clone();
        if let ServerLocation::Service { path: service_path, .. } = &mut target.location {
            path.clone_into(service_path);
        }
        let mut call = WebhookRequest {
            tls_options: self.build_tls_options(server)?,
            ..WebhookRequest::default()
        };
        identity::set_user(&mut call.headers, user)
            .map_err(|status| BackendError::Identity(status.message))?;
        let limits = CallLimits { time: timeout, response_bytes_max: RESPONSE_BYTES_MAX };
        let body = self.pipeline.external().webhook_client.send(&target, call, limits).await?;
        if decoded_size::of_json(&body) > decoded_size::BYTES_MAX {
            return Err(BackendError::TooLarge);
        }
        serde_json::from_slice(&body).map_err(BackendError::Malformed)
    }
}

/// A response reader that holds its connection slot until dropped.
struct PermitReader {
    reader: Reader,
    _permit: QuotaPermit<String>,
}

impl AsyncRead for PermitReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut task::Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.reader.as_mut().poll_read(context, buffer)
    }
}

//! The gRPC health check (`grpc.health.v1.Health/Check`): one request over HTTP/2, whose two messages have one field
//! each.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use podium_plugin_api::health::health_check_response::ServingStatus;
use podium_plugin_api::health::{HealthCheckRequest, HealthCheckResponse};
use podium_plugin_api::{Code, GrpcError, client, decode, encode};
use podium_pod_lifecycle::ProbeOutcome;
use podium_types::k8s::api::core::v1::GRPCAction;
use tokio::net::TcpStream;

use crate::probes::dial::DialError;

/// Maximum size of a gRPC health check response. A valid one has seven bytes, and the pod is untrusted.
const RESPONSE_BYTES_MAX: usize = 1024;

/// A failed health check.
#[derive(Debug, thiserror::Error)]
enum HealthError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error(transparent)]
    Grpc(#[from] GrpcError),
    #[error("this server does not implement the grpc health protocol")]
    Unimplemented,
    #[error("health rpc failed with status {}", code.to_number())]
    Status { code: Code },
    #[error("service unhealthy (responded with \"{0:?}\")")]
    Unhealthy(ServingStatus),
}

/// Runs a gRPC health probe against the pod, within `limit`.
pub(super) async fn check(
    action: &GRPCAction,
    pod_address: Option<IpAddr>,
    limit: Duration,
) -> ProbeOutcome {
    let Some(address) = pod_address.zip(u16::try_from(action.port).ok()).map(SocketAddr::from)
    else {
        return ProbeOutcome::Unknown("cannot resolve the probe's address or port".to_owned());
    };
    let service = action.service.as_deref().unwrap_or_default();
    match tokio::time::timeout(limit, call_health(address, service)).await {
        Ok(Ok(())) => ProbeOutcome::Success,
        Ok(Err(error)) => ProbeOutcome::Failure(error.to_string()),
        Err(_) => {
            ProbeOutcome::Failure(format!("timeout: health rpc did not complete within {limit:?}"))
        }
    }
}

async fn call_health(address: SocketAddr, service: &str) -> Result<(), HealthError> {
    let stream = TcpStream::connect(address)
        .await
        .map_err(|source| DialError::Connect { address, source })?;
    let request = encode(&HealthCheckRequest { service: service.to_owned(), ..Default::default() });
    let url = format!("http://{address}/grpc.health.v1.Health/Check");
    let response =
        match client::open(stream, &url, request, RESPONSE_BYTES_MAX).await?.single().await {
            Err(GrpcError::Status { code: Code::Unimplemented, .. }) => {
                return Err(HealthError::Unimplemented);
            }
            Err(GrpcError::Status { code, .. }) => {
                return Err(HealthError::Status { code });
            }
            response => response?,
        };
    match decode::<HealthCheckResponse>(&response)?.status.enum_value_or_default() {
        ServingStatus::SERVING => Ok(()),
        status => Err(HealthError::Unhealthy(status)),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::{BodyExt as _, Full};
    use hyper::body::Incoming;
    use hyper::server::conn::http2::Builder;
    use hyper::service::service_fn;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::net::TcpListener;

    use super::*;

    async fn answer(
        request: hyper::Request<Incoming>,
    ) -> hyper::Result<
        hyper::Response<impl hyper::body::Body<Data = Bytes, Error = std::convert::Infallible>>,
    > {
        assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
        let (body, status) = match &*request.collect().await?.to_bytes() {
            b"\0\0\0\0\0" => ("\0\0\0\0\x02\x08\x01", 0),
            b"\0\0\0\0\x05\x0a\x03ill" => ("\0\0\0\0\x02\x08\x02", 0),
            _ => ("", 5),
        };
        let mut trailers = hyper::HeaderMap::new();
        trailers.insert("grpc-status", status.into());
        Ok(hyper::Response::new(Full::from(body).with_trailers(async { Some(Ok(trailers)) })))
    }

    #[tokio::test]
    async fn grpc_probe_passes_only_if_the_service_reports_serving() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a socket");
        let address = listener.local_addr().expect("an address");
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let server = Builder::new(TokioExecutor::new());
                tokio::spawn(server.serve_connection(TokioIo::new(stream), service_fn(answer)));
            }
        });
        let failure = |words: &str| ProbeOutcome::Failure(words.to_owned());
        for (service, outcome) in [
            ("", ProbeOutcome::Success),
            ("ill", failure(r#"service unhealthy (responded with "NOT_SERVING")"#)),
            ("other", failure("health rpc failed with status 5")),
        ] {
            let action = serde_json::json!({"port": address.port(), "service": service});
            let action = serde_json::from_value(action).expect("an action");
            assert_eq!(check(&action, Some(address.ip()), Duration::from_secs(60)).await, outcome);
        }
    }
}

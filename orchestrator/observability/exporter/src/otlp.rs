//! OTLP/HTTP exporter with JSON encoding. Attributes follow the OpenTelemetry semantic conventions.

use std::net::SocketAddr;

use bytes::Bytes;
use podium_telemetry::spans::Span;
use podium_tls::Proxy;
use podium_types::object;
use reqwest::Client;
use reqwest::redirect::Policy;
use serde_json::{Value, json};
use tokio_rustls::rustls::ClientConfig;

use crate::Exporter;
use crate::config::{Receiver, ResolvedEndpoint};
use crate::delivery::DeliveryError;
use crate::reader::{Batch, Container, Kind, Line, Source};

/// Response size limit. The body is read only so that the connection can be reused.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;
/// The maximum length of an object name.
const NAME_BYTES: usize = 253;

/// The OTLP client for one receiver.
pub(crate) struct Otlp<'a> {
    exporter: &'a Exporter,
    receiver: &'a Receiver,
    /// The HTTP client and its endpoint. It is reused, with its connection, while the resolved endpoint is unchanged.
    client: Option<(ResolvedEndpoint, Client)>,
}

impl<'a> Otlp<'a> {
    pub(crate) fn new(exporter: &'a Exporter, receiver: &'a Receiver) -> Self {
        Self { exporter, receiver, client: None }
    }

    /// Posts a batch. `signal` is `logs` or `traces`.
    pub(crate) async fn post(&mut self, signal: &str, body: Bytes) -> Result<(), DeliveryError> {
        let url = format!("{}/v1/{signal}", self.receiver.endpoint.trim_end_matches('/'));
        let mut request = self.client()?.post(url).header("content-type", "application/json");
        for (name, value) in &self.receiver.headers {
            request = request.header(name, value);
        }
        let mut response = request.body(body).send().await?;
        let mut bytes = 0;
        while bytes < RESPONSE_BYTES_MAX
            && let Ok(Some(chunk)) = response.chunk().await
        {
            bytes += chunk.len();
        }
        let status = response.status();
        if status.is_success() { Ok(()) } else { Err(DeliveryError::Status(status)) }
    }

    /// Returns the HTTP client for the receiver, which is cached while the resolved endpoint is unchanged.
    fn client(&mut self) -> Result<Client, DeliveryError> {
        let endpoint = self.receiver.resolve(self.exporter)?;
        if let Some((_, client)) = self.client.as_ref().filter(|(known, _)| *known == endpoint) {
            return Ok(client.clone());
        }
        let tls = ClientConfig::clone(&*self.receiver.tls(self.exporter)?);
        let client = Client::builder().tls_backend_preconfigured(tls).user_agent("podium");
        // Do not follow redirects, which could leak the configured headers.
        let mut client = client.redirect(Policy::none()).proxy(Proxy::from_env().for_reqwest());
        // The host is a Service, whose cluster IP is reached directly.
        if let Some(address) = endpoint.address {
            client = client.no_proxy().resolve(&endpoint.host, SocketAddr::new(address, 0));
        }
        let client = client.build()?;
        self.client = Some((endpoint, client.clone()));
        Ok(client)
    }
}

/// Encodes an ExportLogsServiceRequest. Each line is serialized immediately, because JSON values would use ten times
/// the memory.
pub(crate) fn logs(exporter: &Exporter, batch: &Batch) -> Vec<u8> {
    let resources = batch.sources.iter().map(|(source, lines)| {
        let attributes = match source {
            Source::Machine(program) => vec![("service.name", (*program).into())],
            Source::Container(container) => container_attributes(exporter, container),
        };
        let records = lines.iter().map(encode_record);
        encode_resource(exporter, attributes, ["scopeLogs", "logRecords"], records)
    });
    format!(r#"{{"resourceLogs":[{}]}}"#, resources.collect::<Vec<_>>().join(",")).into_bytes()
}

/// Encodes an ExportTraceServiceRequest.
pub(crate) fn traces(exporter: &Exporter, spans: Vec<Span>) -> Vec<u8> {
    // The service name that kube-apiserver uses.
    let attributes = vec![("service.name", "apiserver".into())];
    let encoded = encode_resource(
        exporter,
        attributes,
        ["scopeSpans", "spans"],
        spans.into_iter().map(encode_span),
    );
    format!(r#"{{"resourceSpans":[{encoded}]}}"#).into_bytes()
}

type Attributes = Vec<(&'static str, Value)>;

fn encode_resource(
    exporter: &Exporter,
    mut attributes: Attributes,
    [scopes, field]: [&str; 2],
    items: impl Iterator<Item = Value>,
) -> String {
    attributes
        .extend(["host.name", "k8s.node.name"].map(|key| (key, exporter.node.as_str().into())));
    let resource = json!({"attributes": encode_attributes(attributes)});
    let items = items.map(|item| item.to_string()).collect::<Vec<_>>().join(",");
    format!(
        r#"{{"resource":{resource},"{scopes}":[{{"scope":{{"name":"podium"}},"{field}":[{items}]}}]}}"#
    )
}

/// Returns a container's resource attributes. Owner attributes are available only while the pod exists.
fn container_attributes(exporter: &Exporter, container: &Container) -> Attributes {
    let Container { namespace, pod, uid, name, attempt } = container;
    let mut attributes: Attributes = vec![
        ("k8s.namespace.name", namespace.as_str().into()),
        ("k8s.pod.name", pod.as_str().into()),
        ("k8s.pod.uid", uid.as_str().into()),
        ("k8s.container.name", name.as_str().into()),
        ("k8s.container.restart_count", (*attempt).into()),
    ];
    let pod = exporter.cluster.pod(namespace, pod).filter(|pod| object::uid(pod) == uid);
    let pod = pod.unwrap_or_default();
    let owners = list_owners(&pod);
    let top_owner = owners.last().map(|(_, name)| *name);
    let service = object::label(&pod, "app.kubernetes.io/name").or(top_owner);
    attributes.push(("service.name", truncate_name(service.unwrap_or(name))));
    attributes.extend(owners.into_iter().map(|(key, name)| (key, truncate_name(name))));
    attributes
}

/// Truncates a tenant-controlled name so that it fits in the batch, and strips control characters, which JSON expands
/// to six bytes each.
fn truncate_name(name: &str) -> Value {
    let end = (0..=NAME_BYTES).rfind(|end| name.is_char_boundary(*end)).unwrap_or(0);
    name[..end].replace(char::is_control, "").into()
}

/// Returns the OpenTelemetry attribute key and the name of each of the pod's owners, starting with the direct owner.
fn list_owners(pod: &Value) -> Vec<(&'static str, &str)> {
    let Some(owner) = object::controller_of(pod) else { return Vec::new() };
    let key = match owner.kind {
        "DaemonSet" => "k8s.daemonset.name",
        "Job" => "k8s.job.name",
        "ReplicaSet" => "k8s.replicaset.name",
        "StatefulSet" => "k8s.statefulset.name",
        _ => return Vec::new(),
    };
    // Nodes do not cache ReplicaSets. A Deployment's ReplicaSet is named after the Deployment plus the template hash.
    let mut owners = vec![(key, owner.name)];
    if owner.kind == "ReplicaSet"
        && let Some(hash) = object::label(pod, "pod-template-hash")
        && let Some(deployment) =
            owner.name.strip_suffix(hash).and_then(|name| name.strip_suffix('-'))
    {
        owners.push(("k8s.deployment.name", deployment));
    }
    owners
}

/// Encodes a line as an OTLP LogRecord. A container's line has its stream as an attribute instead of a severity.
fn encode_record(line: &Line) -> Value {
    let time = line.time.as_nanosecond().max(0).to_string();
    let mut record = json!({"timeUnixNano": time, "body": {"stringValue": line.text}});
    let (severity, severity_text) = match line.kind {
        Kind::Stdout | Kind::Stderr => {
            let stream = if line.kind == Kind::Stdout { "stdout" } else { "stderr" };
            record["attributes"] = encode_attributes(vec![("log.iostream", stream.into())]);
            return record;
        }
        Kind::Unknown => return record,
        Kind::Error => (17, "ERROR"),
        Kind::Warning => (13, "WARN"),
        Kind::Info => (9, "INFO"),
        Kind::Debug => (5, "DEBUG"),
    };
    record["severityNumber"] = severity.into();
    record["severityText"] = severity_text.into();
    record
}

fn encode_span(Span { ids, name, began, time, code, attributes }: Span) -> Value {
    const SERVER: u8 = 2;
    const ERROR: u8 = 2;
    let attributes = attributes.into_iter().map(|(key, text)| (key, text.into()));
    let attributes = attributes.chain([("http.response.status_code", code.into())]).collect();
    json!({
        "traceId": format!("{:032x}", ids.trace), "spanId": format!("{:016x}", ids.span),
        "parentSpanId": ids.parent.map(|parent| format!("{parent:016x}")).unwrap_or_default(),
        "name": name, "kind": SERVER, "attributes": encode_attributes(attributes),
        "startTimeUnixNano": began.as_nanos().to_string(),
        "endTimeUnixNano": began.saturating_add(time).as_nanos().to_string(),
        "status": {"code": if code >= 500 { ERROR } else { 0 }},
    })
}

/// Encodes string and integer attributes.
fn encode_attributes(attributes: Attributes) -> Value {
    let attribute = |(key, value): (&str, Value)| match value {
        Value::Number(number) => json!({"key": key, "value": {"intValue": number.to_string()}}),
        text => json!({"key": key, "value": {"stringValue": text}}),
    };
    attributes.into_iter().map(attribute).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_truncated_at_a_character_boundary() {
        assert_eq!(truncate_name("web"), "web");
        assert_eq!(truncate_name("w\u{1}eb"), "web");
        assert_eq!(truncate_name(&"é".repeat(500_000)), "é".repeat(126));
    }
}

//! OpenAPI schema of TelemetryExport: destinations for logs and traces.

use serde_json::{Value, json};

use super::{METADATA, flag, list, number, object, own, text};

/// The schemas, by unqualified type name.
pub(super) fn definitions() -> impl Iterator<Item = (&'static str, Value)> {
    let export = json!({
        "apiVersion": text("The version of this representation: podium.dev/v1."),
        "kind": text("The kind of this object: TelemetryExport."),
        "metadata": {"$ref": METADATA, "description": "Standard object metadata."},
        "spec": own("TelemetryExportSpec", "Export destinations and filters."),
    });
    let spec = json!({
        "otlp": own("OtlpReceiver", "Exports logs and traces with OTLP over HTTP."),
        "syslog": own("SyslogReceiver", "Exports logs as RFC 5424 syslog messages."),
        "excludeNamespaces": list(&json!({"type": "string"}), "Namespaces whose pod logs are not exported."),
    });
    let ca_bundle = json!({
        "type": "string", "format": "byte",
        "description": "PEM CA bundle that verifies the receiver's certificate. Default: the machine's trusted CAs.",
    });
    let otlp = json!({
        "endpoint": text("Base URL (http:// or https://) to which /v1/logs and /v1/traces are appended. NAME.NAMESPACE.svc refers to a Service."),
        "caBundle": ca_bundle,
        "headers": {
            "type": "object", "additionalProperties": {"type": "string"},
            "description": "HTTP headers for each request. They are visible to every node and to any user who can read this object.",
        },
        "logs": flag("Whether to export pod and machine logs. Default: true."),
        "traces": own("OtlpTraces", "If set, exports spans of API requests."),
    });
    let traces = json!({
        "samplingRatePerMillion": number("int32", "Samples per million requests that have no traceparent header. Default: 0."),
    });
    let syslog = json!({
        "endpoint": text("URL with tcp://, tls:// or udp://, a host and a port. NAME.NAMESPACE.svc refers to a Service."),
        "caBundle": ca_bundle,
    });
    let about = "TelemetryExport configures the export of machine logs, pod logs and API server traces. It is a singleton named cluster.";
    [
        ("TelemetryExport", object(about, &export)),
        ("TelemetryExportSpec", object("TelemetryExportSpec names the receivers.", &spec)),
        ("OtlpReceiver", object("OtlpReceiver is a server that accepts JSON-encoded OTLP.", &otlp)),
        ("OtlpTraces", object("OtlpTraces configures trace sampling.", &traces)),
        (
            "SyslogReceiver",
            object("SyslogReceiver is a server that accepts syslog messages.", &syslog),
        ),
    ]
    .into_iter()
}

//! The schema of where logs and traces are sent.

use serde_json::{Value, json};

use super::{METADATA, flag, list, number, object, own, text};

/// By their short names.
pub(super) fn definitions() -> impl Iterator<Item = (&'static str, Value)> {
    let export = json!({
        "apiVersion": text("The version of this representation: podium.dev/v1."),
        "kind": text("The kind of this object: TelemetryExport."),
        "metadata": {"$ref": METADATA, "description": "Standard object metadata."},
        "spec": own("TelemetryExportSpec", "What is sent where."),
    });
    let spec = json!({
        "otlp": own("OtlpReceiver", "Logs and traces, by OTLP over HTTP."),
        "syslog": own("SyslogReceiver", "Logs, as messages of RFC 5424."),
        "excludeNamespaces": list(&json!({"type": "string"}), "The logs of pods in these are not sent."),
    });
    let authorities = json!({
        "type": "string", "format": "byte",
        "description": "Who vouches for its certificate, in PEM. Default: the machine's authorities.",
    });
    let otlp = json!({
        "endpoint": text("http:// or https://; /v1/logs and /v1/traces are put behind it. NAME.NAMESPACE.svc is a Service."),
        "caBundle": authorities,
        "headers": {
            "type": "object", "additionalProperties": {"type": "string"},
            "description": "Of each request. Every node reads them, and whoever may read this object.",
        },
        "logs": flag("Whether it gets the logs of pods and machines. Default: true."),
        "traces": own("OtlpTraces", "If this is there, it gets spans of requests to the API."),
    });
    let traces = json!({
        "samplingRatePerMillion": number("int32", "How many of the requests without a traceparent are traced. Default: 0."),
    });
    let syslog = json!({
        "endpoint": text("tcp://, tls:// or udp://, a host and a port. NAME.NAMESPACE.svc is a Service."),
        "caBundle": authorities,
    });
    let about = "TelemetryExport says where every machine sends its log and those of its pods, and the API its traces. There is one, named cluster.";
    [
        ("TelemetryExport", object(about, &export)),
        ("TelemetryExportSpec", object("TelemetryExportSpec names the receivers.", &spec)),
        ("OtlpReceiver", object("OtlpReceiver is a server that takes OTLP in JSON.", &otlp)),
        ("OtlpTraces", object("OtlpTraces says which requests are traced.", &traces)),
        ("SyslogReceiver", object("SyslogReceiver is a server that takes syslog.", &syslog)),
    ]
    .into_iter()
}

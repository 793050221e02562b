//! TelemetryExport (`podium.dev/v1`, cluster-scoped): OTLP and syslog destinations for logs and traces.
//!
//! It is a singleton named `cluster`, which every node reads.
//!
//! The exporter is in `podium_exporter`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::Value;

use super::identity_provider::check_ca_bundle;
use crate::defaults::set_default;
use crate::object::{at, child_mut, ensure_map};
use crate::resource::{ResourceDefinition, Rules, Scope, SystemWrites};
use crate::table::{self, AGE, Column, NAME, age_cell, name, string};
use crate::validation::{Path, Report, items, text};
use crate::{GroupResource, names};

/// The API resource `telemetryexports.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "telemetryexports");

/// The name of the cluster's only TelemetryExport.
pub const CLUSTER: &str = "cluster";

/// HTTP headers that the exporter sets itself, because they describe the request.
const OWN_HEADERS: [&str; 5] =
    ["content-encoding", "content-length", "content-type", "host", "transfer-encoding"];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        has_generation: true,
        system_writes: Some(SystemWrites::Admitted),
        ..ResourceDefinition::new(RESOURCE, "TelemetryExport", TelemetryExport)
    }
}

struct TelemetryExport;

impl Rules for TelemetryExport {
    fn set_defaults(&self, object: &mut Value) {
        if let Some(Value::Object(otlp)) = child_mut(ensure_map(object), "spec").get_mut("otlp") {
            set_default(otlp, "logs", true);
        }
    }

    fn name_errors(&self, name: &str) -> Vec<String> {
        let reason = format!("the TelemetryExport is a singleton and must be named {CLUSTER:?}");
        if name == CLUSTER { Vec::new() } else { vec![reason] }
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        if spec["otlp"].is_null() && spec["syslog"].is_null() {
            report.required(&path, "at least one of otlp and syslog must be set");
        }
        if spec["otlp"].is_object() {
            check_otlp(report, &path.child("otlp"), &spec["otlp"]);
        }
        if spec["syslog"].is_object() {
            check_receiver(report, &path.child("syslog"), &spec["syslog"], &["tls", "tcp", "udp"]);
        }
        let excluded = path.child("excludeNamespaces");
        for (index, namespace) in items(spec, "excludeNamespaces").iter().enumerate() {
            report.name(&excluded.index(index), namespace, names::dns_label);
        }
    }

    fn columns(&self) -> Vec<Column> {
        let otlp = string("OTLP", "OTLP endpoint for logs and traces.");
        vec![NAME, otlp, string("Syslog", "Syslog endpoint for logs."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let endpoint = |receiver| table::text(object, &["spec", receiver, "endpoint"], "<none>");
        vec![name(object), endpoint("otlp"), endpoint("syslog"), age_cell(object, now)]
    }
}

fn check_otlp(report: &mut Report, path: &Path<'_>, otlp: &Value) {
    check_receiver(report, path, otlp, &["https", "http"]);
    if otlp["logs"] == false && otlp["traces"].is_null() {
        report.required(path, "must enable logs or traces");
    }
    let rate = otlp["traces"]["samplingRatePerMillion"].as_i64();
    if let Some(rate) = rate.filter(|rate| !(0..=1_000_000).contains(rate)) {
        let traces = path.child("traces");
        report.invalid(&traces.child("samplingRatePerMillion"), rate, "must be from 0 to 1000000");
    }
    let headers = path.child("headers");
    for (name, value) in otlp["headers"].as_object().into_iter().flatten() {
        let is_word = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        let is_text = |byte: u8| byte.is_ascii_graphic() || byte == b' ';
        if name.is_empty() || !name.bytes().all(is_word) {
            report.invalid(
                &headers,
                name.as_str(),
                "a header name may contain only letters, digits, '-' and '_'",
            );
        } else if OWN_HEADERS.contains(&name.to_ascii_lowercase().as_str()) {
            report.forbidden(&headers.key(name), "this header is set by the exporter");
        } else if !value.as_str().unwrap_or_default().bytes().all(is_text) {
            // The value may be a secret, so it is not quoted.
            report.forbidden(&headers.key(name), "may only have printable ASCII");
        }
    }
}

/// Validates an endpoint and its CA bundle. The first of `schemes` is the TLS scheme.
pub(super) fn check_receiver(
    report: &mut Report,
    path: &Path<'_>,
    receiver: &Value,
    schemes: &[&str],
) {
    let endpoint = text(receiver, "endpoint");
    let field = path.child("endpoint");
    if endpoint.is_empty() {
        report.required(&field, "");
    } else if let Err(error) = check_endpoint(endpoint, schemes) {
        report.invalid(&field, endpoint, &error.to_string());
    }
    // Decoding has rejected invalid base64.
    let bundle = STANDARD.decode(text(receiver, "caBundle")).unwrap_or_default();
    if bundle.is_empty() {
        return;
    }
    if endpoint.split("://").next() == schemes.first().copied() {
        check_ca_bundle(report, &path.child("caBundle"), &String::from_utf8_lossy(&bundle));
    } else {
        report.forbidden(&path.child("caBundle"), "may only be set when the endpoint uses TLS");
    }
}

#[derive(Debug, thiserror::Error)]
enum EndpointError<'a> {
    #[error("must begin with {}://", supported.join(":// or "))]
    Scheme { supported: &'a [&'a str] },
    #[error("may not have a user, a query, a fragment or spaces")]
    ForbiddenCharacter,
    #[error("must name a host")]
    Host,
    #[error("port must be from 1 to 65535")]
    Port,
    #[error("must have a port, and no path")]
    NotHostAndPort,
}

/// Checks an endpoint of the form `scheme://host[:port][/path]`. Only HTTP endpoints may omit the port or have a path.
fn check_endpoint<'a>(endpoint: &str, schemes: &'a [&'a str]) -> Result<(), EndpointError<'a>> {
    let Some((scheme, rest)) =
        endpoint.split_once("://").filter(|(scheme, _)| schemes.contains(scheme))
    else {
        return Err(EndpointError::Scheme { supported: schemes });
    };
    if rest.contains(|character: char| !character.is_ascii_graphic() || "?#@\\".contains(character))
    {
        return Err(EndpointError::ForbiddenCharacter);
    }
    let (authority, url_path) = rest.split_once('/').unwrap_or((rest, ""));
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, Some(port)),
        _ => (authority, None),
    };
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_ipv6 = bracketed.is_some_and(|address| address.parse::<std::net::Ipv6Addr>().is_ok());
    if !is_ipv6 && !names::dns_subdomain(&host.to_ascii_lowercase()).is_empty() {
        return Err(EndpointError::Host);
    }
    if port.is_some_and(|port| !port.parse::<u16>().is_ok_and(|port| port > 0)) {
        return Err(EndpointError::Port);
    }
    if !scheme.starts_with("http") && (port.is_none() || !url_path.is_empty()) {
        return Err(EndpointError::NotHostAndPort);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::kinds::podium::identity_provider::tests::invalid_fields;

    #[test]
    fn telemetry_export_validation_names_the_invalid_field() {
        let spec = json!({"otlp": {"endpoint": "http://a.b.svc:4318/otlp"}});
        let refused = |place, value| invalid_fields("TelemetryExport", spec.clone(), place, value);
        assert_eq!(refused("syslog.endpoint", json!("tls://[fd00::1]:6514")), [""; 0]);
        for (place, value, field) in [
            ("otlp.endpoint", json!("grpc://a:4317"), "otlp.endpoint"),
            ("otlp.endpoint", json!("https://me:secret@a"), "otlp.endpoint"),
            ("otlp.endpoint", json!("http://a:99999"), "otlp.endpoint"),
            ("otlp.endpoint", json!("http://:1"), "otlp.endpoint"),
            ("otlp.caBundle", json!("AAAA"), "otlp.caBundle"),
            ("otlp.logs", json!(false), "otlp"),
            ("otlp.headers", json!({"a b": "c"}), "otlp.headers"),
            ("otlp.headers", json!({"Host": "c"}), "otlp.headers[Host]"),
            ("otlp.headers", json!({"a": "b\r\nc: d"}), "otlp.headers[a]"),
            ("otlp.traces.samplingRatePerMillion", json!(-1), "otlp.traces.samplingRatePerMillion"),
            ("syslog", json!({}), "syslog.endpoint"),
            ("syslog.endpoint", json!("udp://a"), "syslog.endpoint"),
            ("excludeNamespaces", json!(["A"]), "excludeNamespaces[0]"),
        ] {
            assert_eq!(refused(place, value), [format!("spec.{field}")]);
        }
    }
}

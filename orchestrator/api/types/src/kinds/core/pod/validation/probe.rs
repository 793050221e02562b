//! Validation of container probes and lifecycle hooks.

use serde_json::Value;

use crate::kinds::core::service::validate_port_or_name;
use crate::names;
use crate::object::i64_at;
use crate::validation::{Path, Report, items, text};

/// Linux signal names without `SIG`. Of the real-time signals, only the first and last are listed.
const SIGNALS: &str = "ABRT ALRM BUS CHLD CLD CONT FPE HUP ILL INT IO IOT KILL PIPE POLL PROF PWR QUIT RTMAX RTMIN SEGV STKFLT STOP SYS TERM TRAP \
    TSTP TTIN TTOU URG USR1 USR2 VTALRM WINCH XCPU XFSZ";

/// Validates the probes and hooks of a long-running container.
pub(super) fn validate_all(report: &mut Report, path: &Path<'_>, container: &Value, spec: &Value) {
    for field in ["livenessProbe", "readinessProbe", "startupProbe"] {
        validate_probe(report, &path.child(field), &container[field], field != "readinessProbe");
    }
    validate_lifecycle(report, &path.child("lifecycle"), &container["lifecycle"]);
    let grace = spec["terminationGracePeriodSeconds"].as_i64().unwrap_or(i64::MAX);
    for hook in ["postStart", "preStop"] {
        if let Some(seconds) = i64_at(container, &["lifecycle", hook, "sleep", "seconds"])
            .filter(|seconds| *seconds > grace)
        {
            let detail = format!("must not exceed terminationGracePeriodSeconds ({grace})");
            report.ratcheted().invalid(
                &path.child("lifecycle").child(hook).child("sleep"),
                seconds,
                &detail,
            );
        }
    }
}

/// Validates a probe. `kills_container` marks a probe whose failure kills the container; such a probe's success
/// threshold must be 1.
fn validate_probe(report: &mut Report, path: &Path<'_>, probe: &Value, kills_container: bool) {
    if probe.is_null() {
        return;
    }
    validate_handler(report, path, probe, &["exec", "httpGet", "tcpSocket", "grpc"]);
    for field in [
        "initialDelaySeconds",
        "timeoutSeconds",
        "periodSeconds",
        "successThreshold",
        "failureThreshold",
    ] {
        report.not_negative(&path.child(field), &probe[field]);
    }
    let successes = i64_at(probe, &["successThreshold"]).unwrap_or(1);
    if kills_container && successes != 1 {
        report.invalid(&path.child("successThreshold"), successes, "must be 1");
    }
    if let Some(seconds) = i64_at(probe, &["terminationGracePeriodSeconds"]) {
        let path = path.child("terminationGracePeriodSeconds");
        if !kills_container {
            report.invalid(&path, seconds, "must not be set for readinessProbes");
        } else if seconds <= 0 {
            report.invalid(&path, seconds, "must be greater than 0");
        }
    }
}

fn validate_lifecycle(report: &mut Report, path: &Path<'_>, lifecycle: &Value) {
    for hook in ["postStart", "preStop"] {
        if !lifecycle[hook].is_null() {
            validate_handler(
                report,
                &path.child(hook),
                &lifecycle[hook],
                &["exec", "httpGet", "tcpSocket", "sleep"],
            );
        }
    }
    if let Some(name) = lifecycle["stopSignal"].as_str().filter(|name| !is_signal(name)) {
        report.invalid(
            &path.child("stopSignal"),
            name,
            "must name a signal, such as SIGQUIT or SIGRTMIN+3",
        );
    }
}

fn is_signal(name: &str) -> bool {
    match name.strip_prefix("SIGRTMIN+").or(name.strip_prefix("SIGRTMAX-")) {
        Some(distance) => matches!(distance.parse(), Ok(1..=15_u8)),
        None => SIGNALS.split(' ').any(|signal| name.strip_prefix("SIG") == Some(signal)),
    }
}

/// Requires exactly one of the given handler types.
fn validate_handler(report: &mut Report, path: &Path<'_>, object: &Value, kinds: &[&str]) {
    let mut has_handler = false;
    for kind in kinds {
        let path = path.child(kind);
        let handler = &object[*kind];
        if handler.is_null() {
            continue;
        }
        if has_handler {
            report.forbidden(&path, "may not specify more than 1 handler type");
            continue;
        }
        has_handler = true;
        match *kind {
            "exec" if items(handler, "command").is_empty() => {
                report.required(&path.child("command"), "");
            }
            "exec" => {}
            "httpGet" => validate_http_get(report, &path, handler),
            "grpc" if handler["mode"] == "TLS" => report.reject_unimplemented(&path.child("mode")),
            "grpc" => {
                validate_port_or_name(report, &path.child("port"), &handler["port"]);
                if handler["mode"] != "Plaintext" {
                    report.ratcheted().reject_unimplemented_if_set(&path, handler, "mode");
                }
            }
            "sleep" => report.not_negative(&path, &handler["seconds"]),
            _ => validate_port_or_name(report, &path.child("port"), &handler["port"]),
        }
    }
    if !has_handler {
        report.required(path, "must specify a handler type");
    }
}

fn validate_http_get(report: &mut Report, path: &Path<'_>, request: &Value) {
    if text(request, "path").is_empty() {
        report.required(&path.child("path"), "");
    }
    validate_port_or_name(report, &path.child("port"), &request["port"]);
    report.one_of(&path.child("scheme"), &request["scheme"], &["HTTP", "HTTPS"]);
    if request["protocol"] != "HTTP1" {
        report.ratcheted().reject_unimplemented_if_set(path, request, "protocol");
    }
    for header in items(request, "httpHeaders") {
        report.syntax(&path.child("httpHeaders"), &header["name"], names::http_header);
    }
}

//! Finds a request's action, and settles the path that is forwarded.
//!
//! Backends disagree about `//`, `%2F`, `\` and `;`. No reading of a forwarded path may lead to a place that another
//! rule protects.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use http::StatusCode;
use http::request::Parts;

use super::forward_auth::SUBREQUEST;
use super::head::with_path;
use crate::connection::Client;
use crate::path;
use crate::routing::{Action, Routing};
use crate::table::{ClaimedPath, TlsMode};

/// Returns the request's action and the length of the matched prefix, and sets the path in `head` to the one to
/// forward. Backends disagree about `//`, `%2F`, `\` and `;`, so a path is rejected if another reading of it leads to a
/// rule with another backend or with further access rules.
pub(super) fn find(
    client: &Client,
    host: &str,
    head: &mut Parts,
) -> Result<(Arc<Action>, usize), StatusCode> {
    let normalized = path::normal(head.uri.path()).ok_or(StatusCode::BAD_REQUEST)?;
    let routing = client.shared.routing();
    let site = routing.virtual_host(client.port, host).ok_or(StatusCode::NOT_FOUND)?;
    if !is_right_connection(client, &routing, host, &site.tls_mode) {
        return Err(StatusCode::MISDIRECTED_REQUEST);
    }
    // An authentication subrequest whose own rule is not served here must not reach a wider rule, which might approve
    // it.
    if let Some(paths) = routing.contested_paths.get(host)
        && head.headers.contains_key(SUBREQUEST)
        && is_meant_for_dropped_rule(paths, &normalized, client.port)
    {
        return Err(StatusCode::INTERNAL_SERVER_ERROR);
    }
    // Fast path: a path that needs no normalization has only one reading.
    if matches!(normalized, Cow::Borrowed(path) if !path.contains(';')) {
        return routing.find(site, host, head).ok_or(StatusCode::NOT_FOUND);
    }

    let normalized = normalized.into_owned();
    let readings = list_other_readings(head.uri.path(), &normalized)?;
    let as_sent = path::keep_empty_segments(head.uri.path()).filter(|path| *path != normalized);
    let mut find_for = |path: &str| {
        head.uri = with_path(&head.uri, path).ok()?;
        routing.find(site, host, head)
    };
    let (action, prefix_bytes) = find_for(&normalized).ok_or(StatusCode::NOT_FOUND)?;
    let mut others = readings.iter().filter_map(|reading| find_for(reading));
    if others.any(|(other, _)| other.is_evaded_by(&action)) {
        return Err(StatusCode::BAD_REQUEST);
    }
    // Keep empty segments as they were sent, provided that the path then matches the same rule.
    let mut forwarded = &normalized;
    if let Some(as_sent) = &as_sent {
        let mut has_same_rule = |path: &str| {
            find_for(path)
                .is_some_and(|(other, bytes)| Arc::ptr_eq(&other, &action) && bytes == prefix_bytes)
        };
        // A URL parser reads `//a/b` as the path `/b` on the host `a`.
        let after_host = normalized[1..].find('/').map_or("/", |slash| &normalized[slash + 1..]);
        if has_same_rule(as_sent)
            && (!as_sent.starts_with("//") || has_same_rule(&decode_slashes(after_host)?))
        {
            forwarded = as_sent;
        }
    }
    head.uri = with_path(&head.uri, forwarded)?;
    Ok((action, prefix_bytes))
}

/// Whether the client's connection may carry a request for `host`. A host is never served under another host's
/// certificate, nor a TLS host in plaintext.
fn is_right_connection(client: &Client, routing: &Routing, host: &str, tls_mode: &TlsMode) -> bool {
    match (&client.server_name, tls_mode) {
        (Some(name), TlsMode::Terminate(_)) => {
            name == host
                || routing
                    .virtual_host(client.port, name)
                    .map_or(routing.default_tls_config(client.port).is_some(), |named_site| {
                        named_site.tls_mode == *tls_mode
                    })
        }
        (None, TlsMode::Plain) => true,
        _ => false,
    }
}

/// An application that answers every path must not stand in for an authentication server. A served path other than `/`
/// always counts, so that a host's owner can keep other namespaces from interfering.
fn is_meant_for_dropped_rule(paths: &[ClaimedPath], path: &str, port: u16) -> bool {
    let matching = paths.iter().filter(|claimed| path.starts_with(&claimed.start));
    matching
        .max_by_key(|claimed| (claimed.start.len() > 1, claimed.ports.contains(&port)))
        .is_some_and(|claimed| !claimed.ports.contains(&port))
}

/// Returns the other paths that backends may take the request for.
fn list_other_readings(sent: &str, normalized: &str) -> Result<BTreeSet<String>, StatusCode> {
    let as_nginx = decode_slashes(&sent.replace("%2f", "%2F"))?;
    // In PCRE, `$` also matches before a final newline.
    let without_newline = as_nginx.strip_suffix("%0A").unwrap_or(&as_nginx).to_owned();
    let as_windows = decode_slashes(&normalized.replace("%5C", "/").replace('\\', "/"))?;
    let without_parameters: Vec<&str> =
        normalized.split('/').filter_map(|segment| segment.split(';').next()).collect();
    let as_servlets = decode_slashes(&without_parameters.join("/"))?;
    let mut readings = BTreeSet::from([
        decode_slashes(normalized)?,
        as_nginx,
        without_newline,
        as_windows,
        as_servlets,
    ]);
    readings.remove(normalized);
    Ok(readings)
}

fn decode_slashes(normalized: &str) -> Result<String, StatusCode> {
    path::normal(&normalized.replace("%2F", "/"))
        .map(Cow::into_owned)
        .ok_or(StatusCode::BAD_REQUEST)
}

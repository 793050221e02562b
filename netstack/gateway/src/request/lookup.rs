//! Finds a request's action, and settles the path that is forwarded.
//!
//! Backends disagree about `//` and `%2F`. No reading of a forwarded path may lead to a place that another rule protects.

use std::borrow::Cow;
use std::sync::Arc;

use http::StatusCode;
use http::request::Parts;

use super::head::with_path;
use crate::connection::Client;
use crate::path;
use crate::routing::Action;
use crate::table::TlsMode;

/// Returns the action and the length of the matched prefix.
pub(super) fn find(
    client: &Client,
    host: &str,
    head: &mut Parts,
) -> Result<(Arc<Action>, usize), StatusCode> {
    let normalized = path::normal(head.uri.path()).ok_or(StatusCode::BAD_REQUEST)?;
    let routing = client.shared.routing();
    let site = routing.virtual_host(client.port, host).ok_or(StatusCode::NOT_FOUND)?;
    // Never serve a host under another host's certificate, or a TLS host in plaintext.
    let fits = match (&client.server_name, &site.tls_mode) {
        (Some(name), TlsMode::Terminate(_)) => {
            name == host
                || routing
                    .virtual_host(client.port, name)
                    .is_some_and(|it| it.tls_mode == site.tls_mode)
        }
        (None, TlsMode::Plain) => true,
        _ => false,
    };
    if !fits {
        return Err(StatusCode::MISDIRECTED_REQUEST);
    }
    let Cow::Owned(normalized) = normalized else {
        return routing.find(site, host, head).ok_or(StatusCode::NOT_FOUND);
    };

    let as_sent = path::keep_empty_segments(head.uri.path()).filter(|path| *path != normalized);
    let mut find_for = |path: &str| {
        head.uri = with_path(&head.uri, path).ok()?;
        routing.find(site, host, head)
    };
    let (action, prefix_bytes) = find_for(&normalized).ok_or(StatusCode::NOT_FOUND)?;
    if normalized.contains("%2F") {
        let decoded = find_for(&decode_slashes(&normalized)?);
        if decoded.is_some_and(|(other, _)| other.restricts_access() && other.route != action.route)
        {
            return Err(StatusCode::BAD_REQUEST);
        }
    }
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

fn decode_slashes(normalized: &str) -> Result<String, StatusCode> {
    path::normal(&normalized.replace("%2F", "/"))
        .map(Cow::into_owned)
        .ok_or(StatusCode::BAD_REQUEST)
}

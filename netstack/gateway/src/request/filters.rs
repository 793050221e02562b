//! HTTPRoute filters: header modification, URL rewrites and redirects.

use http::header::{HOST, HeaderName};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, StatusCode};

use super::head;
use crate::connection::Client;
use crate::table::{Filter, HeaderEdit, NewPath, Redirect};

/// The status for an invalid filter, which only an unvalidated table can contain.
const BROKEN: StatusCode = StatusCode::INTERNAL_SERVER_ERROR;

/// Applies request filters. Returns the status and location if a filter redirects.
pub(super) fn apply_to_request(
    filters: [&[Filter]; 2],
    head: &mut Parts,
    client: &Client,
    prefix_bytes: usize,
) -> Result<Option<(StatusCode, HeaderValue)>, StatusCode> {
    let mut rewritten = None;
    for filter in filters.into_iter().flatten() {
        match filter {
            Filter::Request(edits) => {
                // CGI servers treat underscores as hyphens.
                for change in edits {
                    if let HeaderEdit::Set(name, _) | HeaderEdit::Remove(name) = change {
                        head::remove_all_spellings(&mut head.headers, name);
                    }
                    if let HeaderEdit::Remove(name) = change
                        && let Some(prefix) = name.strip_suffix('*')
                    {
                        remove_with_prefix(&mut head.headers, prefix);
                    }
                }
                edit(edits, &mut head.headers);
            }
            Filter::Rewrite(rewrite) => {
                if let Some(host) = &rewrite.host {
                    head.headers.insert(HOST, host.parse().map_err(|_| BROKEN)?);
                }
                rewritten = rewrite.path.as_ref().or(rewritten);
            }
            Filter::Redirect(redirect) => {
                let status = StatusCode::from_u16(redirect.status).map_err(|_| BROKEN)?;
                return Ok(Some((status, location(redirect, head, client, prefix_bytes)?)));
            }
            Filter::Response(_) | Filter::Mirror(..) => {}
        }
    }
    if let Some(new) = rewritten {
        head.uri = head::with_path(&head.uri, &replace(head.uri.path(), new, prefix_bytes))?;
    }
    Ok(None)
}

/// Applies response header filters.
pub(super) fn apply_to_response(filters: [&[Filter]; 2], headers: &mut HeaderMap) {
    for filter in filters.into_iter().flatten() {
        if let Filter::Response(edits) = filter {
            edit(edits, headers);
        }
    }
}

/// Keeps the headers that frame the request.
fn remove_with_prefix(headers: &mut HeaderMap, prefix: &str) {
    let prefix = prefix.replace('_', "-");
    let is_matched = |name: &&HeaderName| {
        let is_framing = *name == HOST || name.as_str().starts_with("content-");
        !is_framing && name.as_str().replace('_', "-").starts_with(&prefix)
    };
    let matched: Vec<HeaderName> = headers.keys().filter(is_matched).cloned().collect();
    for name in matched {
        headers.remove(name);
    }
}

fn edit(edits: &[HeaderEdit], headers: &mut HeaderMap) {
    for edit in edits {
        let (name, value) = match edit {
            HeaderEdit::Remove(name) => {
                headers.remove(name.as_str());
                continue;
            }
            HeaderEdit::Set(name, value) | HeaderEdit::Add(name, value) => (name, value),
        };
        if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), value.parse()) {
            if matches!(edit, HeaderEdit::Set(..)) {
                headers.insert(name, value);
            } else {
                headers.append(name, value);
            }
        }
    }
}

fn replace(path: &str, new: &NewPath, prefix_bytes: usize) -> String {
    let path = match new {
        NewPath::Whole(path) => path.clone(),
        NewPath::Prefix(prefix) => {
            [prefix.trim_end_matches('/'), path.get(prefix_bytes..).unwrap_or_default()].concat()
        }
    };
    if path.is_empty() { "/".to_owned() } else { path }
}

fn location(
    redirect: &Redirect,
    head: &Parts,
    client: &Client,
    prefix_bytes: usize,
) -> Result<HeaderValue, StatusCode> {
    let requested_host = head.headers.get(HOST).and_then(|host| head::name(host.to_str().ok()?));
    let host = redirect.place.host.as_deref().or(requested_host).filter(|host| !host.is_empty());
    let host = host.ok_or(StatusCode::BAD_REQUEST)?;
    let is_secure = redirect.is_secure.unwrap_or(client.is_secure());
    let (scheme, default_port) = if is_secure { ("https", 443) } else { ("http", 80) };
    let implied_port = if redirect.is_secure.is_some() { default_port } else { client.public_port };
    let port = redirect.port.unwrap_or(implied_port);
    let port = if port == default_port { String::new() } else { format!(":{port}") };
    let uri = match &redirect.place.path {
        Some(new) => head::with_path(&head.uri, &replace(head.uri.path(), new, prefix_bytes))?,
        None => head.uri.clone(),
    };
    format!("{scheme}://{host}{port}{uri}").parse().map_err(|_| BROKEN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_prefix_rewrite_replaces_whole_segments() {
        for (path, prefix, new, expected) in [
            ("/foo/bar", "/foo", "/xyz", "/xyz/bar"),
            ("/foo/bar", "/foo", "/xyz/", "/xyz/bar"),
            ("/foo", "/foo", "/xyz", "/xyz"),
            ("/foo/", "/foo", "/xyz", "/xyz/"),
            ("/foo/bar", "/foo", "", "/bar"),
            ("/foo", "/foo", "/", "/"),
            ("/bar", "", "/xyz", "/xyz/bar"),
        ] {
            assert_eq!(replace(path, &NewPath::Prefix(new.into()), prefix.len()), expected);
        }
    }
}

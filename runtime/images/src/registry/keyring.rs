//! Pull secret matching, by the rules of the kubelet's keyring (Kubernetes documentation, "Interpretation of
//! config.json").
//!
//! A key is `[scheme://]host[:port][/path]`. It matches an image if the ports are equal, the hosts match label by label
//! with `*` as a wildcard, and its path is a prefix of the repository.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use serde_json::Value;

use crate::config::Credential;
use crate::reference::Reference;

/// The credentials to try for an image, most specific key first. Each document is a Docker `config.json` or a legacy
/// `.dockercfg`; malformed documents and entries are skipped.
#[must_use]
pub fn credentials_for(docker_configs: &[String], image: &Reference) -> Vec<Credential> {
    let mut matching = Vec::new();
    for document in docker_configs {
        let Ok(document) = serde_json::from_str::<Value>(document) else { continue };
        let entries = field(&document, "auths").unwrap_or(&document).as_object();
        for (key, entry) in entries.into_iter().flatten() {
            let (host, path) = split_key(key);
            if host_matches(&host, image.host())
                && image.repository().starts_with(path)
                && let Some(credential) = credential(entry)
            {
                matching.push((format!("{host}/{path}"), credential));
            }
        }
    }
    // Descending order puts longer paths before their prefixes, and literal labels before `*`.
    matching.sort_by(|(left_key, _), (right_key, _)| right_key.cmp(left_key));
    let mut credentials = Vec::new();
    for (_, credential) in matching {
        if !credentials.contains(&credential) {
            credentials.push(credential);
        }
    }
    credentials
}

/// Splits a key of a Docker config into the host and the repository prefix. A leading API version, as in
/// `https://index.docker.io/v1/`, is not part of the prefix.
fn split_key(key: &str) -> (String, &str) {
    let key = key.trim_start_matches("https://").trim_start_matches("http://");
    let (host, path) = key.split_once('/').unwrap_or((key, ""));
    let path = match path.split_once('/').unwrap_or((path, "")) {
        ("v1" | "v2", rest) => rest,
        _ => path,
    };
    let is_hub = matches!(host, "index.docker.io" | "registry-1.docker.io");
    (if is_hub { "docker.io" } else { host }.to_ascii_lowercase(), path)
}

fn host_matches(pattern: &str, host: &str) -> bool {
    let host = host.to_ascii_lowercase();
    // For an IPv6 literal, the "port" includes most of the address, which must be equal too.
    let (pattern, pattern_port) = pattern.split_once(':').unwrap_or((pattern, ""));
    let (host, port) = host.split_once(':').unwrap_or((&host, ""));
    let patterns = pattern.split('.');
    let labels = host.split('.');
    pattern_port == port
        && patterns.clone().count() == labels.clone().count()
        && patterns.zip(labels).all(|(pattern, label)| label_matches(pattern, label))
}

fn label_matches(pattern: &str, label: &str) -> bool {
    let mut literals = pattern.split('*');
    let (Some(first), Some(last)) = (literals.next(), literals.next_back()) else {
        return pattern == label;
    };
    let middle = label.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
    middle
        .and_then(|middle| {
            literals.try_fold(middle, |rest, literal| Some(rest.split_once(literal)?.1))
        })
        .is_some()
}

/// Reads the credential of a Docker config entry. `auth` (base64 of `username:password`, with or without padding and
/// line breaks) takes precedence over the separate fields.
fn credential(entry: &Value) -> Option<Credential> {
    let text = |name| field(entry, name).and_then(Value::as_str);
    let joined = text("auth").and_then(|auth| {
        let decoded = STANDARD_NO_PAD.decode(auth.replace(['=', '\n', '\r', ' '], ""));
        String::from_utf8(decoded.ok()?).ok()
    });
    let (username, password) = (joined.as_deref().and_then(|joined| joined.split_once(':')))
        .or_else(|| text("username").zip(text("password")))
        .filter(|pair| *pair != ("", ""))?;
    Some(Credential { username: username.to_owned(), password: password.to_owned() })
}

/// Looks up a JSON field case-insensitively, as Go does.
fn field<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    object
        .as_object()?
        .iter()
        .find(|(key, _)| key.eq_ignore_ascii_case(name))
        .map(|(_, value)| value)
}

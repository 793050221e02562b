//! The gateway's route table as plain data. Rules, actions and certificates are referenced by index.
//!
//! `podium_gateway_routes` builds the table and `podium_gateway` serves it. This crate also has the parsers that both
//! must agree on: paths, expressions, templates, password files and certificates. It does no I/O.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod ca_bundle;
mod certificate;
pub mod passwords;
pub mod path;
pub mod policy;
pub mod template;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use regex_automata::meta::Regex;
use regex_automata::nfa::thompson::WhichCaptures;
use serde::{Deserialize, Serialize};

pub use crate::ca_bundle::CaBundle;
pub use crate::certificate::{Certificate, CertificateError, is_valid_for_host};
use crate::policy::Policy;

/// The size limit of a compiled regular expression: a few hundred states. That suffices for handwritten patterns, and
/// matching time grows with it.
const EXPRESSION_BYTES_MAX: usize = 64 * 1024;

/// The port of ACME HTTP-01 challenges (RFC 8555, 8.3).
pub const ACME_PORT: u16 = 80;
pub const HTTPS_PORT: u16 = 443;
/// The path of a challenge, without its token.
pub const ACME_PATH: &str = "/.well-known/acme-challenge/";

/// The complete routing configuration of the gateway.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    /// The HTTP and TLS listeners by port.
    pub ports: BTreeMap<u16, Port>,
    /// The index of the action for all connections to each TCP port. These ports are not in `ports`.
    pub tcp_ports: BTreeMap<u16, usize>,
    /// The index of the action for all datagrams to each UDP port.
    pub udp_ports: BTreeMap<u16, usize>,
    /// Maps a local port to the port that clients connect to, where a Service in front of the gateway translates it.
    pub public_ports: BTreeMap<u16, u16>,
    /// The local ports that accept connections only on these local addresses.
    pub private_ports: BTreeMap<u16, BTreeSet<IpAddr>>,
    pub rules: Vec<Rule>,
    pub actions: Vec<Action>,
    /// The access rules that actions share. Only the fields that restrict access are used.
    pub access_policies: Vec<Policy>,
    pub certificates: Vec<Certificate>,
    pub backend_tls: Vec<BackendTls>,
    /// The hosts whose HTTP-01 challenges the gateway answers, each with the thumbprint of the ACME account key.
    pub acme_hosts: BTreeMap<String, String>,
    /// The peers whose `X-Forwarded-For` and `X-Forwarded-Proto` count.
    pub trusted_proxies: Vec<IpNet>,
    /// The peers whose connections start with a header of the PROXY protocol.
    pub proxy_protocol_sources: Vec<IpNet>,
    /// For each local port, the index of the certificate for connections whose server name matches no host.
    pub default_certificates: BTreeMap<u16, usize>,
    /// The paths of each host that has a rule which is not served on all its ports.
    pub contested_paths: BTreeMap<String, Vec<ClaimedPath>>,
}

/// The literal start of a path in an Ingress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimedPath {
    pub start: String,
    /// The local ports on which it is served, or 0.
    pub ports: [u16; 2],
}

impl Table {
    /// Returns whether the table opens no port.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ports.is_empty() && self.tcp_ports.is_empty() && self.udp_ports.is_empty()
    }
}

/// Endpoint addresses by backend name. They change far more often than the table.
pub type Endpoints = BTreeMap<String, Vec<SocketAddr>>;

/// A listener on a host port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// True if the listener expects TLS.
    pub is_secure: bool,
    /// Virtual hosts by exact name, `*.` wildcard, or empty string for the default. Only the most specific match is
    /// used.
    pub sites: BTreeMap<String, VirtualHost>,
}

/// The TLS mode and rules for one host name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VirtualHost {
    pub tls_mode: TlsMode,
    /// Rule indexes; the first match wins.
    pub rules: Vec<usize>,
}

/// The TLS handling of a virtual host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TlsMode {
    Plain,
    /// Terminates TLS with whichever of these certificates suits the client. Without any, it uses a self-signed one.
    Terminate(Vec<usize>),
    /// Passes TLS through to a target of the first rule.
    Pass,
}

/// Match conditions and the action they select.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// All conditions must match.
    pub conditions: Vec<Condition>,
    /// The index of the action.
    pub action: usize,
}

/// A match condition on a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// The host contains this many dots.
    Dots(usize),
    /// Matches the [normalized](crate::path) path.
    Path(StringMatch),
    /// An [`expression`] for the [decoded](crate::path::decoded::adapt_pattern) path.
    DecodedPath(String),
    /// Matches whole leading path segments. The prefix has no trailing slash.
    Prefix(String),
    /// Matches the first characters of the path, in any case.
    StartsWith(String),
    /// Matches the first characters of the path, in the same case.
    StartsWithExactly(String),
    Method(String),
    /// Matches a header, given its lower-case name.
    Header(String, StringMatch),
    /// Matches the first query parameter with this name.
    Query(String, StringMatch),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StringMatch {
    Exact(String),
    /// A regular [`expression`] that must match the whole string.
    Like(String),
}

/// The filters and backends applied to a matched request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Action {
    /// The name of the route object, for logs and metrics.
    pub route: String,
    /// Filters in order of application.
    pub filters: Vec<Filter>,
    /// Weighted backends. If empty, the response is 500.
    pub targets: Vec<Target>,
    /// The time limit until the response is complete.
    pub timeout: Option<Duration>,
    pub policy: Option<Box<Policy>>,
    /// Whether it answers only the requests that a later rule would forward. It stands for an access rule that applies
    /// to the same host and path on another port.
    pub is_blocker: bool,
}

/// A weighted backend of an action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    pub weight: u32,
    /// The Service port to forward to. If `None`, the response is 500.
    pub backend: Option<Backend>,
    /// Filters applied after those of the action.
    pub filters: Vec<Filter>,
}

/// A port of a Service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// The key in [`Endpoints`].
    pub name: String,
    /// Selects HTTP/2 with prior knowledge instead of HTTP/1.1.
    pub is_http2: bool,
    /// The index of the TLS settings, or `None` for plaintext. Backends with the same name have the same settings.
    pub tls: Option<usize>,
}

/// The settings for TLS connections to a backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendTls {
    /// The SNI name. The backend's certificate must be valid for it, unless there are `subject_alt_names`.
    pub server_name: String,
    /// DNS names and URIs, of which the certificate must have one.
    pub subject_alt_names: Vec<String>,
    /// The trusted CAs in PEM, or `None` for those of the operating system.
    pub ca_bundle: Option<String>,
    pub skips_verification: bool,
    pub client_certificate: Option<Certificate>,
}

/// Returns whether the text contains a PEM certificate.
#[must_use]
pub fn is_ca_bundle(text: &str) -> bool {
    podium_tls::TrustStore::only(text).is_ok()
}

/// An HTTPRoute filter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Filter {
    /// Modifies request headers.
    Request(Vec<HeaderEdit>),
    /// Modifies response headers.
    Response(Vec<HeaderEdit>),
    /// Rewrites the host or path.
    Rewrite(UrlRewrite),
    Redirect(Redirect),
    /// Mirrors a fraction (numerator, denominator) of requests to another backend and discards its responses.
    Mirror(Backend, u32, u32),
}

/// A modification of a named header.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeaderEdit {
    Set(String, String),
    Add(String, String),
    /// In a request, a final `*` matches any rest of a name.
    Remove(String),
}

/// Replacements for parts of the request URL.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UrlRewrite {
    pub host: Option<String>,
    pub path: Option<NewPath>,
}

/// A path replacement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewPath {
    /// Replaces the full path.
    Whole(String),
    /// Replaces the part that [`Condition::Prefix`] matched.
    Prefix(String),
}

/// An HTTP redirect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redirect {
    pub status: u16,
    /// Selects `https` or `http`; `None` keeps the request's scheme.
    pub is_secure: Option<bool>,
    /// The port to redirect to. Defaults to the standard port of an explicit scheme, otherwise to the listener's port.
    pub port: Option<u16>,
    /// The new host and path.
    pub place: UrlRewrite,
}

/// Returns the host patterns that match a host or wildcard, most specific first: the name itself, the wildcards that
/// include it, and the empty catch-all pattern.
pub fn covering(host: &str) -> impl Iterator<Item = std::borrow::Cow<'_, str>> {
    let name = host.strip_prefix("*.").unwrap_or(host);
    let wildcards = name.match_indices('.').map(|(dot, _)| format!("*{}", &name[dot..]).into());
    let catch_all = (!host.is_empty()).then(|| "".into());
    std::iter::once(host.into()).chain(wildcards).chain(catch_all)
}

/// Returns whether this lower-case header name is hop-by-hop. Such headers are not forwarded, and filters may not set
/// them.
#[must_use]
pub fn is_hop_by_hop(name: &str) -> bool {
    matches!(
        name,
        "connection"
            | "expect"
            | "http2-settings"
            | "keep-alive"
            | "proxy-authorization"
            | "proxy-connection"
            | "te"
            | "transfer-encoding"
            | "upgrade"
    )
}

/// The reason why a regular expression is rejected.
#[derive(Debug, thiserror::Error)]
pub enum ExpressionError {
    #[error("{0:?} is not a valid regular expression")]
    Invalid(String),
    #[error("regular expression {0:?} is too large")]
    TooLarge(String),
    #[error("a regular expression may have at most nine groups")]
    TooManyGroups,
}

/// Compiles an anchored, linear-time regular expression.
pub fn expression(pattern: &str) -> Result<Regex, ExpressionError> {
    // Capture groups would need memory in every state, adding up to megabytes.
    compile(pattern, WhichCaptures::Implicit)
}

/// Like [`expression`], but it captures up to nine groups.
pub fn expression_with_groups(pattern: &str) -> Result<Regex, ExpressionError> {
    let regex = compile(pattern, WhichCaptures::All)?;
    if regex.captures_len() > 10 {
        return Err(ExpressionError::TooManyGroups);
    }
    Ok(regex)
}

fn compile(pattern: &str, captures: WhichCaptures) -> Result<Regex, ExpressionError> {
    let config = Regex::config().nfa_size_limit(Some(EXPRESSION_BYTES_MAX));
    let config =
        config.hybrid(false).dfa(false).onepass(false).backtrack(false).which_captures(captures);
    let built = Regex::builder().configure(config).build(&format!("^(?:{pattern})$"));
    built.map_err(|error| match error.size_limit() {
        Some(_) => ExpressionError::TooLarge(pattern.to_owned()),
        None => ExpressionError::Invalid(pattern.to_owned()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_patterns_are_ordered_most_specific_first() {
        let all = |host| covering(host).collect::<Vec<_>>();
        assert_eq!(all("a.b.org"), ["a.b.org", "*.b.org", "*.org", ""]);
        assert_eq!(all("*.b.org"), ["*.b.org", "*.org", ""]);
        assert_eq!(all(""), [""]);
    }

    #[test]
    fn regex_is_anchored_and_size_limited() {
        let either = expression("/a|/b[0-9]+").expect("an expression");
        assert!(either.is_match("/b12") && !either.is_match("/a/b1"));
        assert!(
            expression("(a{1000}){1000}")
                .is_err_and(|error| error.to_string().contains("too large"))
        );
        let grouped = expression("(a)(b)").expect("an expression");
        assert_eq!(grouped.group_info().all_group_len(), 1);
    }
}

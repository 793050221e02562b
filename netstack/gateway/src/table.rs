//! All that the proxy is told, as data. Rules, actions and certificates are named by their places in their lists.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use regex_automata::meta::Regex;
use regex_automata::nfa::thompson::WhichCaptures;
use serde::{Deserialize, Serialize};

/// Some hundred states: enough for what is written by hand, and a request is matched in a time that grows with it.
const EXPRESSION_BYTES_MAX: usize = 64 * 1024;

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    /// What is listened on.
    pub ports: BTreeMap<u16, Port>,
    /// Of all sites.
    pub rules: Vec<Rule>,
    /// Of all rules.
    pub actions: Vec<Action>,
    /// Of all doors.
    pub certificates: Vec<Certificate>,
}

/// Where backends are, by their names. They change far more often than the table.
pub type Endpoints = BTreeMap<String, Vec<SocketAddr>>;

/// A port of the machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// Whether connections begin with TLS.
    pub is_secure: bool,
    /// By host: a name, `*.` and a name, or empty for all. Of those that cover a request's host only the narrowest counts.
    pub sites: BTreeMap<String, VirtualHost>,
}

/// What is served for a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VirtualHost {
    /// What becomes of TLS.
    pub door: TlsMode,
    /// The first that fits a request is followed.
    pub rules: Vec<usize>,
}

/// What becomes of TLS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TlsMode {
    /// There is none.
    Plain,
    /// It ends here, with the one of these certificates that suits the client.
    Terminate(Vec<usize>),
    /// It goes to a target of the first rule, unread.
    Pass,
}

/// Which requests an action is for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// All must hold.
    pub conditions: Vec<Condition>,
    /// What is done then.
    pub action: usize,
}

/// Something about a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// Its host has so many dots.
    Dots(usize),
    /// Its path, in [normal form](crate::path).
    Path(StringMatch),
    /// Its path begins with these whole segments; no slash ends them.
    Prefix(String),
    /// Its method.
    Method(String),
    /// A header, by its name in lower case.
    Header(String, StringMatch),
    /// The first parameter of its query that has this name.
    Query(String, StringMatch),
}

/// What a text is to be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StringMatch {
    /// This.
    Exact(String),
    /// Anything of which an [`expression`] matches the whole.
    Like(String),
}

/// What is done with a request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Action {
    /// Which object has asked for it, for the log and the metrics.
    pub route: String,
    /// In this order.
    pub filters: Vec<Filter>,
    /// One of them gets it. Without any, the answer is 500.
    pub targets: Vec<Target>,
    /// Until the end of the answer.
    pub timeout: Option<Duration>,
}

/// Who gets a share of the requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// How large a share.
    pub weight: u32,
    /// Without one, the answer is 500.
    pub backend: Option<Backend>,
    /// Behind those of the action.
    pub filters: Vec<Filter>,
}

/// A port of a Service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// As in [`Endpoints`].
    pub name: String,
    /// Whether it speaks HTTP/2 from the first byte, and not HTTP/1.1.
    pub is_http2: bool,
}

/// Something that is done on the way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Filter {
    /// To the headers of the request.
    Request(Vec<HeaderEdit>),
    /// To those of the answer.
    Response(Vec<HeaderEdit>),
    /// The backend is asked for another host, or path.
    Rewrite(UrlRewrite),
    /// The client is sent elsewhere.
    Redirect(Redirect),
    /// Of so many requests in so many, another backend gets a copy. Its answer is dropped.
    Mirror(Backend, u32, u32),
}

/// A change of the header of a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeaderEdit {
    /// This value and no other.
    Set(String, String),
    /// This value too.
    Add(String, String),
    /// None.
    Remove(String),
}

/// What differs from the request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UrlRewrite {
    /// The host.
    pub host: Option<String>,
    /// The path.
    pub path: Option<NewPath>,
}

/// Another path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewPath {
    /// For all of it.
    Whole(String),
    /// For what [`Condition::Prefix`] has matched.
    Prefix(String),
}

/// Where a client is sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redirect {
    /// Of HTTP.
    pub status: u16,
    /// Whether to `https`; as it came, if not said.
    pub is_secure: Option<bool>,
    /// If not said, the usual one of a scheme that is said, else the one that it came to.
    pub port: Option<u16>,
    /// The rest.
    pub place: UrlRewrite,
}

/// A chain of certificates and its key, in PEM.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Certificate {
    /// The server's own first.
    pub chain: Vec<u8>,
    /// Secret.
    pub key: Vec<u8>,
}

impl Certificate {
    /// Whether clients can be shown it.
    ///
    /// # Errors
    /// Why not, for people.
    pub fn check(&self) -> Result<(), String> {
        crate::tls::certified(self).map(drop)
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificate").finish_non_exhaustive()
    }
}

/// The hosts that cover a host, or all that a wildcard stands for: itself, wildcards from the narrowest on, and the empty one.
pub fn covering(host: &str) -> impl Iterator<Item = std::borrow::Cow<'_, str>> {
    let name = host.strip_prefix("*.").unwrap_or(host);
    let wildcards = name.match_indices('.').map(|(dot, _)| format!("*{}", &name[dot..]).into());
    let all = (!host.is_empty()).then(|| "".into());
    std::iter::once(host.into()).chain(wildcards).chain(all)
}

/// Whether the header of this name, in lower case, is about one connection. It is neither passed on nor for a filter to set.
#[must_use]
pub fn names_a_hop(name: &str) -> bool {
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

/// What matches the whole of texts, in a time that is linear in their length.
///
/// # Errors
/// It is no regular expression, or too large a one; for people.
pub fn expression(pattern: &str) -> Result<Regex, String> {
    let config = Regex::config().nfa_size_limit(Some(EXPRESSION_BYTES_MAX));
    let config = config.hybrid(false).dfa(false).onepass(false).backtrack(false);
    // Else matching takes memory for each group in each state: megabytes.
    let config = config.which_captures(WhichCaptures::Implicit);
    let built = Regex::builder().configure(config).build(&format!("^(?:{pattern})$"));
    built.map_err(|error| match error.size_limit() {
        Some(_) => format!("{pattern:?} is too large a regular expression"),
        None => format!("{pattern:?} is no regular expression"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_covered_from_the_narrowest_on() {
        let all = |host| covering(host).collect::<Vec<_>>();
        assert_eq!(all("a.b.org"), ["a.b.org", "*.b.org", "*.org", ""]);
        assert_eq!(all("*.b.org"), ["*.b.org", "*.org", ""]);
        assert_eq!(all(""), [""]);
    }

    #[test]
    fn an_expression_matches_the_whole_and_has_a_size() {
        let either = expression("/a|/b[0-9]+").expect("an expression");
        assert!(either.is_match("/b12") && !either.is_match("/a/b1"));
        assert!(expression("(a{1000}){1000}").is_err_and(|why| why.contains("too large")));
        let grouped = expression("(a)(b)").expect("an expression");
        assert_eq!(grouped.group_info().all_group_len(), 1);
    }
}

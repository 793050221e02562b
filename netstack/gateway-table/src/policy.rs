//! The optional features of a route, as plain data. A route without a [`Policy`] pays nothing for them.

mod cors;

use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::passwords::Users;
use crate::template::Template;
use crate::{Backend, CaBundle, StringMatch};

/// The fields are in the order in which they apply.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    pub is_https_only: bool,
    /// Indexes into the table's `access_policies`. A request must pass all of them, and the rules of this policy.
    pub access_policies: Vec<usize>,
    pub client_certificate: Option<ClientCertificate>,
    pub denied_sources: Vec<IpNet>,
    pub allowed_sources: Option<Vec<IpNet>>,
    pub cors: Option<Cors>,

    /// The status and location with which all requests are answered.
    pub redirect: Option<(u16, Template)>,
    pub body_bytes_max: Option<u64>,
    pub limits: Limits,
    pub basic_auth: Option<BasicAuth>,
    pub forward_auth: Option<ForwardAuth>,
    /// Whether it is enough to pass one of `allowed_sources`, `basic_auth` and `forward_auth`.
    pub satisfies_any: bool,
    pub sticky_cookie: Option<StickyCookie>,
    pub canary: Option<Canary>,
    /// Requests with equal values go to the same endpoint.
    pub hash_key: Option<Template>,
    /// The expression whose groups templates refer to.
    pub path_pattern: Option<String>,
    /// An empty value removes the header.
    pub request_headers: Vec<(String, Template)>,
    /// The path that the backend sees. It may have a query.
    pub rewrite: Option<Template>,
    /// How long the backend may be silent before it responds.
    pub backend_timeout: Option<Duration>,
    pub response_headers: ResponseHeaders,
    /// In lower case. `*TEXT*` matches a part of the header.
    pub denied_user_agents: Vec<String>,
    /// Whether responses are compressed. `None` leaves that to the listener.
    pub compresses: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseHeaders {
    /// An empty value removes the header.
    pub set: Vec<(String, Template)>,
    pub added: Vec<(String, Template)>,
    /// For a status below 400.
    pub added_on_success: Vec<(String, Template)>,
}

impl Policy {
    #[must_use]
    pub fn authenticates(&self) -> bool {
        self.client_certificate.is_some()
            || self.basic_auth.is_some()
            || self.forward_auth.is_some()
    }

    /// Whether it has access rules of its own, apart from `access_policies`.
    #[must_use]
    pub fn restricts_access(&self) -> bool {
        self.authenticates() || self.allowed_sources.is_some() || !self.denied_sources.is_empty()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientCertificate {
    /// CA certificates and revocation lists in PEM.
    pub trust: String,
    pub requirement: Requirement,
    pub intermediates_max: usize,
    /// An expression for the subject in the form of RFC 2253.
    pub subject_pattern: Option<String>,
    /// Whether the backend gets the certificate in a header.
    pub is_forwarded: bool,
    pub error_page: Option<Template>,
}

impl ClientCertificate {
    /// Whether it has a CA certificate, and all its revocation lists can be read.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.build_verifier().is_some()
    }

    #[must_use]
    pub fn build_verifier(&self) -> Option<Arc<CaBundle>> {
        CaBundle::parse(self.trust.as_bytes()).map(Arc::new)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Requirement {
    #[default]
    Valid,
    ValidOrAbsent,
    /// The backend decides.
    None,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cors {
    /// In lower case. Each may have one `*`.
    pub origins: Vec<String>,
    /// The other response headers.
    pub headers: Vec<(String, String)>,
    pub dialect: CorsDialect,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CorsDialect {
    /// A wildcard stands for one label, `*` is sent as it is, and every OPTIONS request is a preflight.
    Nginx,
    /// A wildcard stands for any labels, and `*` is answered with what the client asked for.
    GatewayApi,
}

/// Limits for each client address on each node, shared by the paths of a route.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    pub rates: [Option<Rate>; 2],
    pub in_flight_max: Option<usize>,
    pub exempt_sources: Vec<IpNet>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rate {
    pub interval: Duration,
    /// How many requests may be ahead of the rate.
    pub burst: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BasicAuth {
    pub realm: String,
    pub users: Users,
}

/// Asks another server about each request. Only a 2xx response admits it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardAuth {
    pub backend: Backend,
    pub protocol: AuthProtocol,
    /// `None` for the method of the client's request.
    pub method: Option<String>,
    pub path: Template,
    /// The lower-case names of the client's headers that are sent, or `None` for all.
    pub client_headers: Option<Vec<String>>,
    /// Sent in addition to the client's headers.
    pub request_headers: Vec<(String, Template)>,
    /// The lower-case names of the headers that are copied from the response to the request. A final `*` matches any rest.
    pub response_headers: Vec<String>,
    /// Whether all other headers are copied too, except those that describe the response itself.
    pub copies_all_headers: bool,
    /// Where a 401 response redirects the client.
    pub sign_in: Option<Template>,
    /// Whether error responses carry the server's cookies too.
    pub always_sets_cookies: bool,
}

/// How the response of an authentication server is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthProtocol {
    /// As by nginx's `auth_request`: the client gets only the status 401 or 403 of a denial.
    AuthRequest,
    /// As by Traefik and Caddy: the client gets the server's redirect, or its page for the status 401 or 403.
    ForwardAuth,
    /// As by Envoy: like [`Self::ForwardAuth`], but only the status 200 admits the request.
    ExtAuthz,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StickyCookie {
    pub name: String,
    /// The text that follows the value in `Set-Cookie`.
    pub attributes: String,
    /// Keeps clients from deriving pod addresses from the value.
    pub salt: String,
}

/// Lets a request choose between an action's first target and its second, the canary. Otherwise the weights decide.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Canary {
    /// A header whose value is `always` or `never`, or else matches `header_value`.
    pub header: Option<String>,
    pub header_value: Option<StringMatch>,
    pub cookie: Option<String>,
}

/// Whether one of the ranges contains the address.
#[must_use]
pub fn contains(ranges: &[IpNet], address: std::net::IpAddr) -> bool {
    ranges.iter().any(|range| range.contains(&address))
}

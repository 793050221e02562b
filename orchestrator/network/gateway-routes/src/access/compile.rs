//! Translates an AccessPolicy, or an ExternalAuth filter, into access rules of the proxy. Errors name the field.

use std::collections::BTreeMap;
use std::fmt::Display;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderName;
use http::uri::Authority;
use ipnet::IpNet;
use podium_gateway_table::passwords::Users;
use podium_gateway_table::policy::{
    AuthProtocol, BasicAuth, ClientCertificate, ForwardAuth, Policy,
};
use podium_gateway_table::template::{Template, TemplateError};
use podium_gateway_table::{Backend, BackendTls, is_hop_by_hop};
use podium_types::ObjectKey;
use podium_types::gateway::{CA_KEY, is_gateway_secret, is_password_hash};
use podium_types::kind::resources::{SECRETS, SERVICES};
use podium_types::kinds::podium::access_policy::{self, AccessPolicySpec, Protocol, Satisfy};
use serde_json::Value;

use crate::builder::{RouteProblem, TableBuilder, truncate_message};
use crate::quota;
use crate::settings::parse_ranges;

/// The most intermediate CAs in a client's certificate chain.
pub(crate) const INTERMEDIATES_MAX: usize = 6;
/// The approximate size of an address range.
const RANGE_BYTES: usize = 32;
/// What every authentication server is told about a request. A client's own values are replaced, because they would
/// select the server's rule.
const REQUEST_HEADERS: [(&str, &str); 6] = [
    ("x-forwarded-host", "$http_host"),
    ("x-forwarded-method", "$request_method"),
    ("x-forwarded-uri", "$request_uri"),
    ("x-original-method", "$request_method"),
    ("x-original-url", "$scheme://$http_host$request_uri"),
    ("x-auth-request-redirect", ""),
];

#[derive(Debug, thiserror::Error)]
pub(crate) enum SecretError {
    #[error(
        "Secret {0} does not exist, or has more than the key `auth` (htpasswd), password hashes and certificates"
    )]
    NotFound(String),
    #[error("Secret {0} has data that is not text")]
    NotText(String),
}

#[derive(Debug, thiserror::Error)]
#[error("the header {0:?} cannot be copied")]
pub(crate) struct UncopyableHeader(String);

fn invalid(field: &str, reason: impl Display) -> RouteProblem {
    RouteProblem::new("Invalid", truncate_message(&format!("{field}: {reason}")))
}

/// Adds an AccessPolicy to the route table, and returns its index there.
pub(super) fn add_policy(
    builder: &mut TableBuilder<'_>,
    namespace: &str,
    spec: &AccessPolicySpec,
) -> Result<usize, RouteProblem> {
    let read_ranges = |field: &str, ranges: &[String]| -> Result<Vec<IpNet>, RouteProblem> {
        parse_ranges(&ranges.join(",")).map_err(|error| invalid(field, error))
    };
    let allowed =
        spec.allowed_sources.as_ref().map(|ranges| read_ranges("spec.allowedSources", ranges));
    let mut policy = Policy {
        allowed_sources: allowed.transpose()?,
        denied_sources: read_ranges("spec.deniedSources", &spec.denied_sources)?,
        satisfies_any: spec.satisfy == Satisfy::Any,
        ..Policy::default()
    };
    let ranges = policy.allowed_sources.iter().flatten().chain(&policy.denied_sources).count();
    let mut bytes = ranges * RANGE_BYTES;
    if let Some(rule) = &spec.basic_auth {
        const FIELD: &str = "spec.basicAuth.secretName";
        let file =
            to_password_file(&read_own_secret(builder, namespace, &rule.secret_name, FIELD)?);
        let users = Users::parse(&file).map_err(|error| invalid(FIELD, error))?;
        policy.basic_auth = Some(BasicAuth { realm: rule.realm.clone(), users });
        bytes += file.len();
    }
    if let Some(rule) = &spec.client_certificate {
        const FIELD: &str = "spec.clientCertificate.secretName";
        let data = read_own_secret(builder, namespace, &rule.secret_name, FIELD)?;
        let check = read_trust(&data).map_err(|error| invalid(FIELD, error))?;
        bytes += check.trust.len();
        policy.client_certificate =
            Some(ClientCertificate { intermediates_max: INTERMEDIATES_MAX, ..check });
    }
    if let Some(server) = &spec.forward_auth {
        policy.forward_auth = Some(read_forward_auth(builder, namespace, server)?);
        bytes += server.url.len() + server.sign_in_url.as_ref().map_or(0, String::len);
    }
    if !policy.restricts_access() {
        return Err(invalid("spec", "it has no access rule that this release knows"));
    }
    add_to_table(builder, namespace, policy, bytes)
}

/// Charges the quota for a policy of about `bytes`, and returns its index in the route table.
pub(crate) fn add_to_table(
    builder: &mut TableBuilder<'_>,
    namespace: &str,
    policy: Policy,
    bytes: usize,
) -> Result<usize, RouteProblem> {
    builder.table_quota.take(namespace, quota::HOST + bytes / quota::CERTIFICATE_BYTES)?;
    builder.table.access_policies.push(policy);
    Ok(builder.table.access_policies.len() - 1)
}

fn read_own_secret(
    builder: &TableBuilder<'_>,
    namespace: &str,
    name: &str,
    field: &str,
) -> Result<BTreeMap<String, String>, RouteProblem> {
    let key = ObjectKey::new(SECRETS, namespace, name);
    read_secret(builder, &key, name).map_err(|error| invalid(field, error))
}

/// Returns the data of a Secret that all nodes receive. Errors call it `reference`.
pub(crate) fn read_secret(
    builder: &TableBuilder<'_>,
    key: &ObjectKey,
    reference: &str,
) -> Result<BTreeMap<String, String>, SecretError> {
    let secret = builder.cluster.get(key).filter(is_gateway_secret);
    let secret = secret.ok_or_else(|| SecretError::NotFound(reference.to_owned()))?;
    let decode = |(key, value): (&String, &Value)| {
        Some((key.clone(), String::from_utf8(STANDARD.decode(value.as_str()?).ok()?).ok()?))
    };
    let data: Option<_> = secret["data"].as_object().into_iter().flatten().map(decode).collect();
    data.ok_or_else(|| SecretError::NotText(reference.to_owned()))
}

/// Joins a Secret's htpasswd files, and its keys that are named after a user.
fn to_password_file(data: &BTreeMap<String, String>) -> String {
    let to_lines = |(key, value): (&String, &String)| {
        if is_password_hash(value) { format!("{key}:{value}") } else { value.clone() }
    };
    data.iter().map(to_lines).collect::<Vec<_>>().join("\n")
}

#[derive(Debug, thiserror::Error)]
#[error("ca.crt must have a PEM certificate, and ca.crl, if present, a PEM revocation list")]
pub(crate) struct InvalidTrust;

/// Returns a check for a valid client certificate, with the CAs and revocation lists of a Secret.
pub(crate) fn read_trust(
    data: &BTreeMap<String, String>,
) -> Result<ClientCertificate, InvalidTrust> {
    let parts = [CA_KEY, "ca.crl"].into_iter().filter_map(|key| data.get(key));
    let check = ClientCertificate {
        trust: parts.flat_map(|pem| [pem, "\n"]).collect(),
        ..ClientCertificate::default()
    };
    let has_valid_list = data.get("ca.crl").is_none_or(|list| list.contains("BEGIN X509 CRL"));
    if check.is_valid() && has_valid_list { Ok(check) } else { Err(InvalidTrust) }
}

/// The parts of an authentication server's URL.
pub(crate) struct ServerUrl<'a> {
    pub(crate) is_secure: bool,
    pub(crate) authority: Authority,
    /// Without the leading slash.
    pub(crate) path: &'a str,
    /// The full name of the Service that the host abbreviates.
    service: Option<String>,
}

impl<'a> ServerUrl<'a> {
    /// `host` replaces `$host` in the authority, which must then have no variable.
    pub(crate) fn parse(url: &'a str, host: &str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://")?;
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let authority = authority.replace("$host", host);
        let is_secure = scheme.eq_ignore_ascii_case("https");
        if authority.contains(['$', '*', '@'])
            || !(is_secure || scheme.eq_ignore_ascii_case("http"))
        {
            return None;
        }
        Some(Self { is_secure, authority: authority.parse().ok()?, path, service: None })
    }

    pub(crate) fn resolve(
        &self,
        builder: &mut TableBuilder<'_>,
        namespace: &str,
        skips_verification: bool,
    ) -> Result<Backend, RouteProblem> {
        let host = self.authority.host();
        let port = self.authority.port_u16().unwrap_or(if self.is_secure { 443 } else { 80 });
        let backend = Backend {
            is_http2: false,
            ..builder.named_backend(namespace, self.service.as_deref().unwrap_or(host), port)?
        };
        if !self.is_secure {
            return Ok(backend);
        }
        let tls = BackendTls {
            server_name: host.to_owned(),
            skips_verification,
            ..BackendTls::default()
        };
        let settings_key =
            if skips_verification { host.to_owned() } else { format!("verified {host}") };
        builder.add_tls(&backend, namespace, &settings_key, tls)
    }
}

/// Completes `NAME` or `NAME.NAMESPACE` as the DNS search path of a pod does, if that Service exists.
fn find_service(builder: &mut TableBuilder<'_>, namespace: &str, host: &str) -> Option<String> {
    let (name, namespace) = host.split_once('.').unwrap_or((host, namespace));
    builder
        .service(&ObjectKey::new(SERVICES, namespace, name))
        .map(|_| format!("{name}.{namespace}.svc"))
}

fn read_forward_auth(
    builder: &mut TableBuilder<'_>,
    namespace: &str,
    spec: &access_policy::ForwardAuth,
) -> Result<ForwardAuth, RouteProblem> {
    const URL: &str = "spec.forwardAuth.url";
    let url = ServerUrl::parse(&spec.url, "$host");
    let url =
        url.ok_or_else(|| invalid(URL, "it must be an HTTP or HTTPS URL with a fixed host"))?;
    let url = ServerUrl { service: find_service(builder, namespace, url.authority.host()), ..url };
    let backend =
        url.resolve(builder, namespace, false).map_err(|problem| invalid(URL, problem))?;
    let path = format!("/{}", url.path);
    let mut server = build_ext_authz(backend, &path).map_err(|error| invalid(URL, error))?;
    if spec.protocol == Protocol::ForwardAuth {
        server.protocol = AuthProtocol::ForwardAuth;
        server.method = Some("GET".to_owned());
        server.path = Template::parse(&path).map_err(|error| invalid(URL, error))?;
        let host = Template::parse(url.authority.as_str()).map_err(|error| invalid(URL, error))?;
        server.request_headers.push(("host".to_owned(), host));
    }
    let headers = spec.response_headers.iter().map(|name| parse_header_name(name));
    let headers = headers.collect::<Result<_, _>>();
    server.response_headers =
        headers.map_err(|error| invalid("spec.forwardAuth.responseHeaders", error))?;
    let sign_in = spec.sign_in_url.as_ref().map(|url| Template::parse(&add_return_url(url, "rd")));
    server.sign_in =
        sign_in.transpose().map_err(|error| invalid("spec.forwardAuth.signInURL", error))?;
    Ok(server)
}

/// Describes a server that gets the client's method, host and path, the last after `path_prefix`.
pub(crate) fn build_ext_authz(
    backend: Backend,
    path_prefix: &str,
) -> Result<ForwardAuth, TemplateError> {
    let parse_header = |(name, value): (&str, &str)| Ok((name.to_owned(), Template::parse(value)?));
    Ok(ForwardAuth {
        backend,
        protocol: AuthProtocol::ExtAuthz,
        method: None,
        path: Template::parse(&format!("{}$request_uri", path_prefix.trim_end_matches('/')))?,
        client_headers: None,
        request_headers: REQUEST_HEADERS.into_iter().map(parse_header).collect::<Result<_, _>>()?,
        response_headers: Vec::new(),
        copies_all_headers: false,
        sign_in: None,
        always_sets_cookies: false,
    })
}

pub(crate) fn parse_header_name(text: &str) -> Result<String, UncopyableHeader> {
    let name = text.parse::<HeaderName>().ok().map(|name| name.to_string());
    name.filter(|name| !is_hop_by_hop(name) && name != "host" && name != "content-length")
        .ok_or_else(|| UncopyableHeader(text.to_owned()))
}

/// Adds the requested URL to that of a sign-in page, unless that has the parameter.
pub(crate) fn add_return_url(url: &str, parameter: &str) -> String {
    if url.split(['?', '&']).skip(1).any(|pair| pair.split('=').next() == Some(parameter)) {
        return url.to_owned();
    }
    let separator = if url.contains('?') { '&' } else { '?' };
    format!("{url}{separator}{parameter}=$scheme://$http_host$escaped_request_uri")
}

//! The access rules among ingress-nginx's annotations. Any error here closes the Ingress.

use http::Method;
use podium_gateway_table::passwords::Users;
use podium_gateway_table::policy::{
    AuthProtocol, BasicAuth, ClientCertificate, ForwardAuth, Policy, Requirement,
};
use podium_gateway_table::template::Template;

use super::annotations::{Annotations, reject};
use crate::access::compile::{ServerUrl, add_return_url, parse_header_name, read_trust};
use crate::builder::{RouteProblem, TableBuilder};
use crate::settings::{parse_ranges, split_list};

/// Adds the source address lists and basic authentication to the policy. Returns the size of the password file in
/// bytes, which counts against the quota.
pub(super) fn read_rules(
    builder: &TableBuilder<'_>,
    annotations: &Annotations<'_>,
    policy: &mut Policy,
) -> Result<usize, RouteProblem> {
    // The newer name wins.
    for name in ["whitelist-source-range", "allowlist-source-range"] {
        if annotations.has_any(&[name]) {
            policy.allowed_sources = Some(
                annotations
                    .parse(name, parse_ranges)?
                    .ok_or_else(|| reject(name, "it is empty"))?,
            );
        }
    }
    policy.denied_sources =
        annotations.parse("denylist-source-range", parse_ranges)?.unwrap_or_default();
    policy.satisfies_any = annotations.parse_word("satisfy", "all any")? == Some("any");
    if !annotations.has_any(&["auth-type", "auth-secret"]) {
        return Ok(0);
    }
    annotations.parse_word("auth-type", "basic")?;
    let mut data = annotations.read_secret(builder, "auth-secret")?;
    let file = match annotations.parse_word("auth-secret-type", "auth-file auth-map")? {
        Some("auth-map") => data.iter().flat_map(|(user, hash)| [user, ":", hash, "\n"]).collect(),
        _ => data
            .remove("auth")
            .ok_or_else(|| reject("auth-secret", "the Secret has no key `auth`"))?,
    };
    let users = Users::parse(&file).map_err(|error| reject("auth-secret", error))?;
    policy.basic_auth = Some(BasicAuth {
        realm: annotations.get("auth-realm").unwrap_or_default().replace(char::is_control, " "),
        users,
    });
    Ok(file.len())
}

/// Reads the external authentication settings (`auth-url` and related annotations) for the rules of `host`, which
/// replaces `$host` in the server's address.
pub(super) fn read_forward_auth(
    builder: &mut TableBuilder<'_>,
    annotations: &Annotations<'_>,
    host: &str,
) -> Result<Option<ForwardAuth>, RouteProblem> {
    if !annotations.has_any(&["auth-url", "auth-signin"]) {
        return Ok(None);
    }
    let invalid = || {
        reject(
            "auth-url",
            "it must be an HTTP or HTTPS URL whose host is fixed, or is $host in a rule with an exact host",
        )
    };
    let url = annotations.get("auth-url").and_then(|url| ServerUrl::parse(url, host));
    let url = url.ok_or_else(invalid)?;
    let backend = url.resolve(builder, annotations.namespace, true)?;
    let method =
        annotations.parse("auth-method", |text| text.to_ascii_uppercase().parse::<Method>())?;
    let parameter = annotations.get("auth-signin-redirect-param").unwrap_or("rd");
    Ok(Some(ForwardAuth {
        backend,
        protocol: AuthProtocol::AuthRequest,
        method: Some(method.unwrap_or_default().to_string()),
        client_headers: None,
        copies_all_headers: false,
        path: Template::parse(&format!("/{}", url.path))
            .map_err(|error| reject("auth-url", error))?,
        request_headers: build_auth_headers(annotations, url.authority.host())?,
        response_headers: annotations
            .parse("auth-response-headers", |text| {
                split_list(text).map(parse_header_name).collect()
            })?
            .unwrap_or_default(),
        sign_in: annotations
            .parse("auth-signin", |url| Template::parse(&add_return_url(url, parameter)))?,
        always_sets_cookies: annotations.is_on("auth-always-set-cookie"),
    }))
}

/// The headers of a request to the authentication server, as in ingress-nginx.
fn build_auth_headers(
    annotations: &Annotations<'_>,
    auth_host: &str,
) -> Result<Vec<(String, Template)>, RouteProblem> {
    let request_headers = [
        ("host", auth_host),
        // A trusted proxy may pass on the client's own value, which must not select the server's policy.
        ("x-forwarded-host", "$http_host"),
        ("x-original-url", "$scheme://$http_host$request_uri"),
        ("x-original-uri", "$request_uri"),
        ("x-original-method", "$request_method"),
        ("x-scheme", "$scheme"),
        ("x-sent-from", "nginx-ingress-controller"),
        (
            "x-auth-request-redirect",
            annotations.get("auth-request-redirect").unwrap_or("$request_uri"),
        ),
    ];
    let parse_header = |(name, value): (&str, &str)| {
        Ok((
            name.to_owned(),
            Template::parse(value).map_err(|error| reject("auth-request-redirect", error))?,
        ))
    };
    request_headers.into_iter().map(parse_header).collect()
}

pub(super) fn read_client_certificate(
    builder: &mut TableBuilder<'_>,
    annotations: &Annotations<'_>,
) -> Result<Option<ClientCertificate>, RouteProblem> {
    if !annotations.has_any(&["auth-tls-secret", "auth-tls-verify-client", "auth-tls-match-cn"]) {
        return Ok(None);
    }
    let requirement =
        match annotations.parse_word("auth-tls-verify-client", "on off optional optional_no_ca")? {
            Some("off") if !annotations.has_any(&["auth-tls-match-cn"]) => return Ok(None),
            Some("optional") => Requirement::ValidOrAbsent,
            Some("optional_no_ca") => Requirement::None,
            _ => Requirement::Valid,
        };
    let data = annotations.read_secret(builder, "auth-tls-secret")?;
    let trusting = read_trust(&data).map_err(|error| reject("auth-tls-secret", error))?;
    Ok(Some(ClientCertificate {
        trust: trusting.trust,
        requirement,
        intermediates_max: annotations.parse_number("auth-tls-verify-depth")?.unwrap_or(1) as usize,
        subject_pattern: annotations.parse("auth-tls-match-cn", |pattern| {
            builder.add_expression(annotations.namespace, &format!(".*(?:{pattern}).*"))
        })?,
        is_forwarded: annotations.is_on("auth-tls-pass-certificate-to-upstream"),
        error_page: annotations.parse_template("auth-tls-error-page")?,
    }))
}

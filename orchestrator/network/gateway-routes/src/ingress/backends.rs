//! How an Ingress reaches a Service: protocol, `Host` header and session cookie. They come from ingress-nginx's
//! annotations on the Ingress, or from Traefik's on the Service.

use http::HeaderName;
use podium_gateway_table::policy::{Policy, StickyCookie};
use podium_gateway_table::template::Template;
use podium_gateway_table::{Backend, BackendTls, Certificate, is_ca_bundle};
use podium_types::ObjectKey;
use podium_types::gateway::CA_KEY;
use podium_types::gateway::annotations::{BACKEND_PROTOCOLS, is_false};
use podium_types::kind::resources::SERVICES;
use podium_views::IngressPath;

use super::Source;
use super::annotations::{Annotations, reject};
use crate::builder::{PortReference, RouteProblem, ServiceSummary, TableBuilder, route_name};

/// Resolves the `backend` of a path, and adds the settings that depend on it to the policy.
pub(super) fn resolve(
    builder: &mut TableBuilder<'_>,
    source: &Source<'_>,
    item: &IngressPath,
    policy: &mut Policy,
) -> Result<Backend, RouteProblem> {
    let annotations = &source.annotations;
    let Some(reference) = &item.backend.service else {
        return Err(RouteProblem::new("InvalidKind", "backend.resource is not supported"));
    };
    let key = ObjectKey::new(SERVICES, annotations.namespace, &reference.name);
    let port = match reference.port.name.as_str() {
        "" => PortReference::from_number(reference.port.number),
        name => PortReference::Name(name),
    };
    let mut backend = builder.ingress_backend(&key, port)?;
    let service = builder.service(&key);
    let traefik =
        |name| service.and_then(|service| service.traefik_annotation(name)).unwrap_or_default();
    let replaces_host = is_false(traefik("passhostheader"));
    let scheme = traefik("serversscheme").to_ascii_uppercase();
    let backend_host = builder
        .external_backends
        .get(&backend.name)
        .map_or_else(|| format!("{}.{}.svc", key.name, key.namespace), |(host, _)| host.clone());

    let host = annotations.get("upstream-vhost").or(replaces_host.then_some(&backend_host));
    if let Some(host) = host {
        let host = host.replace("$service_name", &key.name).replace("$namespace", &key.namespace);
        policy.request_headers.push((
            "host".to_owned(),
            Template::parse(&host).map_err(|error| reject("upstream-vhost", error))?,
        ));
    }
    policy.sticky_cookie = read_cookie(source, builder.service(&key), &item.path)?;

    let protocol =
        annotations.parse_word("backend-protocol", BACKEND_PROTOCOLS)?.unwrap_or(&scheme);
    backend.is_http2 |= matches!(protocol, "GRPC" | "GRPCS" | "H2C");
    if !matches!(protocol, "HTTPS" | "GRPCS") {
        return Ok(backend);
    }
    let tls = source.backend_tls.get_or_init(|| read_tls(builder, annotations)).clone()?;
    let server_name =
        annotations.get("proxy-ssl-name").map_or(backend_host, |name| format!("{name:.253}"));
    builder.add_tls(
        &backend,
        annotations.namespace,
        &route_name("Ingress", source.object),
        BackendTls { server_name, ..tls },
    )
}

fn read_tls(
    builder: &TableBuilder<'_>,
    annotations: &Annotations<'_>,
) -> Result<BackendTls, RouteProblem> {
    const SECRET: &str = "proxy-ssl-secret";
    let mut tls = BackendTls {
        skips_verification: !annotations.is_on("proxy-ssl-verify"),
        ..BackendTls::default()
    };
    if annotations.has_any(&[SECRET]) {
        let mut data = annotations.read_secret(builder, SECRET)?;
        tls.ca_bundle = Some(
            data.remove(CA_KEY)
                .filter(|bundle| is_ca_bundle(bundle))
                .ok_or_else(|| reject(SECRET, "ca.crt has no PEM certificate"))?,
        );
        tls.client_certificate = data
            .remove("tls.crt")
            .zip(data.remove("tls.key"))
            .map(|(chain, key)| Certificate { chain: chain.into(), key: key.into() });
        tls.client_certificate
            .iter()
            .try_for_each(Certificate::check)
            .map_err(|reason| reject(SECRET, reason))?;
    }
    Ok(tls)
}

/// Reads the session affinity cookie from the Ingress's ingress-nginx annotations, or else from the Service's Traefik
/// annotations. Returns `None` if neither asks for one.
fn read_cookie(
    source: &Source<'_>,
    service: Option<&ServiceSummary>,
    path: &str,
) -> Result<Option<StickyCookie>, RouteProblem> {
    let annotations = &source.annotations;
    let traefik = |name: &str| service?.traefik_annotation(name);
    let is_nginx =
        annotations.get("affinity").is_some_and(|kind| kind.eq_ignore_ascii_case("cookie"));
    if !is_nginx && traefik("sticky.cookie").is_none_or(is_false) {
        return Ok(None);
    }
    let find = |name: &str| {
        if is_nginx {
            annotations.get(&format!("session-cookie-{name}"))
        } else {
            traefik(&format!("sticky.cookie.{}", name.replace('-', "")))
        }
    };
    let invalid = |part: &str| {
        RouteProblem::new(
            "UnsupportedValue",
            format!("the {part} of the session cookie has invalid characters"),
        )
    };
    let name = find("name").unwrap_or("INGRESSCOOKIE");
    name.parse::<HeaderName>().map_err(|_| invalid("name"))?;
    let default_path = if is_nginx && !source.uses_regex && !path.is_empty() { path } else { "/" };
    let mut attributes = String::new();
    for (attribute, value) in [
        ("Max-Age", find("max-age").or_else(|| find("expires")).filter(|seconds| *seconds != "0")),
        ("Domain", find("domain")),
        ("Path", find("path").or(Some(default_path))),
        ("SameSite", find("samesite")),
    ] {
        let Some(value) = value else { continue };
        if value.contains(|character: char| character == ';' || !character.is_ascii_graphic()) {
            return Err(invalid(attribute));
        }
        attributes += &format!("; {attribute}={value}");
    }
    let is_on = |name: &str| find(name).is_some_and(|value| !is_false(value));
    if is_on("secure") {
        attributes += "; Secure";
    }
    if is_nginx || is_on("httponly") {
        attributes += "; HttpOnly";
    }
    Ok(Some(StickyCookie {
        name: name.to_owned(),
        attributes,
        salt: service.map(|service| service.uid.clone()).unwrap_or_default(),
    }))
}

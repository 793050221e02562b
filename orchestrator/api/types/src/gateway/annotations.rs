//! What the gateway does with the annotations of other Ingress controllers.
//!
//! Any of them may restrict access, so one that is neither implemented nor known to be harmless closes the Ingress.
//! Annotations of other software are ignored.

use std::net::IpAddr;

use serde_json::Value;

use crate::object;

/// The prefix of ingress-nginx's annotations.
pub const NGINX: &str = "nginx.ingress.kubernetes.io/";
/// Podium's annotation of an Ingress or IngressClass, with a line `NAME: VALUE` for each response header.
pub const RESPONSE_HEADERS: &str = "gateway.podium.dev/response-headers";
/// The values of `backend-protocol` that the gateway implements.
pub const BACKEND_PROTOCOLS: &str = "HTTP HTTPS GRPC GRPCS";
/// The access rules of ingress-nginx that the gateway enforces.
const NGINX_ACCESS_RULES: &str = "allowlist-source-range auth-always-set-cookie auth-method auth-realm auth-request-redirect \
    auth-response-headers auth-secret auth-secret-type auth-signin auth-signin-redirect-param auth-tls-error-page auth-tls-match-cn \
    auth-tls-pass-certificate-to-upstream auth-tls-secret auth-tls-verify-client auth-tls-verify-depth auth-type auth-url \
    denylist-source-range satisfy ssl-passthrough whitelist-source-range";
/// The other annotations of ingress-nginx that the gateway implements.
const NGINX_FEATURES: &str = "affinity affinity-mode app-root backend-protocol canary canary-by-cookie canary-by-header \
    canary-by-header-pattern canary-by-header-value canary-weight canary-weight-total cors-allow-credentials cors-allow-headers \
    cors-allow-methods cors-allow-origin cors-expose-headers cors-max-age enable-cors from-to-www-redirect limit-allowlist \
    limit-burst-multiplier limit-connections limit-rpm limit-rps limit-whitelist permanent-redirect permanent-redirect-code \
    proxy-body-size proxy-read-timeout proxy-send-timeout proxy-ssl-name proxy-ssl-secret proxy-ssl-server-name proxy-ssl-verify \
    rewrite-target session-cookie-domain session-cookie-expires session-cookie-max-age session-cookie-name session-cookie-path \
    session-cookie-samesite session-cookie-secure temporal-redirect temporal-redirect-code upstream-hash-by upstream-vhost use-regex \
    x-forwarded-prefix auth-proxy-set-headers custom-headers";
/// The names that ingress-nginx reads are final, so any other does nothing. With one of these parts, it may be a
/// misspelled access rule, or a feature that the gateway lacks.
const NGINX_SENSITIVE_PARTS: &str = "access acl allow auth block cert cidr deny fastcgi geo https internal jwt ldap list login oidc \
    owasp pass permit polic private protect range redirect restrict saml satisf secret secur sign snip source sso tls token url verif waf";
/// Tuning of nginx's buffers and connections, which the gateway does not need.
const NGINX_TUNING: &str = "auth-cache-* auth-keepalive* client-body-buffer-size preserve-trailing-slash proxy-buffer* proxy-busy-* \
    proxy-connect-timeout proxy-http-version proxy-max-temp-file-size proxy-request-buffering service-upstream \
    session-cookie-change-on-failure";
/// Words in the annotation prefixes of Ingress controllers.
const CONTROLLERS: &str = "apisix caddy contour getambassador haproxy higress ingress konghq nginx ngrok pomerium projectcontour traefik";
/// Other controllers' annotations, by their start.
const CONTROLLER_NAMES: &str = "kubernetes.io/ingress. kubernetes.io/elb. networking.gke.io/ virtual-server.f5.com/ zalando.org/skipper-";
/// Name fragments that mean an access rule under any prefix.
const ACCESS_RULES: &str = "allow-list allowlist auth-secret auth-tls auth-type auth-url basic-auth blacklist deny-list denylist \
    forward-auth source-range whitelist";
/// Names that decide nothing about access. `*` matches the rest of a name.
const HARMLESS: &str = "add-base-url affinity* app-root backend-protocol* backends balance balance-algorithm base-url-scheme \
    canary-* certificate-arn check check-* client-body-* client-max-body-size connect-timeout connection-* cookie-* cors-* \
    custom-http-errors default-backend enable-access-log enable-cors enable-opentelemetry enable-opentracing \
    enable-rewrite-log enable-websocket* forwarding-rule from-to-www-redirect group.* grpc-* health* hsts* http2-push-preload \
    https-forwarding-rule https-redirect-status-code https-target-proxy ingress.global-static-ip-name ip-address-type keepalive* \
    keep-alive* proxy_buffer* proxy_busy_* \
    large-client-header-buffers lb-method limit-* load-balance* managed-certificates max-conns max-fails mirror-* num-retries \
    opentelemetry-* opentracing-* pre-shared-cert preserve-* priority proxy-body-size proxy-buffer* proxy-busy-* proxy-connect-timeout \
    proxy-cookie-* proxy-http-version proxy-max-temp-file-size proxy-next-upstream* proxy-read-timeout proxy-redirect-* \
    proxy-request-buffering proxy-send-timeout read-timeout redirect-permanent request-timeout response-timeout retries retry-on \
    rewrite-target rewrites router.observability.* router.priority router.tls.certresolver router.tls.domains.* satisfy \
    secure-backends send-timeout server-alias server-tokens service-upstream service.* session-cookie-* ssl-cert ssl-ciphers \
    ssl-policy ssl-prefer-server-ciphers ssl-redirect-* ssl-services static-ip strip-path subnets success-codes tags \
    target-group-attributes target-proxy target-type timeout* tls-acme upstream-* url-map use-port-in-redirects websocket-* \
    write-timeout x-forwarded-prefix enable-brotli enable-gzip gzip-* rate-limit* use-forwarded-headers use-gzip \
    ingress.provider proxy-ssl-verify-depth relative-redirects";
/// Names whose controllers apply them to every path of the host, including those of other Ingresses.
const HOST_WIDE: &str = "auth-tls-* server-snippet* ssl-passthrough";
/// Switches that restrict nothing while they are `false`.
const SWITCHES: &str = "auth-tls-pass-certificate-to-upstream canary enable-global-auth enable-modsecurity enable-owasp-core-rules \
    force-https force-ssl-redirect http-to-https redirect-to-https router.tls ssl-passthrough ssl-redirect use-regex";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The gateway implements it, and it restricts access.
    Enforced,
    Ignored,
    /// The backend expects TLS or gRPC, and gets plain HTTP.
    BackendProtocol,
    HttpsOnly,
    /// Like [`Self::HttpsOnly`] if the Ingress has `spec.tls`.
    HttpsIfTls,
    RegexPaths,
    /// The Ingress asks for a share of another one's traffic, and gets none.
    Canary,
    ClosesPaths,
    ClosesHosts,
}

impl Effect {
    /// The warning for an annotation that does not do what it asks for.
    #[must_use]
    pub fn warning(self, annotation: &str) -> Option<String> {
        let consequence = match self {
            Self::ClosesPaths if is_global_auth(annotation) => {
                "needs an auth-url on the IngressClass, so all requests to this Ingress are rejected"
            }
            Self::Enforced | Self::HttpsOnly | Self::HttpsIfTls => return None,
            Self::Ignored | Self::BackendProtocol | Self::RegexPaths => "has no effect",
            Self::Canary => "is not supported, so this Ingress receives no requests",
            Self::ClosesPaths => {
                "is not supported and may restrict access, so all requests to this Ingress are rejected"
            }
            Self::ClosesHosts => {
                "is not supported and may restrict access, so all requests to this Ingress's hosts are rejected"
            }
        };
        let advice = if annotation.contains("snippet") || annotation.ends_with("middlewares") {
            "; use ingress-nginx's annotations for authentication, allowlists, redirects, rewrites and headers"
        } else {
            ""
        };
        Some(format!("the annotation {annotation} {consequence}{advice}"))
    }
}

/// Returns the annotations of an Ingress that concern routing.
pub fn effects(ingress: &Value) -> impl Iterator<Item = (&str, Effect)> {
    let is_met = |key: &str| is_global_auth(key) && find_nginx(ingress, "auth-url").is_some();
    object::annotations(ingress).filter(move |(key, _)| !is_met(key)).filter_map(|(key, value)| {
        Some((key, classify(&key.to_ascii_lowercase(), &value.trim().to_ascii_lowercase())?))
    })
}

/// Returns the warnings about annotations that are unsupported, or whose values close the Ingress.
pub fn list_warnings(ingress: &Value) -> impl Iterator<Item = String> {
    let checked_names = [
        "backend-protocol",
        "allowlist-source-range",
        "denylist-source-range",
        "whitelist-source-range",
    ];
    let unusable = checked_names.into_iter().filter(move |name| {
        find_nginx(ingress, name).is_some_and(|value| !value.is_empty() && !is_usable(name, value))
    });
    let unsupported = effects(ingress).filter_map(|(name, effect)| effect.warning(name));
    unsupported.chain(unusable.map(|name| {
        format!("the annotation {NGINX}{name} has an unsupported value, so all requests to this Ingress are rejected")
    }))
}

/// Whether the gateway understands the value of `backend-protocol` or of a list of source ranges.
fn is_usable(name: &str, value: &str) -> bool {
    if name == "backend-protocol" {
        return BACKEND_PROTOCOLS.split(' ').any(|protocol| protocol.eq_ignore_ascii_case(value));
    }
    value.split([',', ' ', '\t', '\r', '\n']).filter(|item| !item.is_empty()).all(is_range)
}

fn is_global_auth(key: &str) -> bool {
    key.to_ascii_lowercase().strip_prefix(NGINX) == Some("enable-global-auth")
}

pub(crate) fn is_range(text: &str) -> bool {
    let (address, prefix) = text.split_once('/').unwrap_or((text, "0"));
    let Ok(address) = address.parse::<IpAddr>() else { return false };
    prefix.parse::<u8>().is_ok_and(|prefix| prefix <= if address.is_ipv4() { 32 } else { 128 })
}

/// Returns the value of an ingress-nginx annotation, given its name without the prefix.
#[must_use]
pub fn find_nginx<'a>(ingress: &'a Value, name: &str) -> Option<&'a str> {
    let key = format!("{NGINX}{name}");
    let in_any_case = || {
        object::annotations(ingress)
            .find(|(other, _)| other.eq_ignore_ascii_case(&key))
            .map(|(_, value)| value)
    };
    object::annotation(ingress, &key).or_else(in_any_case).map(str::trim)
}

#[must_use]
pub fn is_false(value: &str) -> bool {
    ["false", "f", "0", "off", "no", "disabled"].iter().any(|word| value.eq_ignore_ascii_case(word))
}

/// Returns the effect of an annotation, given in lower case. Returns `None` if it needs no special handling: it is
/// unrelated, switched off, or an implemented feature. The first matching rule applies.
fn classify(key: &str, value: &str) -> Option<Effect> {
    let (prefix, name) = key.split_once('/').unwrap_or(("", key));
    let belongs_to_controller =
        prefix.split('.').any(|label| label.ends_with("-ingress") || is_listed(CONTROLLERS, label))
            || CONTROLLER_NAMES.split(' ').any(|start| key.starts_with(start));
    let is_false = is_false(value);
    if key == "gateway.podium.dev/https-only" {
        return (!is_false).then_some(Effect::HttpsOnly);
    }
    if !belongs_to_controller {
        let is_access_rule =
            prefix != "checksum" && ACCESS_RULES.split(' ').any(|fragment| name.contains(fragment));
        return is_access_rule.then_some(Effect::ClosesPaths);
    }
    let values = || value.split(',').map(str::trim);
    match name {
        "ingress.class" => None,
        _ if is_false && is_listed(SWITCHES, name) => None,
        "ingress.allow-http" => is_false.then_some(Effect::HttpsOnly),
        "force-https"
        | "force-ssl-redirect"
        | "http-to-https"
        | "redirect-entry-point"
        | "redirect-to-https"
        | "router.tls" => Some(Effect::HttpsOnly),
        "ssl-redirect" => Some(Effect::HttpsIfTls),
        "frontend-entry-points" | "protocols" | "router.entrypoints"
            if values().any(|entry| is_listed("http web", entry)) =>
        {
            None
        }
        "frontend-entry-points" | "protocols" | "router.entrypoints"
            if values().any(|entry| is_listed("https websecure", entry)) =>
        {
            Some(Effect::HttpsOnly)
        }
        "scheme" if value == "internet-facing" => None,
        // cert-manager puts this on its solver Ingresses.
        "allowlist-source-range" | "whitelist-source-range"
            if ["0.0.0.0/0", "::/0"]
                .iter()
                .all(|any_address| values().any(|range| range == *any_address)) =>
        {
            None
        }
        _ if key.starts_with(NGINX) && is_listed(NGINX_ACCESS_RULES, name) => {
            Some(Effect::Enforced)
        }
        _ if key.starts_with(NGINX)
            && (is_listed(NGINX_FEATURES, name) || is_listed(NGINX_TUNING, name)) =>
        {
            None
        }
        "auth-snippet" | "configuration-snippet"
            if key.starts_with(NGINX) && super::snippet::parse(value).is_some() =>
        {
            None
        }
        "backend-protocol" if value == "http" => None,
        "backend-protocol" | "grpc-services" | "ssl-services" => Some(Effect::BackendProtocol),
        "canary" => Some(Effect::Canary),
        "path-regex" | "rewrite-target" | "use-regex" => Some(Effect::RegexPaths),
        _ if is_listed(HARMLESS, name) => Some(Effect::Ignored),
        _ if is_listed(HOST_WIDE, name) => Some(Effect::ClosesHosts),
        _ if key.starts_with(NGINX)
            && !NGINX_SENSITIVE_PARTS.split(' ').any(|part| name.contains(part)) =>
        {
            Some(Effect::Ignored)
        }
        _ => Some(Effect::ClosesPaths),
    }
}

fn is_listed(patterns: &str, name: &str) -> bool {
    patterns.split(' ').any(|pattern| {
        pattern.strip_suffix('*').map_or(pattern == name, |start| name.starts_with(start))
    })
}

#[cfg(test)]
mod tests {
    use super::Effect::{ClosesHosts, ClosesPaths, HttpsOnly, Ignored};
    use super::*;

    #[test]
    fn only_annotations_known_to_be_harmless_leave_an_ingress_open() {
        for (key, value, expected) in [
            ("ingress.kubernetes.io/auth-type", "basic", Some(ClosesPaths)),
            ("haproxy-ingress.github.io/oauth", "oauth2_proxy", Some(ClosesPaths)),
            ("konghq.com/plugins", "key-auth", Some(ClosesPaths)),
            ("alb.ingress.kubernetes.io/scheme", "internal", Some(ClosesPaths)),
            ("nginx.org/not-invented-yet", "false", Some(ClosesPaths)),
            ("nginx.ingress.kubernetes.io/set-real-ip-from", "10.0.0.0/8", Some(Ignored)),
            ("nginx.ingress.kubernetes.io/whitelsit-source-range", "10.0.0.0/8", Some(ClosesPaths)),
            ("nginx.ingress.kubernetes.io/enable-modsecurity", "true", Some(ClosesPaths)),
            ("nginx.ingress.kubernetes.io/enable-global-auth", "true", Some(ClosesPaths)),
            ("example.com/ip-whitelist", "192.0.2.1", Some(ClosesPaths)),
            ("NGINX.org/Server-Snippets", "deny all;", Some(ClosesHosts)),
            ("traefik.ingress.kubernetes.io/router.entrypoints", "vpn", Some(ClosesPaths)),
            ("traefik.ingress.kubernetes.io/router.entrypoints", "websecure", Some(HttpsOnly)),
            ("traefik.ingress.kubernetes.io/router.entrypoints", "websecure, web", None),
            ("kubernetes.io/ingress.allow-http", "False", Some(HttpsOnly)),
            ("nginx.org/proxy-read-timeout", "60s", Some(Ignored)),
            ("nginx.ingress.kubernetes.io/whitelist-source-range", "0.0.0.0/0,::/0", None),
            ("kubernetes.io/ingress.class", "podium", None),
            ("acme.cert-manager.io/http01-ingress-class", "podium", None),
            ("example.com/author", "shop", None),
        ] {
            let ingress = serde_json::json!({"metadata": {"annotations": {key: value}}});
            assert_eq!(
                effects(&ingress).next().map(|(_, effect)| effect),
                expected,
                "{key}: {value}"
            );
        }
    }

    #[test]
    fn reference_lists_every_implemented_annotation() {
        let page = include_str!("../../../../../docs/reference/ingress-annotations.md");
        for name in [NGINX_ACCESS_RULES, NGINX_FEATURES, NGINX_TUNING]
            .iter()
            .flat_map(|names| names.split(' '))
        {
            assert!(page.contains(&format!("`{name}`")), "{name}");
        }
    }
}

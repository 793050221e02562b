//! Translation of a Gateway API route rule's filters, backends and timeouts into actions of the proxy.
//!
//! If a reference cannot be resolved, the requests that would have used it get HTTP 500, so that no request bypasses a
//! filter or falls through to another rule's backend.

use std::time::Duration;

use http::{HeaderName, HeaderValue};
use podium_gateway_table::policy::{Cors, CorsDialect, Policy};
use podium_gateway_table::{
    Action, Backend, Filter, HeaderEdit, NewPath, Redirect, Target, UrlRewrite, is_hop_by_hop,
};
use podium_types::gateway::{read_compression, target};
use podium_types::object;
use podium_views::route::{
    BackendRef, CorsSpec, FilterSpec, Header, HeaderModifier, MatchSpec, MirrorSpec, RedirectSpec,
    RewriteSpec, RuleSpec,
};
use serde_json::Value;

use super::unsupported;
use crate::builder::{PortReference, RouteProblem, TableBuilder, route_name};
use crate::gateway::not_granted;

/// The limit of a rule whose timeout is `0s`. Without any, a silent backend would meet the idle timeout.
const NO_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// Reads the rules of one route.
pub(super) struct Reader<'a, 'b> {
    pub(super) builder: &'a mut TableBuilder<'b>,
    pub(super) kind: &'static str,
    pub(super) route: &'a Value,
    /// The indexes of the Gateways to which the route is attached.
    pub(super) gateways: &'a [usize],
    pub(super) unresolved: &'a mut Option<RouteProblem>,
}

/// Where in a rule a filter is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FilterScope {
    Rule,
    Backend,
}

impl Reader<'_, '_> {
    /// Translates what a rule does with the requests that it matches.
    pub(super) fn read_action(&mut self, rule: &RuleSpec) -> Result<Action, RouteProblem> {
        if rule.retry.is_some() {
            return Err(unsupported("retry", "not supported"));
        }
        if rule.session_persistence.is_some() {
            return Err(unsupported("sessionPersistence", "not supported"));
        }
        let route = route_name(self.kind, self.route);
        // An unresolved filter must not be skipped: an action without targets answers with an error.
        let Some(filters) = self.read_filters(&rule.filters, FilterScope::Rule, rule)? else {
            return Ok(Action { route, ..Action::default() });
        };
        let mut targets = Vec::new();
        for reference in &rule.backend_refs {
            let filters = self.read_filters(&reference.filters, FilterScope::Backend, rule)?;
            // The reference is resolved in any case, because the status reports its problem.
            let resolved = self.resolve_backend(reference);
            let backend = if filters.is_some() { resolved } else { None };
            let weight = reference.weight.unwrap_or(1);
            targets.push(Target { weight, backend, filters: filters.unwrap_or_default() });
        }
        // A request that reached a backend is never retried, so both timeouts start together.
        let limits = [
            parse_timeout(&rule.timeouts.request)?,
            parse_timeout(&rule.timeouts.backend_request)?,
        ];
        let timeout = limits.into_iter().flatten().min();
        let cors_filter = rule.filters.iter().find(|filter| filter.r#type == "CORS");
        let cors = cors_filter.and_then(|filter| filter.cors.as_ref()).map(read_cors);
        let policy = Policy { cors, compresses: read_compression(self.route), ..Policy::default() };
        let policy = (policy != Policy::default()).then(|| Box::new(policy));
        Ok(Action { route, filters, targets, timeout, policy, is_blocker: false })
    }

    /// Returns `None` if the reference cannot be resolved, which is recorded, or if its BackendTLSPolicy is invalid.
    pub(super) fn resolve_backend(&mut self, reference: &BackendRef) -> Option<Backend> {
        let namespace = object::namespace(self.route);
        let resolved = match target(&reference.target, "Service", namespace) {
            None => Err(RouteProblem::new(
                "InvalidKind",
                format!(
                    "backend kind {} is not supported",
                    object::str_at(&reference.target, &["kind"]).unwrap_or_default()
                ),
            )),
            Some(key) if self.builder.scope.allows(self.kind, namespace, &key) => {
                let transport = if self.kind == "UDPRoute" { "UDP" } else { "TCP" };
                self.builder.pod_backend(
                    &key,
                    PortReference::from_number(reference.port),
                    transport,
                )
            }
            Some(key) => Err(not_granted(&key)),
        };
        let backend = resolved.map_err(|problem| self.unresolved.get_or_insert(problem)).ok()?;
        match self.kind {
            "HTTPRoute" => self.builder.apply_tls_policy(backend, self.gateways),
            "GRPCRoute" => {
                self.builder.apply_tls_policy(Backend { is_http2: true, ..backend }, self.gateways)
            }
            _ => Some(backend),
        }
    }

    /// Translates the filters of a rule or a backend. Returns `None` if one of a backend may restrict access, which
    /// only those of a rule can.
    fn read_filters(
        &mut self,
        specs: &[FilterSpec],
        scope: FilterScope,
        rule: &RuleSpec,
    ) -> Result<Option<Vec<Filter>>, RouteProblem> {
        let mut filters = Vec::new();
        for spec in specs {
            let kind = spec.r#type.as_str();
            let missing = |field: &str| unsupported("filters", format!("{kind} requires {field}"));
            match kind {
                "RequestHeaderModifier" => {
                    let modifier = spec
                        .request_header_modifier
                        .as_ref()
                        .ok_or_else(|| missing("requestHeaderModifier"))?;
                    filters.push(Filter::Request(read_header_edits(modifier)?));
                }
                "ResponseHeaderModifier" => {
                    let modifier = spec
                        .response_header_modifier
                        .as_ref()
                        .ok_or_else(|| missing("responseHeaderModifier"))?;
                    filters.push(Filter::Response(read_header_edits(modifier)?));
                }
                "URLRewrite" => {
                    let rewrite = spec.url_rewrite.as_ref().ok_or_else(|| missing("urlRewrite"))?;
                    filters.push(Filter::Rewrite(read_url_rewrite(rewrite, rule)?));
                }
                "RequestRedirect" => {
                    let redirect =
                        spec.request_redirect.as_ref().ok_or_else(|| missing("requestRedirect"))?;
                    filters.push(Filter::Redirect(read_redirect(redirect, rule)?));
                }
                "RequestMirror" => {
                    let mirror =
                        spec.request_mirror.as_ref().ok_or_else(|| missing("requestMirror"))?;
                    filters.extend(self.read_mirror(mirror));
                }
                // It becomes the policy of the whole rule.
                "CORS" if scope == FilterScope::Rule => {
                    spec.cors.as_ref().ok_or_else(|| missing("cors"))?;
                }
                _ if spec.may_restrict_access() && scope == FilterScope::Rule => {}
                _ if spec.may_restrict_access() => {
                    let message =
                        format!("{kind} filters are supported only on a rule, not on a backend");
                    self.unresolved.get_or_insert(RouteProblem::new("InvalidKind", message));
                    return Ok(None);
                }
                _ => return Err(unsupported("filters", format!("{kind} is not supported"))),
            }
        }
        let changes_url =
            |value: &&Filter| matches!(value, Filter::Rewrite(_) | Filter::Redirect(_));
        if filters.iter().filter(changes_url).count() > 1 {
            let message = "filters: only one may be a RequestRedirect or a URLRewrite";
            return Err(RouteProblem::new("IncompatibleFilters", message));
        }
        Ok(Some(filters))
    }

    fn read_mirror(&mut self, spec: &MirrorSpec) -> Option<Filter> {
        let numerator = spec.fraction.numerator.or(spec.percent).unwrap_or(100);
        let denominator = spec.fraction.denominator.unwrap_or(100);
        Some(Filter::Mirror(self.resolve_backend(&spec.backend_ref)?, numerator, denominator))
    }
}

/// Parses a GEP-2257 duration such as `1h30m` or `500ms`.
fn parse_timeout(text: &str) -> Result<Option<Duration>, RouteProblem> {
    if text.is_empty() {
        return Ok(None);
    }
    let parsed =
        text.parse::<jiff::SignedDuration>().ok().and_then(|signed| signed.try_into().ok());
    let limit: Duration = parsed
        .ok_or_else(|| unsupported("timeouts", format!("{text:?} is not a valid duration")))?;
    Ok(Some(if limit.is_zero() { NO_TIMEOUT } else { limit.min(NO_TIMEOUT) }))
}

fn read_header_edits(spec: &HeaderModifier) -> Result<Vec<HeaderEdit>, RouteProblem> {
    let mut edits = Vec::new();
    for header in &spec.set {
        let (name, value) = read_header(header)?;
        edits.push(HeaderEdit::Set(name, value));
    }
    for header in &spec.add {
        let (name, value) = read_header(header)?;
        edits.push(HeaderEdit::Add(name, value));
    }
    for name in &spec.remove {
        edits.push(HeaderEdit::Remove(parse_editable_name(name)?));
    }
    Ok(edits)
}

/// Returns the name and the value of a header to set or add.
fn read_header(Header { name, value }: &Header) -> Result<(String, String), RouteProblem> {
    value.parse::<HeaderValue>().map_err(|error| unsupported("filters", error))?;
    Ok((parse_editable_name(name)?, value.clone()))
}

fn parse_editable_name(name: &str) -> Result<String, RouteProblem> {
    match name.parse::<HeaderName>() {
        Ok(parsed) if !is_hop_by_hop(parsed.as_str()) && parsed != "content-length" => {
            Ok(parsed.to_string())
        }
        _ => Err(unsupported("filters", format!("the header {name:?} cannot be changed"))),
    }
}

fn read_new_path(path: &str) -> Result<String, RouteProblem> {
    let is_valid = path.starts_with('/')
        && !path.contains(['?', '#'])
        && path.parse::<http::uri::PathAndQuery>().is_ok();
    if !path.is_empty() && !is_valid {
        return Err(unsupported("filters", format!("{path:?} is not a valid path")));
    }
    Ok(path.to_owned())
}

fn read_url_rewrite(spec: &RewriteSpec, rule: &RuleSpec) -> Result<UrlRewrite, RouteProblem> {
    let is_prefix = |entry: &MatchSpec| matches!(entry.path.r#type.as_str(), "" | "PathPrefix");
    let path = match spec.path.r#type.as_str() {
        "" => None,
        "ReplaceFullPath" => Some(NewPath::Whole(read_new_path(&spec.path.replace_full_path)?)),
        _ if rule.matches.iter().all(is_prefix) => {
            Some(NewPath::Prefix(read_new_path(&spec.path.replace_prefix_match)?))
        }
        _ => return Err(unsupported("filters", "ReplacePrefixMatch requires PathPrefix matches")),
    };
    let host = spec.hostname.clone();
    if host.as_ref().is_some_and(|host| host.starts_with('*')) {
        return Err(unsupported("filters", "hostname must not be a wildcard"));
    }
    Ok(UrlRewrite { host, path })
}

fn read_redirect(spec: &RedirectSpec, rule: &RuleSpec) -> Result<Redirect, RouteProblem> {
    Ok(Redirect {
        status: spec.status_code.unwrap_or(302),
        is_secure: spec.scheme.as_ref().map(|scheme| scheme == "https"),
        port: spec.port,
        place: read_url_rewrite(&spec.location, rule)?,
    })
}

/// Translates a CORS filter into the allowed origins and the `access-control-*` response headers.
fn read_cors(spec: &CorsSpec) -> Cors {
    let headers = [
        (
            "allow-credentials",
            if spec.allow_credentials { "true".to_owned() } else { String::new() },
        ),
        ("allow-methods", spec.allow_methods.join(", ")),
        ("allow-headers", spec.allow_headers.join(", ")),
        ("expose-headers", spec.expose_headers.join(", ")),
        ("max-age", spec.max_age.unwrap_or(5).to_string()),
    ];
    Cors {
        origins: spec.allow_origins.iter().map(|origin| origin.to_ascii_lowercase()).collect(),
        headers: headers
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| (format!("access-control-{name}"), value))
            .collect(),
        dialect: CorsDialect::GatewayApi,
    }
}

//! Translation of a Gateway API route rule's filters, backends and timeouts into actions of the proxy.
//!
//! If a reference cannot be resolved, the requests that would have used it get HTTP 500, so that no request bypasses a filter or falls
//! through to another rule's backend.

use std::time::Duration;

use http::{HeaderName, HeaderValue};
use podium_gateway::policy::{Cors, CorsDialect, Policy};
use podium_gateway::table::{
    Action, Backend, Filter, HeaderEdit, NewPath, Redirect, Target, UrlRewrite, is_hop_by_hop,
};
use podium_types::gateway::target;
use podium_types::object;
use serde_json::Value;

use super::unsupported;
use crate::builder::{RouteProblem, TableBuilder, items, route_name, text};
use crate::gateway::not_granted;

/// Reads the rules of one route.
pub(super) struct Reader<'a, 'b> {
    pub(super) builder: &'a mut TableBuilder<'b>,
    pub(super) kind: &'static str,
    pub(super) route: &'a Value,
    /// The indexes of the Gateways to which the route is attached.
    pub(super) gateways: &'a [usize],
    pub(super) unresolved: &'a mut Option<RouteProblem>,
}

impl Reader<'_, '_> {
    pub(super) fn action(&mut self, rule: &Value) -> Result<Action, RouteProblem> {
        if let Some(field) = ["retry", "sessionPersistence"].iter().find(|it| !rule[**it].is_null())
        {
            return Err(unsupported(field, "not supported"));
        }
        let route = route_name(self.kind, self.route);
        let Some(filters) = self.filters(rule, rule)? else {
            return Ok(Action { route, ..Action::default() });
        };
        let mut targets = Vec::new();
        for reference in items(rule, "backendRefs") {
            let filters = self.filters(reference, rule)?;
            let backend = self.backend(reference).filter(|_| filters.is_some());
            let weight = number(&reference["weight"]).unwrap_or(1);
            targets.push(Target { weight, backend, filters: filters.unwrap_or_default() });
        }
        // A request that reached a backend is never retried, so both timeouts start together.
        let limits = ["request", "backendRequest"].map(|it| limit(text(&rule["timeouts"], it)));
        let limits = limits.into_iter().collect::<Result<Vec<_>, _>>()?;
        let timeout = limits.into_iter().filter(|limit| !limit.is_zero()).min();
        let cors = items(rule, "filters").iter().find(|filter| filter["type"] == "CORS");
        let policy = cors.map(|filter| {
            Box::new(Policy { cors: Some(read_cors(&filter["cors"])), ..Policy::default() })
        });
        Ok(Action { route, filters, targets, timeout, policy })
    }

    fn backend(&mut self, reference: &Value) -> Option<Backend> {
        let namespace = object::namespace(self.route);
        let found = match target(reference, "Service", namespace) {
            None => Err((
                "InvalidKind",
                format!("backend kind {} is not supported", text(reference, "kind")),
            )),
            Some(key) if self.builder.scope.allows(self.kind, namespace, &key) => {
                let transport = if self.kind == "UDPRoute" { "UDP" } else { "TCP" };
                self.builder.pod_backend(&key, &reference["port"], transport)
            }
            Some(key) => Err(not_granted(&key)),
        };
        let backend = found.map_err(|problem| self.unresolved.get_or_insert(problem)).ok()?;
        match self.kind {
            "HTTPRoute" => self.builder.apply_tls_policy(backend, self.gateways),
            "GRPCRoute" => {
                self.builder.apply_tls_policy(Backend { is_http2: true, ..backend }, self.gateways)
            }
            _ => Some(backend),
        }
    }

    /// Translates the filters of a rule or a backend. Returns `None` if one is an ExtensionRef, since no extensions exist.
    fn filters(&mut self, of: &Value, rule: &Value) -> Result<Option<Vec<Filter>>, RouteProblem> {
        let mut filters = Vec::new();
        for spec in items(of, "filters") {
            let kind = text(spec, "type");
            let part = |field: &str| {
                let part = Some(&spec[field]).filter(|it| it.is_object());
                part.ok_or_else(|| unsupported("filters", format!("{kind} requires {field}")))
            };
            filters.extend(match kind {
                "RequestHeaderModifier" => {
                    Some(Filter::Request(edits(part("requestHeaderModifier")?)?))
                }
                "ResponseHeaderModifier" => {
                    Some(Filter::Response(edits(part("responseHeaderModifier")?)?))
                }
                "URLRewrite" => Some(Filter::Rewrite(place(part("urlRewrite")?, rule)?)),
                "RequestRedirect" => {
                    Some(Filter::Redirect(redirect(part("requestRedirect")?, rule)?))
                }
                "RequestMirror" => self.mirror(part("requestMirror")?),
                // It becomes the policy of the whole rule.
                "CORS" if std::ptr::eq(of, rule) => part("cors").map(|_| None)?,
                "ExtensionRef" => {
                    let why = "ExtensionRef filters are not supported".to_owned();
                    self.unresolved.get_or_insert(("InvalidKind", why));
                    return Ok(None);
                }
                _ => return Err(unsupported("filters", format!("{kind} is not supported"))),
            });
        }
        let moves = |it: &&Filter| matches!(it, Filter::Rewrite(_) | Filter::Redirect(_));
        if filters.iter().filter(moves).count() > 1 {
            let why = "filters: only one may be a RequestRedirect or a URLRewrite";
            return Err(("IncompatibleFilters", why.to_owned()));
        }
        Ok(Some(filters))
    }

    fn mirror(&mut self, spec: &Value) -> Option<Filter> {
        let fraction = &spec["fraction"];
        let some = number(&fraction["numerator"]).or(number(&spec["percent"])).unwrap_or(100);
        let of = number(&fraction["denominator"]).unwrap_or(100);
        Some(Filter::Mirror(self.backend(&spec["backendRef"])?, some, of))
    }
}

fn number<T: TryFrom<u64>>(spec: &Value) -> Option<T> {
    T::try_from(spec.as_u64()?).ok()
}

/// Parses a GEP-2257 duration such as `1h30m` or `500ms`. Zero means no timeout.
fn limit(spec: &str) -> Result<Duration, RouteProblem> {
    let parsed = spec.parse::<jiff::SignedDuration>().ok().and_then(|it| it.try_into().ok());
    let parsed = if spec.is_empty() { Some(Duration::ZERO) } else { parsed };
    parsed.ok_or_else(|| unsupported("timeouts", format!("{spec:?} is not a valid duration")))
}

fn edits(spec: &Value) -> Result<Vec<HeaderEdit>, RouteProblem> {
    let name = |name: &str| {
        let valid = name.parse::<HeaderName>().ok().map(|name| name.to_string());
        let valid = valid.filter(|name| !is_hop_by_hop(name) && name != "content-length");
        valid
            .ok_or_else(|| unsupported("filters", format!("the header {name:?} cannot be changed")))
    };
    let pair = |it: &Value| {
        let value = text(it, "value");
        value.parse::<HeaderValue>().map_err(|why| unsupported("filters", why))?;
        Ok::<_, RouteProblem>((name(text(it, "name"))?, value.to_owned()))
    };
    let set = items(spec, "set").iter().map(|it| pair(it).map(|(n, v)| HeaderEdit::Set(n, v)));
    let add = items(spec, "add").iter().map(|it| pair(it).map(|(n, v)| HeaderEdit::Add(n, v)));
    let remove = items(spec, "remove").iter().filter_map(Value::as_str);
    set.chain(add).chain(remove.map(|it| name(it).map(HeaderEdit::Remove))).collect()
}

fn place(spec: &Value, rule: &Value) -> Result<UrlRewrite, RouteProblem> {
    let value = |field: &str| {
        let path = text(&spec["path"], field);
        let is_path = path.starts_with('/') && !path.contains(['?', '#']);
        let fits = path.is_empty() || is_path && path.parse::<http::uri::PathAndQuery>().is_ok();
        fits.then(|| path.to_owned())
            .ok_or(unsupported("filters", format!("{path:?} is not a valid path")))
    };
    let is_prefix = |it: &Value| matches!(text(&it["path"], "type"), "" | "PathPrefix");
    let path = match text(&spec["path"], "type") {
        "" => None,
        "ReplaceFullPath" => Some(NewPath::Whole(value("replaceFullPath")?)),
        _ if items(rule, "matches").iter().all(is_prefix) => {
            Some(NewPath::Prefix(value("replacePrefixMatch")?))
        }
        _ => return Err(unsupported("filters", "ReplacePrefixMatch requires PathPrefix matches")),
    };
    let host = spec["hostname"].as_str().map(str::to_owned);
    if host.as_ref().is_some_and(|host| host.starts_with('*')) {
        return Err(unsupported("filters", "hostname must not be a wildcard"));
    }
    Ok(UrlRewrite { host, path })
}

fn redirect(spec: &Value, rule: &Value) -> Result<Redirect, RouteProblem> {
    Ok(Redirect {
        status: number(&spec["statusCode"]).unwrap_or(302),
        is_secure: spec["scheme"].as_str().map(|scheme| scheme == "https"),
        port: number(&spec["port"]),
        place: place(spec, rule)?,
    })
}

fn read_cors(spec: &Value) -> Cors {
    let list = |field: &str| -> Vec<&str> {
        items(spec, field).iter().filter_map(Value::as_str).collect()
    };
    let headers = [
        (
            "allow-credentials",
            if spec["allowCredentials"] == true { "true".to_owned() } else { String::new() },
        ),
        ("allow-methods", list("allowMethods").join(", ")),
        ("allow-headers", list("allowHeaders").join(", ")),
        ("expose-headers", list("exposeHeaders").join(", ")),
        ("max-age", spec["maxAge"].as_u64().unwrap_or(5).to_string()),
    ];
    Cors {
        origins: list("allowOrigins").into_iter().map(str::to_ascii_lowercase).collect(),
        headers: headers
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| (format!("access-control-{name}"), value))
            .collect(),
        dialect: CorsDialect::GatewayApi,
    }
}

//! Ingress translation (the Ingress controller). A namespace's Ingresses act as one Gateway, with port 80 for all hosts and port 443 for
//! the hosts that any of them has a certificate for.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use podium_gateway::path;
use podium_gateway::table::{
    Action, Condition, Filter, Redirect, StringMatch, Target, TlsMode, UrlRewrite,
};
use podium_types::kind::resources::{INGRESSES, SECRETS, SERVICES};
use podium_types::{ObjectKey, object};
use serde_json::Value;

use crate::builder::{RouteProblem, TableBuilder, items, route_name, text};
use crate::gateway::INGRESS_PORTS;
use crate::host_ownership::HostClaim;
use crate::quota;
use crate::virtual_hosts::{Entry, Listener, Owner, PathKind, Rank, Specificity};

/// Annotation: `"true"` redirects HTTP requests to HTTPS.
const HTTPS_ONLY: &str = "gateway.podium.dev/https-only";
/// Annotation prefixes of other Ingress controllers. Some of those annotations restrict access, so users are warned that they have no
/// effect.
const THIRD_PARTY_PREFIXES: [&str; 2] =
    ["nginx.ingress.kubernetes.io/", "traefik.ingress.kubernetes.io/"];
/// Name prefixes of third-party annotations that may restrict access. An Ingress with such an annotation fails closed.
const GUARDS: [&str; 6] = [
    "auth-",
    "allowlist-source-range",
    "denylist-source-range",
    "whitelist-source-range",
    "router.middlewares",
    "router.tls.options",
];

const PLAIN: u16 = INGRESS_PORTS[0].0;
const SECURE: u16 = INGRESS_PORTS[1].0;

/// An Ingress whose IngressClass is handled by Podium.
#[derive(Debug)]
pub(crate) struct Ingress {
    pub(crate) object: Value,
    /// All hosts that the Ingress names.
    pub(crate) hosts: BTreeSet<String>,
    pub(crate) problems: BTreeSet<RouteProblem>,
}

pub(crate) fn read_all(builder: &mut TableBuilder<'_>) -> Vec<Ingress> {
    let mut all = builder.by_age(&INGRESSES);
    all.retain(|ingress| builder.scope.serves(&INGRESSES, ingress));
    let mut namespaces = BTreeSet::new();
    let read = |object: Value| {
        let owner = (object::namespace(&object).to_owned(), String::new());
        if let Err(problem) = builder.table_quota.take(&owner.0, points(&object["spec"])) {
            return Ingress { object, hosts: BTreeSet::new(), problems: BTreeSet::from([problem]) };
        }
        let is_first = namespaces.insert(owner.0.clone());
        let (hosts, problems) = Default::default();
        let guard = guard(&object);
        let mut reader = Reader { builder, object: &object, owner, hosts, problems, guard };
        if is_first {
            reader.listen(PLAIN, "", TlsMode::Plain);
        }
        reader.certificates();
        reader.rules();
        let Reader { hosts, mut problems, .. } = reader;
        builder.host_claims.extend(hosts.iter().map(|host| HostClaim::new(&object, &object, host)));
        let foreign = object::annotations(&object).map(|(name, _)| name);
        let foreign =
            foreign.filter(|name| THIRD_PARTY_PREFIXES.iter().any(|it| name.starts_with(it)));
        let foreign = foreign.filter(|name| Some(*name) != guard);
        problems.extend(
            foreign.map(|it| ("UnsupportedValue", format!("the annotation {it} has no effect"))),
        );
        Ingress { object, hosts, problems }
    };
    all.into_iter().map(read).collect()
}

/// The cost of an Ingress against its namespace's [`quota`]. Each rule counts on two ports.
fn points(spec: &Value) -> usize {
    let last = usize::from(spec["defaultBackend"].is_object());
    let of_rule = |rule: &Value| {
        let paths = items(&rule["http"], "paths").len() + last;
        quota::HOST + 2 * paths * quota::rule(text(rule, "host"))
    };
    let of_tls = |tls: &Value| quota::HOST * items(tls, "hosts").len().max(1);
    let (rules, tls) = (items(spec, "rules").iter(), items(spec, "tls").iter());
    let named: usize = rules.map(of_rule).chain(tls.map(of_tls)).sum();
    named.max(2 * last * quota::rule(""))
}

/// Returns the first annotation that matches [`GUARDS`].
fn guard(ingress: &Value) -> Option<&str> {
    let guards = |rest: &str| GUARDS.iter().any(|it| rest.starts_with(it));
    let mut names = object::annotations(ingress).map(|(name, _)| name);
    names.find(|name| {
        THIRD_PARTY_PREFIXES.iter().any(|it| name.strip_prefix(it).is_some_and(guards))
    })
}

struct Reader<'a, 'b> {
    builder: &'a mut TableBuilder<'b>,
    object: &'a Value,
    owner: Owner,
    hosts: BTreeSet<String>,
    problems: BTreeSet<RouteProblem>,
    guard: Option<&'a str>,
}

impl Reader<'_, '_> {
    fn listen(&mut self, port: u16, host: &str, tls_mode: TlsMode) {
        let (owner, made) = (self.owner.clone(), object::creation_timestamp(self.object));
        self.builder.listeners.push(Listener {
            owner,
            port,
            host: host.to_owned(),
            tls_mode,
            created: made,
        });
    }

    fn certificates(&mut self) {
        for tls in items(&self.object["spec"], "tls") {
            let mut hosts: Vec<&str> =
                items(tls, "hosts").iter().filter_map(Value::as_str).collect();
            hosts.extend(hosts.is_empty().then_some(""));
            self.hosts.extend(hosts.iter().map(|host| (*host).to_owned()));
            // Without a secretName, the certificate of another Ingress in the namespace applies.
            let Some(name) = tls["secretName"].as_str().filter(|it| !it.is_empty()) else {
                continue;
            };
            match self.builder.certificate(&ObjectKey::new(SECRETS, &self.owner.0, name)) {
                Ok(certificate_index) => {
                    hosts.iter().for_each(|it| {
                        self.listen(SECURE, it, TlsMode::Terminate(vec![certificate_index]));
                    });
                }
                Err(why) => drop(self.problems.insert(("InvalidCertificateRef", why))),
            }
        }
    }

    fn rules(&mut self) {
        let (spec, mut hosts) = (&self.object["spec"], BTreeSet::new());
        for rule in items(spec, "rules") {
            let host = text(rule, "host");
            hosts.insert(host);
            for item in items(&rule["http"], "paths") {
                let raw_path = Some(text(item, "path")).filter(|it| !it.is_empty()).unwrap_or("/");
                let Some(path) = path::normal(raw_path) else {
                    self.problems
                        .insert(("UnsupportedValue", format!("{raw_path:?} is not a valid path")));
                    continue;
                };
                let prefix = path.trim_end_matches('/');
                let (kind, condition) = match text(item, "pathType") {
                    "Exact" => {
                        (PathKind::Exact, Condition::Path(StringMatch::Exact(path.to_string())))
                    }
                    _ => (PathKind::Prefix, Condition::Prefix(prefix.to_owned())),
                };
                let precision =
                    Specificity { path: kind, path_bytes: prefix.len(), ..Specificity::default() };
                self.add(host, (condition, precision), &item["backend"]);
            }
        }
        if spec["defaultBackend"].is_object() {
            hosts.extend(hosts.is_empty().then_some(""));
            let last = Specificity { path: PathKind::Any, ..Specificity::default() };
            for host in &hosts {
                self.add(host, (Condition::Prefix(String::new()), last), &spec["defaultBackend"]);
            }
        }
        self.hosts.extend(hosts.into_iter().map(str::to_owned));
    }

    fn add(
        &mut self,
        host: &str,
        (condition, precision): (Condition, Specificity),
        backend: &Value,
    ) {
        let mut conditions = vec![condition];
        // An Ingress wildcard matches exactly one DNS label.
        conditions
            .extend(host.starts_with('*').then(|| Condition::Dots(host.matches('.').count())));
        let action = self.action(backend);
        let (route, action) = (action.route.clone(), self.builder.add_action(action));
        let rule = self.builder.add_rule(conditions.clone(), action);
        let mut rules = [(PLAIN, rule), (SECURE, rule)];
        if object::annotation(self.object, HTTPS_ONLY) == Some("true") {
            let there = Redirect {
                status: 308,
                is_secure: Some(true),
                port: None,
                place: UrlRewrite::default(),
            };
            let filters = vec![Filter::Redirect(there)];
            let action = self.builder.add_action(Action { route, filters, ..Action::default() });
            rules[0].1 = self.builder.add_rule(conditions, action);
        }
        let made = object::creation_timestamp(self.object);
        for (port, rule) in rules {
            let (owner, host) = (self.owner.clone(), host.to_owned());
            let rank = Rank { specificity: Reverse(precision), created: made, rule };
            self.builder.entries.push(Entry { owner, port, listener: None, host, rank });
        }
    }

    fn action(&mut self, backend: &Value) -> Action {
        let (service, port) = (&backend["service"], &backend["service"]["port"]);
        let found = if let Some(guard) = self.guard {
            Err((
                "UnsupportedValue",
                format!(
                    "all requests are rejected: access control annotation {guard} is not supported"
                ),
            ))
        } else if service.is_object() {
            let key = ObjectKey::new(SERVICES, &self.owner.0, text(service, "name"));
            let field = if text(port, "name").is_empty() { "number" } else { "name" };
            self.builder.backend(&key, &port[field], "TCP")
        } else {
            Err(("InvalidKind", "backend.resource is not supported".to_owned()))
        };
        let backend = found.map_err(|problem| self.problems.insert(problem)).ok();
        let targets = vec![Target { weight: 1, backend, filters: Vec::new() }];
        Action { route: route_name("Ingress", self.object), targets, ..Action::default() }
    }
}

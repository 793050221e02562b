//! Ingress translation (the Ingress controller). A namespace's Ingresses act as one Gateway on ports 80 and 443.

mod access;
mod annotations;
mod backends;
mod features;
mod headers;
mod hosts;
mod listeners;
mod paths;
mod rules;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::mem::take;

use podium_gateway::table::BackendTls;
use podium_types::gateway::annotations::{Effect, effects};
use podium_types::kind::resources::INGRESSES;
use podium_types::kinds::networking::ingress::class_of;
use serde_json::Value;

use self::annotations::Annotations;
use crate::builder::{RouteProblem, TableBuilder, items, text};
use crate::gateway::INGRESS_PORTS;
use crate::host_ownership::{HostClaim, HostOwners};
use crate::quota;
use crate::virtual_hosts::Owner;

/// The Event reason of an annotation without which requests still succeed.
pub(crate) const IGNORED: &str = "UnusedAnnotation";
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

/// An Ingress during translation.
struct Source<'a> {
    object: &'a Value,
    annotations: Annotations<'a>,
    effects: Vec<Effect>,
    /// Whether it fits in its namespace's quota.
    is_served: bool,
    /// Whether it gets the defaults of ingress-nginx.
    is_for_nginx: bool,
    uses_regex: bool,
    claimed_hosts: BTreeSet<&'a str>,
    /// For a canary, whether another Ingress has one of its paths.
    has_primary: Cell<bool>,
    backend_tls: OnceCell<Result<BackendTls, RouteProblem>>,
    problems: RefCell<BTreeSet<RouteProblem>>,
}

/// Also resolves all host claims, so Gateways and routes must have been read.
pub(crate) fn read_all(builder: &mut TableBuilder<'_>) -> (Vec<Ingress>, HostOwners) {
    let mut all = builder.by_age(&INGRESSES);
    all.retain(|ingress| builder.scope.serves(&INGRESSES, ingress));
    let with_defaults: Vec<_> =
        all.iter().map(|object| builder.scope.add_defaults(object)).collect();
    let sources: Vec<Source<'_>> =
        with_defaults.iter().map(|object| Source::read(builder, object)).collect();
    let owners =
        HostOwners::resolve(take(&mut builder.host_claims), take(&mut builder.dormant_claims));
    let mut hosts = hosts::collect(builder, &sources);
    hosts::share(&mut hosts, &owners);
    builder.table.contested_paths = hosts::list_contested_paths(&sources, &owners);
    listeners::add_all(builder, &sources, &hosts);
    let served = sources.iter().filter(|source| source.is_served && !source.has(Effect::Canary));
    let (canaries, primaries): (Vec<_>, Vec<_>) =
        served.partition(|source| source.annotations.is_on("canary"));
    for source in primaries {
        rules::add_all(builder, source, &hosts);
    }
    for canary in canaries.iter().filter(|canary| !canary.has_primary.get()) {
        canary.report::<()>(Err(annotations::reject("canary", "no other Ingress in the namespace serves the same host and path, or that has an older canary")));
    }
    let results: Vec<_> = sources
        .iter()
        .map(|source| {
            (
                source.claimed_hosts.iter().map(|host| (*host).to_owned()).collect(),
                source.problems.take(),
            )
        })
        .collect();
    let ingresses = all.into_iter().zip(results).map(|(object, (hosts, problems))| Ingress {
        object,
        hosts,
        problems,
    });
    (ingresses.collect(), owners)
}

impl<'a> Source<'a> {
    /// Charges the quota and claims the hosts.
    fn read(builder: &mut TableBuilder<'_>, object: &'a Value) -> Self {
        let (annotations, spec) = (Annotations::of(object), &object["spec"]);
        let charge = builder.table_quota.take(annotations.namespace, points(spec));
        let warnings = effects(object).filter_map(|(name, effect)| {
            Some((
                if effect == Effect::Ignored { IGNORED } else { "UnsupportedValue" },
                effect.warning(name)?,
            ))
        });
        let mut paths = items(spec, "rules").iter().flat_map(|rule| items(&rule["http"], "paths"));
        let mut source = Self {
            object,
            effects: effects(object).map(|(_, effect)| effect).collect(),
            is_served: charge.is_ok(),
            is_for_nginx: !annotations.values.is_empty()
                || class_of(object).is_some_and(|class| class.contains("nginx")),
            uses_regex: annotations.is_on("use-regex")
                || annotations
                    .get("rewrite-target")
                    .is_some_and(|target| paths.any(|item| item["path"] != target)),
            annotations,
            claimed_hosts: BTreeSet::new(),
            has_primary: Cell::new(false),
            backend_tls: OnceCell::new(),
            problems: RefCell::new(warnings.chain(charge.err()).collect()),
        };
        if source.is_served {
            source.claimed_hosts = items(spec, "tls")
                .iter()
                .flat_map(list_tls_hosts)
                .chain(source.list_hosts())
                .collect();
        }
        let claim = HostClaim::factory(object, object);
        builder.host_claims.extend(source.claimed_hosts.iter().map(|host| claim(host)));
        builder.dormant_claims.extend(
            podium_types::gateway::hosts(object)
                .difference(&source.claimed_hosts)
                .map(|host| claim(host)),
        );
        source
    }

    fn has(&self, effect: Effect) -> bool {
        self.effects.contains(&effect)
    }

    fn owner(&self) -> Owner {
        (self.annotations.namespace.to_owned(), String::new())
    }

    /// Returns the hosts that have rules. The empty one stands for all.
    fn list_hosts(&self) -> BTreeSet<&'a str> {
        let spec = &self.object["spec"];
        let mut hosts: BTreeSet<&str> =
            items(spec, "rules").iter().map(|rule| text(rule, "host")).collect();
        hosts.extend((hosts.is_empty() && spec["defaultBackend"].is_object()).then_some(""));
        hosts
    }

    /// Records an error for the Ingress's Events.
    fn report<T>(&self, result: Result<T, RouteProblem>) -> Option<T> {
        result.map_err(|problem| self.problems.borrow_mut().insert(problem)).ok()
    }
}

fn list_tls_hosts(tls: &Value) -> impl Iterator<Item = &str> {
    let hosts = items(tls, "hosts");
    hosts.iter().filter_map(Value::as_str).chain(hosts.is_empty().then_some(""))
}

/// The cost of an Ingress in points of its namespace's [`quota`]. Each rule counts twice, for the HTTP and the HTTPS port.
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

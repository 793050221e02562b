//! Ingress translation (the Ingress controller). A namespace's Ingresses act as one Gateway on ports 80 and 443, and as
//! one more for each class that has its own address.

mod access;
mod annotations;
mod backends;
mod features;
mod headers;
mod hosts;
mod listeners;
mod orphans;
mod paths;
mod rules;
mod spec;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use podium_gateway_table::BackendTls;
use podium_types::gateway::annotations::{Effect, effects};
use podium_types::kind::resources::INGRESSES;
use podium_types::kinds::networking::ingress::class_of;
use podium_types::object;
use podium_views::IngressTls;
use serde_json::Value;

use self::annotations::Annotations;
use self::spec::{DecodedIngress, IngressSpec};
use crate::access::Protection;
use crate::builder::{RouteProblem, TableBuilder};
use crate::class_address::{ClassAddress, ClassAddresses};
use crate::gateway::INGRESS_PORTS;
use crate::host_ownership::{HostClaim, HostOwners};
use crate::quota;
use crate::virtual_hosts::Owner;

/// The Event reason of an annotation without which requests still succeed.
pub(crate) const IGNORED: &str = "UnusedAnnotation";

/// An Ingress whose IngressClass is handled by Podium.
#[derive(Debug)]
pub(crate) struct Ingress {
    pub(crate) object: Value,
    pub(crate) tls: Vec<IngressTls>,
    /// All hosts that the Ingress names.
    pub(crate) hosts: BTreeSet<String>,
    pub(crate) problems: BTreeSet<RouteProblem>,
    /// Its HTTP port on the nodes, or 0.
    pub(crate) plain_port: u16,
    /// `None` if it is served on the node addresses.
    pub(crate) class_addresses: Option<Vec<String>>,
}

/// An Ingress during translation.
struct Source<'a> {
    object: &'a Value,
    spec: &'a IngressSpec,
    annotations: Annotations<'a>,
    effects: Vec<Effect>,
    /// Its AccessPolicies.
    protection: Protection,
    class_address: Option<&'a ClassAddress>,
    /// The ports on the nodes, or 0 while its class has none.
    plain_port: u16,
    secure_port: u16,
    /// Whether it has ports, and fits in its namespace's quota.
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

/// Translates the served Ingresses into listeners and rules, and returns them with the namespace that owns each host.
/// Ownership is resolved here for all kinds, so Gateways and routes must have been read.
pub(crate) fn read_all(
    builder: &mut TableBuilder<'_>,
    classes: &ClassAddresses,
) -> (Vec<Ingress>, HostOwners) {
    let (served, others): (Vec<_>, Vec<_>) = builder
        .list_oldest_first(&INGRESSES)
        .into_iter()
        .map(DecodedIngress::new)
        .partition(|ingress| builder.scope.serves(&INGRESSES, &ingress.object));
    let orphans = orphans::select(builder, &others);
    // A class adds only annotations.
    let with_defaults: Vec<_> =
        served.iter().map(|ingress| builder.scope.add_defaults(&ingress.object)).collect();
    let sources: Vec<Source<'_>> = with_defaults
        .iter()
        .zip(&served)
        .map(|(object, ingress)| Source::read(builder, object, &ingress.spec, classes))
        .collect();
    let (claims, dormant) = (take(&mut builder.host_claims), take(&mut builder.dormant_claims));
    let owners = HostOwners::resolve(claims, dormant, &builder.state.host_owners);
    builder.table.contested_paths = hosts::list_contested_paths(&sources, &others, &owners);
    // Ingresses with the same HTTP port share an address. Port 0 means that the class has no ports yet.
    let mut by_port = BTreeMap::<u16, Vec<&Source<'_>>>::new();
    for source in sources.iter().filter(|source| source.plain_port != 0) {
        by_port.entry(source.plain_port).or_default().push(source);
    }
    for group in by_port.values() {
        add_group(builder, group, &owners);
        orphans::close_all(builder, &orphans, group, &owners);
    }
    let results: Vec<Ingress> = sources.iter().map(Source::take_result).collect();
    let ingresses =
        served.into_iter().zip(results).map(|(DecodedIngress { object, spec }, result)| Ingress {
            object,
            tls: spec.tls,
            ..result
        });
    (ingresses.collect(), owners)
}

/// Adds the listeners and rules of the Ingresses that share an address.
fn add_group(builder: &mut TableBuilder<'_>, sources: &[&Source<'_>], owners: &HostOwners) {
    let mut hosts = hosts::collect(builder, sources);
    hosts::share(&mut hosts, owners);
    listeners::add_all(builder, sources, &hosts);
    // `Effect::Canary` marks an unsupported kind of canary, which gets no requests. A supported one is added with the
    // rules of its primary Ingress.
    let served =
        sources.iter().copied().filter(|source| source.is_served && !source.has(Effect::Canary));
    let (canaries, primaries): (Vec<_>, Vec<_>) =
        served.partition(|source| source.annotations.is_on("canary"));
    for source in primaries {
        rules::add_all(builder, source, &hosts);
    }
    for canary in canaries.iter().filter(|canary| !canary.has_primary.get()) {
        let reason = "no other Ingress in the namespace serves the same host and path, or that has an older canary";
        canary.add_problem(annotations::reject("canary", reason));
    }
    hosts::close_fallbacks(builder, sources, owners);
}

impl<'a> Source<'a> {
    /// Prepares an Ingress for translation: finds its ports, reads its annotations, charges its namespace's route table
    /// quota, and claims its hosts for the namespace. Over the quota it is not served, and its claims are dormant: they
    /// count only against other objects' claims.
    fn read(
        builder: &mut TableBuilder<'_>,
        object: &'a Value,
        spec: &'a IngressSpec,
        classes: &'a ClassAddresses,
    ) -> Self {
        let class_address =
            builder.scope.find_class(object).and_then(|class| classes.get(object::name(class)));
        let ports = class_address
            .map_or(Some(INGRESS_PORTS.map(|(port, _)| port)), ClassAddress::find_ports);
        let [plain_port, secure_port] = ports.unwrap_or_default();
        let annotations = Annotations::read(object);
        let charge = builder.table_quota.take(annotations.namespace, count_points(spec));
        let warnings = effects(object).filter_map(|(name, effect)| {
            let reason = if effect == Effect::Ignored { IGNORED } else { "UnsupportedValue" };
            Some(RouteProblem::new(reason, effect.warning(name)?))
        });
        let is_charged = charge.is_ok();
        let protection = builder.find_protections("Ingress", object, &[]).select("");
        let policy_problem = protection.closed_by.clone();
        let policy_effect = (!protection.is_empty()).then_some(Effect::Enforced);
        let mut source = Self {
            object,
            spec,
            effects: effects(object).map(|(_, effect)| effect).chain(policy_effect).collect(),
            protection,
            class_address,
            plain_port,
            secure_port,
            is_served: is_charged && ports.is_some(),
            is_for_nginx: !annotations.values.is_empty()
                || class_of(object).is_some_and(|class| class.contains("nginx")),
            uses_regex: annotations.is_on("use-regex")
                || annotations
                    .get("rewrite-target")
                    .is_some_and(|target| spec.list_paths().any(|(_, item)| item.path != target)),
            annotations,
            claimed_hosts: BTreeSet::new(),
            has_primary: Cell::new(false),
            backend_tls: OnceCell::new(),
            problems: RefCell::new(
                warnings
                    .chain(charge.err())
                    .chain(policy_problem)
                    .chain(class_address.and_then(ClassAddress::find_problem))
                    .collect(),
            ),
        };
        if is_charged {
            source.claimed_hosts =
                spec.tls.iter().flat_map(IngressTls::list_hosts).chain(spec.list_hosts()).collect();
        }
        let claim = HostClaim::factory(object);
        builder.host_claims.extend(source.claimed_hosts.iter().map(|host| claim(host)));
        builder.dormant_claims.extend(
            podium_types::gateway::hosts(object)
                .difference(&source.claimed_hosts)
                .map(|host| claim(host)),
        );
        source
    }

    /// Returns the result without its object and TLS entries.
    fn take_result(&self) -> Ingress {
        Ingress {
            object: Value::Null,
            tls: Vec::new(),
            hosts: self.claimed_hosts.iter().map(|host| (*host).to_owned()).collect(),
            problems: self.problems.take(),
            plain_port: self.plain_port,
            class_addresses: self.class_address.map(|class| class.dedicated.addresses()),
        }
    }

    /// Whether it has an access rule and is over the quota. It then has no rules, so its requests would reach those of
    /// others.
    fn is_unenforced(&self) -> bool {
        !self.is_served
            && [Effect::ClosesHosts, Effect::ClosesPaths, Effect::Enforced]
                .iter()
                .any(|effect| self.has(*effect))
    }

    fn is_canary(&self) -> bool {
        self.annotations.is_on("canary") || self.has(Effect::Canary)
    }

    fn has(&self, effect: Effect) -> bool {
        self.effects.contains(&effect)
    }

    fn owner(&self) -> Owner {
        Owner { namespace: self.annotations.namespace.to_owned(), name: String::new() }
    }

    /// Records a problem for the Ingress's Events.
    fn add_problem(&self, problem: RouteProblem) {
        self.problems.borrow_mut().insert(problem);
    }

    /// Returns the value, or records the problem.
    fn report<T>(&self, result: Result<T, RouteProblem>) -> Option<T> {
        result.map_err(|problem| self.add_problem(problem)).ok()
    }
}

/// The cost of an Ingress in points of its namespace's [`quota`]. Each rule counts twice, for the HTTP and the HTTPS
/// port.
fn count_points(spec: &IngressSpec) -> usize {
    let default_backends = usize::from(spec.default_path.is_some());
    let mut points = 0;
    for rule in &spec.rules {
        let paths = rule.http.paths.len() + default_backends;
        points += quota::HOST + 2 * paths * quota::rule(&rule.host);
    }
    for tls in &spec.tls {
        points += quota::HOST * tls.hosts.len().max(1);
    }
    points.max(2 * default_backends * quota::rule(""))
}

//! The warnings that the API server returns for a write: what the gateway will refuse, close or ignore.

mod access_policy;

use std::collections::BTreeSet;

use podium_gateway_table::covering;
use podium_types::GroupResource;
use podium_types::gateway::address::has_private_word;
use podium_types::gateway::class::{DENIED_USER_AGENTS, SERVICE_TYPE};
use podium_types::gateway::foreign_policy::{ForeignPolicy, may_be_policy};
use podium_types::gateway::{
    CONTROLLER, GATEWAYS, GatewayScope, ROUTES, SHARED_WITH, annotations, hosts, list_parents,
    target, to_class_key, to_gateway_key,
};
use podium_types::kind::resources::{ACCESS_POLICIES, INGRESSES};
use podium_types::object::{self, items, list_at, text};
use serde_json::Value;

use crate::access::copied_ingresses::ProtectedIngresses;
use crate::access::foreign;
use crate::builder::{CertificateError, TableBuilder};
use crate::dedicated::request::ServiceRequest;
use crate::host_ownership::{HostClaim, HostOwners, conflict_message};
use crate::settings::split_list;
use crate::{CertificateCache, Cluster, gateway};

/// The most hosts and certificates of an object that are checked, and the most objects that a policy's warnings name.
const CHECKED_MAX: usize = 8;

/// An object that is about to be stored. It has its creation time.
pub struct Write<'a> {
    pub resource: &'a GroupResource,
    pub object: &'a Value,
    pub old: Option<&'a Value>,
}

/// Lists the objects of a resource. It may omit those whose JSON lacks a text.
pub type Search<'a> = &'a dyn Fn(&GroupResource, &str) -> Vec<Value>;

impl Write<'_> {
    /// Whether objects of this resource can have warnings.
    #[must_use]
    pub fn is_checked(resource: &GroupResource) -> bool {
        [INGRESSES, ACCESS_POLICIES].contains(resource)
            || find_kind(resource).is_some()
            || may_be_policy(resource)
    }

    #[must_use]
    pub fn list_warnings(&self, cluster: &dyn Cluster, search: Search<'_>) -> Vec<String> {
        if *self.resource == ACCESS_POLICIES {
            return access_policy::check(cluster, self.object);
        }
        let is_routing_object = *self.resource == INGRESSES || find_kind(self.resource).is_some();
        let policy = if is_routing_object { None } else { ForeignPolicy::read(self.object) };
        if !is_routing_object && policy.is_none() {
            return Vec::new();
        }
        let scope = GatewayScope::read(|resource| cluster.list(resource, None));
        let mut builder = TableBuilder::new(cluster, &scope, CertificateCache::default());
        if let Some(policy) = policy {
            let mut warnings = check_policy(&mut builder, policy.clone());
            let is_changed = self.old.is_some_and(|old| old["spec"] != self.object["spec"]);
            if is_changed {
                warnings.extend(access_policy::check_replaced(cluster, &policy));
            }
            return warnings;
        }
        if !is_served(&builder, self.resource, self.object) {
            return Vec::new();
        }
        let mut warnings = match find_kind(self.resource) {
            Some(kind) => check_route_or_gateway(&mut builder, kind, self.object),
            None => check_ingress(&builder, self.object, search),
        };
        warnings.extend(self.check_sharing());
        warnings.extend(access_policy::check_successor(cluster, self.resource, self.object));
        if *self.resource == GATEWAYS {
            warnings.extend(self.check_address(cluster));
        }
        warnings
    }

    /// Warns about a Gateway that leaves or joins the node addresses, and about a private one that is served there.
    fn check_address(&self, cluster: &dyn Cluster) -> Option<String> {
        let class_key = to_class_key(self.object);
        let has_own_address = |gateway: &Value| {
            let class = cluster.get(&to_class_key(gateway)).unwrap_or_default();
            ServiceRequest::is_needed(gateway, &class)
        };
        let had_own_address = self.old.map(has_own_address);
        if has_own_address(self.object) {
            return (had_own_address == Some(false)).then(|| {
                "the Gateway now requests an address of its own, and is no longer served on the node addresses".to_owned()
            });
        }
        let looks_private =
            [object::name(self.object), &class_key.name].into_iter().any(has_private_word);
        (looks_private || had_own_address == Some(true)).then(|| {
            format!(
                "the Gateway is served on all node addresses, together with the other Gateways there; to keep it apart, \
                 set spec.addresses, or annotate it with {SERVICE_TYPE}=LoadBalancer"
            )
        })
    }

    fn check_sharing(&self) -> Option<String> {
        let list = |object| split_list(object::annotation(object, SHARED_WITH).unwrap_or_default());
        let kept: BTreeSet<&str> = list(self.object).collect();
        let removed =
            list(self.old?).find(|namespace| !kept.contains(namespace) && !kept.contains("*"))?;
        Some(format!(
            "{SHARED_WITH} no longer lists {removed:.64}, whose paths and access rules may cease to apply to these hosts"
        ))
    }
}

/// Returns the kind of a route or a Gateway.
fn find_kind(resource: &GroupResource) -> Option<&'static str> {
    let route = ROUTES.iter().find(|(_, listed)| listed == resource).map(|(kind, _)| *kind);
    route.or((*resource == GATEWAYS).then_some("Gateway"))
}

fn is_served(builder: &TableBuilder<'_>, resource: &GroupResource, object: &Value) -> bool {
    if [INGRESSES, GATEWAYS].contains(resource) {
        return builder.scope.serves(resource, object);
    }
    let mut gateways = list_parents(object).filter_map(|key| builder.cluster.get(&key));
    gateways.any(|gateway| builder.scope.serves(&GATEWAYS, &gateway))
}

fn describe_tuning(policy: &ForeignPolicy) -> String {
    format!("{} has no effect on Podium's gateway", policy.reference)
}

/// Warns about the served objects that another controller's policy is attached to.
fn check_policy(builder: &mut TableBuilder<'_>, policy: ForeignPolicy) -> Vec<String> {
    let namespace = Some(policy.namespace.as_str()).filter(|name| !name.is_empty());
    let mut targets = Vec::new();
    for (kind, resource) in ROUTES.into_iter().chain([("Gateway", GATEWAYS)]) {
        let attached = builder.cluster.list(&resource, namespace).into_iter().filter(|object| {
            policy.list_sections(kind, object).next().is_some()
                && is_served(builder, &resource, object)
        });
        targets.extend(attached.take(CHECKED_MAX).map(|object| (kind, object)));
    }
    if policy.only_tunes {
        return Vec::from_iter((!targets.is_empty()).then(|| describe_tuning(&policy)));
    }
    builder.access.add_foreign([policy]);
    let unenforced =
        targets.iter().flat_map(|(kind, object)| builder.access.list_unenforced(kind, object));
    unenforced.map(|(_, problem)| problem.message).collect()
}

fn check_route_or_gateway(
    builder: &mut TableBuilder<'_>,
    kind: &str,
    object: &Value,
) -> Vec<String> {
    let policies = foreign::list_all(builder.cluster).into_iter();
    let attached = policies.filter(|policy| policy.list_sections(kind, object).next().is_some());
    let (tuning, restricting): (Vec<_>, Vec<_>) = attached.partition(|policy| policy.only_tunes);
    builder.access.add_foreign(restricting);
    let unenforced = builder.access.list_unenforced(kind, object).into_iter();
    let mut warnings: Vec<String> = unenforced.map(|(_, problem)| problem.message).collect();
    warnings.extend(tuning.iter().map(describe_tuning));
    let filters =
        list_at(object, &["spec", "rules"]).iter().flat_map(|rule| items(rule, "filters"));
    for reference in
        filters.map(|filter| &filter["extensionRef"]).filter(|reference| reference.is_object())
    {
        let protection = builder.resolve_extension(
            object::namespace(object),
            text(reference, "kind"),
            text(reference, "name"),
        );
        // The objects that a policy refers to may follow in the same file.
        let unsupported = protection.closed_by.filter(|problem| problem.reason == "InvalidKind");
        warnings.extend(unsupported.map(|problem| problem.message));
    }
    if kind == "Gateway" {
        warnings.extend(check_gateway(builder, object));
    } else if kind == "HTTPRoute" {
        let ingresses = builder.cluster.list(&INGRESSES, Some(object::namespace(object)));
        let protected = ProtectedIngresses::new(&builder.access, ingresses.iter());
        warnings.extend(protected.find_problem(&builder.access, object).map(|it| it.message));
        warnings.extend(check_header_variables(object));
    }
    if object::annotation(object, DENIED_USER_AGENTS).is_some() {
        warnings.push(format!("the annotation {DENIED_USER_AGENTS} has no effect on a {kind}; only an IngressClass can have it"));
    }
    warnings
}

/// Envoy replaces `%NAME%` in the value of a header. Gateway API has no variables.
fn check_header_variables(route: &Value) -> Option<String> {
    let is_variable = |text: &str| {
        let name = text.split('(').next().unwrap_or_default();
        name.len() > 2 && name.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_')
    };
    let filters = list_at(route, &["spec", "rules"]).iter().flat_map(|rule| items(rule, "filters"));
    let modifiers = filters
        .flat_map(|filter| [&filter["requestHeaderModifier"], &filter["responseHeaderModifier"]]);
    let mut headers =
        modifiers.flat_map(|modifier| items(modifier, "set").iter().chain(items(modifier, "add")));
    let header = headers
        .find(|header| text(header, "value").split('%').skip(1).step_by(2).any(is_variable))?;
    Some(format!(
        "the value of the header {:.64} is sent as it is written, because the gateway has no variables; it sets \
         X-Forwarded-For and X-Real-IP by itself",
        text(header, "name")
    ))
}

fn check_gateway(builder: &mut TableBuilder<'_>, gateway: &Value) -> Vec<String> {
    let class = builder.cluster.get(&to_class_key(gateway)).unwrap_or_default();
    let (spec, request) = gateway::check(gateway, &class);
    let mut warnings = Vec::from_iter(
        request.err().map(|problem| format!("the Gateway is not served: {problem}")),
    );
    let namespace = object::namespace(gateway);
    let references =
        spec.listeners.iter().flat_map(podium_views::gateway::ListenerSpec::certificate_refs);
    let keys = references.filter_map(|reference| target(reference, "Secret", namespace));
    for key in keys.filter(|key| builder.scope.allows("Gateway", namespace, key)).take(CHECKED_MAX)
    {
        if let Err(error @ CertificateError::Invalid { .. }) = builder.certificate(&key) {
            warnings.push(error.to_string());
        }
    }
    warnings
}

fn check_ingress(builder: &TableBuilder<'_>, ingress: &Value, search: Search<'_>) -> Vec<String> {
    let mut warnings: Vec<String> =
        annotations::list_warnings(&builder.scope.add_defaults(ingress)).collect();
    if object::annotation(ingress, DENIED_USER_AGENTS).is_some() {
        warnings.push(format!("the annotation {DENIED_USER_AGENTS} has no effect on an Ingress; set it on the IngressClass"));
    }
    let ingress_hosts: Vec<&str> = hosts(ingress).into_iter().take(CHECKED_MAX).collect();
    let mut claims: Vec<HostClaim> =
        ingress_hosts.iter().map(|host| HostClaim::new(ingress, host)).collect();
    let patterns = ingress_hosts.iter().flat_map(|host| covering(host).take(CHECKED_MAX));
    for pattern in patterns.filter(|pattern| !pattern.is_empty()).collect::<BTreeSet<_>>() {
        claims.extend(list_claims(builder, &pattern, search));
    }
    let owners = HostOwners::resolve(claims, Vec::new(), &builder.state.host_owners);
    let lost = ingress_hosts
        .into_iter()
        .filter(|host| !owners.is_granted(object::namespace(ingress), host));
    warnings.extend(lost.map(|host| {
        format!(
            "{}, so this Ingress's paths and access rules do not apply to it",
            conflict_message(host)
        )
    }));
    warnings
}

/// Lists the claims of the stored objects that name a host. Those of a route are taken from its status.
fn list_claims(builder: &TableBuilder<'_>, host: &str, search: Search<'_>) -> Vec<HostClaim> {
    let find = |resource: &GroupResource| {
        search(resource, host).into_iter().filter(|object| hosts(object).contains(host))
    };
    let mut claims = Vec::new();
    for resource in [INGRESSES, GATEWAYS] {
        let served = find(&resource).filter(|object| builder.scope.serves(&resource, object));
        claims.extend(served.map(|object| HostClaim::new(&object, host)));
    }
    for route in ROUTES.iter().flat_map(|(_, resource)| find(resource)) {
        let is_accepted = |parent: &&Value| {
            let mut conditions = items(parent, "conditions").iter();
            parent["controllerName"] == CONTROLLER
                && conditions.any(|condition| condition["reason"] == "Accepted")
        };
        let parents = list_at(&route, &["status", "parents"]).iter().filter(is_accepted);
        let keys = parents
            .filter_map(|parent| to_gateway_key(&parent["parentRef"], object::namespace(&route)));
        let gateways = keys.filter_map(|key| builder.cluster.get(&key));
        claims.extend(
            gateways.filter_map(|gateway| HostClaim::for_route(&route, &gateway, "", host)),
        );
    }
    claims
}

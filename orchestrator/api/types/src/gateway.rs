//! Ingresses and Gateways, as far as all must agree on them: which are Podium's to serve, who may refer to what, and since when an
//! object has a host.
//!
//! The kinds of Gateway API are custom ones that ship with the image. What they mean to requests is for `podium_gateway_routes` to say.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde_json::Value;

use crate::kinds::networking::{ingress, ingress_class};
use crate::kinds::resources;
use crate::object::{self, list_at, str_at};
use crate::{GroupResource, ObjectKey};

/// Of Gateway API.
pub const GROUP: &str = "gateway.networking.k8s.io";
/// Which controller serves a Gateway.
pub const GATEWAY_CLASSES: GroupResource = GroupResource::new(GROUP, "gatewayclasses");
/// Ports and hosts that are listened for.
pub const GATEWAYS: GroupResource = GroupResource::new(GROUP, "gateways");
/// Where requests go.
pub const HTTP_ROUTES: GroupResource = GroupResource::new(GROUP, "httproutes");
/// Where calls of gRPC go.
pub const GRPC_ROUTES: GroupResource = GroupResource::new(GROUP, "grpcroutes");
/// Where connections of TLS go, unread.
pub const TLS_ROUTES: GroupResource = GroupResource::new(GROUP, "tlsroutes");
/// What other namespaces may refer to.
pub const REFERENCE_GRANTS: GroupResource = GroupResource::new(GROUP, "referencegrants");

/// The controller in the classes that Podium serves.
pub const CONTROLLER: &str = "podium.dev/gateway";
/// The IngressClass and the GatewayClass that every cluster has.
pub const CLASS: &str = "podium";
/// The only type of Secrets that certificates are taken from.
pub const SECRET_TYPE: &str = "kubernetes.io/tls";
/// The hosts that an object has got after it was made, and when, as JSON. Only the API writes it.
pub const HOSTS_SINCE: &str = "gateway.podium.dev/hosts-since";

/// The resources whose objects name hosts.
pub const WITH_HOSTS: [GroupResource; 5] =
    [resources::INGRESSES, GATEWAYS, HTTP_ROUTES, GRPC_ROUTES, TLS_ROUTES];
/// Those whose objects name Secrets.
pub const WITH_SECRETS: [GroupResource; 2] = [resources::INGRESSES, GATEWAYS];
/// Those whose objects make a [`GatewayScope`].
pub const CHARTERING: [GroupResource; 3] =
    [resources::INGRESS_CLASSES, GATEWAY_CLASSES, REFERENCE_GRANTS];

/// Which objects are Podium's to serve, and what they may refer to.
#[derive(Debug, Default)]
pub struct GatewayScope {
    ingress_classes: BTreeSet<String>,
    /// Whether the default class is among them.
    serves_classless: bool,
    gateway_classes: BTreeSet<String>,
    /// The specs of ReferenceGrants, by their namespaces.
    grants: BTreeMap<String, Vec<Value>>,
}

impl GatewayScope {
    /// Of a cluster that has these objects of each resource.
    pub fn read(mut all: impl FnMut(&GroupResource) -> Vec<Value>) -> Self {
        let [for_ingresses, for_gateways, grants] = CHARTERING.each_ref().map(&mut all);
        let ours = |classes: &[Value], field: &str| -> BTreeSet<String> {
            let ours = classes.iter().filter(|class| class["spec"][field] == CONTROLLER);
            ours.map(|class| object::name(class).to_owned()).collect()
        };
        let default = ingress_class::default_among(&for_ingresses);
        let mut charter = Self {
            ingress_classes: ours(&for_ingresses, "controller"),
            serves_classless: default.is_some_and(|it| it["spec"]["controller"] == CONTROLLER),
            gateway_classes: ours(&for_gateways, "controllerName"),
            grants: BTreeMap::new(),
        };
        for grant in grants {
            let of_namespace = charter.grants.entry(object::namespace(&grant).to_owned());
            of_namespace.or_default().push(grant["spec"].clone());
        }
        charter
    }

    /// Whether an Ingress or a Gateway is of a class of Podium's.
    #[must_use]
    pub fn serves(&self, resource: &GroupResource, object: &Value) -> bool {
        if *resource == GATEWAYS {
            let class = str_at(object, &["spec", "gatewayClassName"]);
            return class.is_some_and(|class| self.gateway_classes.contains(class));
        }
        let class = ingress::class_of(object);
        class.map_or(self.serves_classless, |class| self.ingress_classes.contains(class))
    }

    /// Whether objects of a kind of Gateway API in a namespace may refer to a Service or a Secret.
    #[must_use]
    pub fn allows(&self, kind: &str, namespace: &str, to: &ObjectKey) -> bool {
        let target = if to.resource == resources::SECRETS { "Secret" } else { "Service" };
        let is_from =
            |it: &Value| it["group"] == GROUP && it["kind"] == kind && it["namespace"] == namespace;
        let is_to = |it: &Value| {
            let is_named = it["name"].as_str().is_none_or(|name| name == to.name);
            it["group"] == "" && it["kind"] == target && is_named
        };
        let grants = |spec: &Value| {
            list_at(spec, &["from"]).iter().any(is_from) && list_at(spec, &["to"]).iter().any(is_to)
        };
        namespace == to.namespace
            || self.grants.get(&to.namespace).is_some_and(|all| all.iter().any(grants))
    }

    /// The Secrets that every node needs for an Ingress or a Gateway, provided that they are of the [`SECRET_TYPE`].
    #[must_use]
    pub fn secrets(&self, resource: &GroupResource, object: &Value) -> Vec<ObjectKey> {
        let namespace = object::namespace(object);
        if !self.serves(resource, object) {
            return Vec::new();
        }
        if *resource == GATEWAYS {
            let listeners = list_at(object, &["spec", "listeners"]).iter();
            let named = listeners.flat_map(|it| list_at(it, &["tls", "certificateRefs"]));
            let named = named.filter_map(|it| target(it, "Secret", namespace));
            return named.filter(|key| self.allows("Gateway", namespace, key)).collect();
        }
        let names = list_at(object, &["spec", "tls"]).iter();
        let names = names.filter_map(|tls| tls["secretName"].as_str());
        names.map(|name| ObjectKey::new(resources::SECRETS, namespace, name)).collect()
    }
}

/// What a reference of an object in `namespace` names, if that is of this kind: `Secret` or `Service`.
#[must_use]
pub fn target(reference: &Value, kind: &str, namespace: &str) -> Option<ObjectKey> {
    let field = |name: &str| reference[name].as_str();
    let resource = if kind == "Secret" { resources::SECRETS } else { resources::SERVICES };
    let fits = field("group").is_none_or(str::is_empty) && field("kind").unwrap_or(kind) == kind;
    let namespace = field("namespace").filter(|it| !it.is_empty()).unwrap_or(namespace);
    fits.then(|| ObjectKey::new(resource, namespace, field("name").unwrap_or_default()))
}

/// The hosts that an object of one of [`WITH_HOSTS`] names.
fn hosts(object: &Value) -> BTreeSet<&str> {
    let each = |list| list_at(&object["spec"], &[list]).iter();
    let of_tls = each("tls").flat_map(|tls| list_at(tls, &["hosts"]));
    let of_rules = each("rules").map(|rule| &rule["host"]);
    let of_listeners = each("listeners").map(|listener| &listener["hostname"]);
    let all = each("hostnames").chain(of_tls).chain(of_rules).chain(of_listeners);
    all.filter_map(Value::as_str).collect()
}

/// Of an Ingress or a Gateway.
fn class(object: &Value) -> Option<&str> {
    str_at(object, &["spec", "gatewayClassName"]).or_else(|| ingress::class_of(object))
}

fn added_hosts(object: &Value) -> BTreeMap<String, Timestamp> {
    let noted = object::annotation(object, HOSTS_SINCE);
    noted.and_then(|it| serde_json::from_str(it).ok()).unwrap_or_default()
}

/// Since when an object names a host.
#[must_use]
pub fn host_since(object: &Value, host: &str) -> Timestamp {
    let added = added_hosts(object).remove(host);
    added.or_else(|| object::creation_timestamp(object)).unwrap_or_default()
}

/// Notes which hosts an object gets by this write. Else an old object could take the host of any younger one.
pub fn note_hosts(new: &mut Value, old: Option<&Value>, now: Timestamp) {
    let mut added = BTreeMap::new();
    if let Some(old) = old {
        let (mut before, after) = (hosts(old), hosts(new));
        // Under a class that nobody serves, it could wait unseen for hosts that others will name.
        if class(old).is_some_and(|was| was != CLASS && class(new) != Some(was)) {
            before.clear();
        }
        added = added_hosts(old);
        added.retain(|host, _| after.contains(host.as_str()));
        added.extend(after.difference(&before).map(|host| ((*host).to_owned(), now)));
    }
    let text = serde_json::to_string(&added).ok().filter(|_| !added.is_empty());
    if text.as_deref() != object::annotation(new, HOSTS_SINCE) {
        object::set_annotation(new, HOSTS_SINCE, text.as_deref());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hosts_count_from_when_their_object_has_left_another_class() {
        let of = |class: Option<&str>| json!({"spec": {"ingressClassName": class, "rules": [{"host": "a.org"}]}});
        let now = Timestamp::from_second(9).expect("a time");
        for (old, new, is_new) in
            [("none", Some(CLASS), true), ("none", None, true), (CLASS, None, false)]
        {
            let mut new = of(new);
            note_hosts(&mut new, Some(&of(Some(old))), now);
            assert_eq!(host_since(&new, "a.org") == now, is_new);
        }
    }
}

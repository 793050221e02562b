//! Shared rules for Ingress and Gateway API: which objects Podium serves, which cross-namespace references are allowed,
//! and the time at which an object first listed each hostname.
//!
//! The Gateway API kinds are CRDs bundled with the image. `podium_gateway_routes` translates them into routing.

pub mod address;
pub mod annotations;
pub mod class;
mod class_defaults;
pub mod foreign_policy;
pub mod rollback;
pub mod snippet;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::Value;

use crate::kinds::networking::{ingress, ingress_class};
use crate::kinds::podium::access_policy;
use crate::kinds::resources;
use crate::object::{self, list_at, str_at};
use crate::{GroupResource, ObjectKey};

/// The API group of Gateway API.
pub const GROUP: &str = "gateway.networking.k8s.io";
pub const GATEWAY_CLASSES: GroupResource = GroupResource::new(GROUP, "gatewayclasses");
pub const GATEWAYS: GroupResource = GroupResource::new(GROUP, "gateways");
pub const HTTP_ROUTES: GroupResource = GroupResource::new(GROUP, "httproutes");
pub const GRPC_ROUTES: GroupResource = GroupResource::new(GROUP, "grpcroutes");
/// Routes for TLS passthrough.
pub const TLS_ROUTES: GroupResource = GroupResource::new(GROUP, "tlsroutes");
pub const TCP_ROUTES: GroupResource = GroupResource::new(GROUP, "tcproutes");
pub const UDP_ROUTES: GroupResource = GroupResource::new(GROUP, "udproutes");
pub const BACKEND_TLS_POLICIES: GroupResource = GroupResource::new(GROUP, "backendtlspolicies");
pub const REFERENCE_GRANTS: GroupResource = GroupResource::new(GROUP, "referencegrants");

/// The kinds of routes, with their resources.
pub const ROUTES: [(&str, GroupResource); 5] = [
    ("HTTPRoute", HTTP_ROUTES),
    ("GRPCRoute", GRPC_ROUTES),
    ("TLSRoute", TLS_ROUTES),
    ("TCPRoute", TCP_ROUTES),
    ("UDPRoute", UDP_ROUTES),
];

/// The controller name in the classes that Podium serves.
pub const CONTROLLER: &str = "podium.dev/gateway";
/// The name of the built-in IngressClass and GatewayClass.
pub const CLASS: &str = "podium";
/// The only Secret type from which certificates are read.
pub const SECRET_TYPE: &str = "kubernetes.io/tls";
/// The ConfigMap key from which CA certificates are read.
pub const CA_KEY: &str = "ca.crt";
/// The ConfigMap in `kube-system` with the gateway's settings.
pub const SETTINGS: &str = "gateway-settings";
/// The ConfigMap in `kube-system` in which the leader records what other nodes cannot derive from their objects.
pub const STATE: &str = "gateway-state";
/// Annotation of a route, Gateway, Ingress or class: whether responses are compressed.
pub const COMPRESSION: &str = "gateway.podium.dev/compression";
/// Annotation of a Gateway or its class: whether its HTTP listeners redirect their routes to HTTPS.
pub const HTTPS_ONLY: &str = "gateway.podium.dev/https-only";
/// Annotation of an Ingress, Gateway or route: the other namespaces that may serve its hosts, separated by commas, or
/// `*`.
pub const SHARED_WITH: &str = "gateway.podium.dev/shared-with";
/// The Secret in `kube-system` for Ingress hosts without a certificate of their own.
pub const DEFAULT_CERTIFICATE: &str = "gateway-default-certificate";
/// Annotation with a JSON map from each hostname added after the object's creation to the time it was added. Only the
/// API server writes it.
pub const HOSTS_SINCE: &str = "gateway.podium.dev/hosts-since";

/// The resources that specify hostnames.
pub const WITH_HOSTS: [GroupResource; 5] =
    [resources::INGRESSES, GATEWAYS, HTTP_ROUTES, GRPC_ROUTES, TLS_ROUTES];
/// The resources that reference certificates or password hashes in Secrets or ConfigMaps.
pub const WITH_CERTIFICATES: [GroupResource; 4] =
    [resources::INGRESSES, GATEWAYS, BACKEND_TLS_POLICIES, resources::ACCESS_POLICIES];
/// The resources that determine which Ingresses and Gateways Podium serves and what they may reference. A
/// [`GatewayScope`] is built from them.
pub const CHARTERING: [GroupResource; 3] =
    [resources::INGRESS_CLASSES, GATEWAY_CLASSES, REFERENCE_GRANTS];

/// The classes that Podium serves and the ReferenceGrants in effect.
#[derive(Debug, Default)]
pub struct GatewayScope {
    ingress_classes: BTreeMap<String, Value>,
    /// The class of Ingresses that name none. It may be another controller's.
    default_class: Option<String>,
    gateway_classes: BTreeSet<String>,
    /// The specs of ReferenceGrants, by their namespaces.
    grants: BTreeMap<String, Vec<Value>>,
}

impl GatewayScope {
    /// Reads the classes and grants. `list` lists the objects of a resource.
    pub fn read(mut list: impl FnMut(&GroupResource) -> Vec<Value>) -> Self {
        let [ingress_classes, gateway_classes, grants] = CHARTERING.each_ref().map(&mut list);
        let default_class = ingress_class::find_default(&ingress_classes)
            .map(|class| object::name(class).to_owned());
        let ingress_classes =
            ingress_classes.into_iter().filter(|class| class["spec"]["controller"] == CONTROLLER);
        let gateway_classes =
            gateway_classes.iter().filter(|class| class["spec"]["controllerName"] == CONTROLLER);
        let mut scope = Self {
            ingress_classes: ingress_classes
                .map(|class| (object::name(&class).to_owned(), class))
                .collect(),
            default_class,
            gateway_classes: gateway_classes.map(|class| object::name(class).to_owned()).collect(),
            grants: BTreeMap::new(),
        };
        for grant in grants {
            let namespace_grants = scope.grants.entry(object::namespace(&grant).to_owned());
            namespace_grants.or_default().push(grant["spec"].clone());
        }
        scope
    }

    /// Whether an Ingress or a Gateway has a class that Podium serves.
    #[must_use]
    pub fn serves(&self, resource: &GroupResource, object: &Value) -> bool {
        if *resource == GATEWAYS {
            let class = str_at(object, &["spec", "gatewayClassName"]);
            return class.is_some_and(|class| self.gateway_classes.contains(class));
        }
        self.find_class(object).is_some()
    }

    /// The IngressClasses that Podium serves.
    pub fn iter_classes(&self) -> impl Iterator<Item = &Value> {
        self.ingress_classes.values()
    }

    /// Returns the class of an Ingress, if Podium serves it.
    #[must_use]
    pub fn find_class(&self, ingress: &Value) -> Option<&Value> {
        self.ingress_classes.get(ingress::class_of(ingress).or(self.default_class.as_deref())?)
    }

    /// Returns an Ingress with the annotations that it inherits from its class.
    #[must_use]
    pub fn add_defaults<'a>(&self, ingress: &'a Value) -> Cow<'a, Value> {
        class_defaults::apply(self.find_class(ingress).unwrap_or(&Value::Null), ingress)
    }

    /// Resolves `NAME` or `NAMESPACE/NAME` in an annotation of an Ingress. Another namespace must have granted the
    /// reference.
    #[must_use]
    pub fn resolve(
        &self,
        resource: GroupResource,
        reference: &str,
        namespace: &str,
    ) -> Option<ObjectKey> {
        let (owner, name) = reference.split_once('/').unwrap_or((namespace, reference));
        Some(ObjectKey::new(resource, owner, name))
            .filter(|key| self.allows("Ingress", namespace, key))
    }

    /// Whether an Ingress or a Gateway API `kind` in `namespace` may reference the given Service, Secret or ConfigMap.
    #[must_use]
    pub fn allows(&self, kind: &str, namespace: &str, to: &ObjectKey) -> bool {
        let target_kind = match &*to.resource.resource {
            "secrets" => "Secret",
            "configmaps" => "ConfigMap",
            _ => "Service",
        };
        let group = if kind == "Ingress" { "networking.k8s.io" } else { GROUP };
        let matches_source = |entry: &Value| {
            entry["group"] == group && entry["kind"] == kind && entry["namespace"] == namespace
        };
        let matches_target = |entry: &Value| {
            let is_named = entry["name"].as_str().is_none_or(|name| name == to.name);
            entry["group"] == "" && entry["kind"] == target_kind && is_named
        };
        let is_granted = |spec: &Value| {
            list_at(spec, &["from"]).iter().any(matches_source)
                && list_at(spec, &["to"]).iter().any(matches_target)
        };
        namespace == to.namespace
            || self.grants.get(&to.namespace).is_some_and(|specs| specs.iter().any(is_granted))
    }

    /// The Secrets and ConfigMaps that an object in [`WITH_CERTIFICATES`] references. Every node needs the Secrets that
    /// pass [`is_gateway_secret`], and the ConfigMaps that have the [`CA_KEY`] or pass [`is_header_map`].
    #[must_use]
    pub fn certificates(&self, resource: &GroupResource, object: &Value) -> Vec<ObjectKey> {
        let namespace = object::namespace(object);
        if *resource == BACKEND_TLS_POLICIES {
            let references = list_at(object, &["spec", "validation", "caCertificateRefs"]).iter();
            return references
                .filter_map(|reference| ca_config_map(reference, namespace))
                .collect();
        }
        if *resource == resources::ACCESS_POLICIES {
            let names = access_policy::list_secrets(object);
            return names.map(|name| ObjectKey::new(resources::SECRETS, namespace, name)).collect();
        }
        if !self.serves(resource, object) {
            return Vec::new();
        }
        if *resource == GATEWAYS {
            return self.list_gateway_certificates(object);
        }
        let secret_names = list_at(object, &["spec", "tls"]).iter();
        let secret_names = secret_names.filter_map(|tls| tls["secretName"].as_str());
        let ingress = self.add_defaults(object);
        let annotated = INGRESS_INPUTS.into_iter().filter_map(|(resource, name)| {
            self.resolve(resource, annotations::find_nginx(&ingress, name)?, namespace)
        });
        secret_names
            .map(|name| ObjectKey::new(resources::SECRETS, namespace, name))
            .chain(annotated)
            .chain(self.find_class(object).and_then(class::find_default_certificate))
            .collect()
    }

    /// Lists the Secrets of a Gateway's listeners that it may reference, and the ConfigMaps with its client CAs.
    fn list_gateway_certificates(&self, gateway: &Value) -> Vec<ObjectKey> {
        let namespace = object::namespace(gateway);
        let listeners = list_at(gateway, &["spec", "listeners"]).iter();
        let secrets = listeners
            .flat_map(|listener| list_at(listener, &["tls", "certificateRefs"]))
            .filter_map(|reference| target(reference, "Secret", namespace))
            .filter(|key| self.allows("Gateway", namespace, key));
        let frontend = &gateway["spec"]["tls"]["frontend"];
        let port_configs = list_at(frontend, &["perPort"]).iter().map(|entry| &entry["tls"]);
        let client_cas = port_configs
            .chain([&frontend["default"]])
            .flat_map(|tls| list_at(tls, &["validation", "caCertificateRefs"]))
            .filter_map(|reference| ca_config_map(reference, namespace));
        secrets.chain(client_cas).collect()
    }
}

/// The annotations of ingress-nginx that name an object.
pub const INGRESS_INPUTS: [(GroupResource, &str); 5] = [
    (resources::SECRETS, "auth-secret"),
    (resources::SECRETS, "auth-tls-secret"),
    (resources::SECRETS, "proxy-ssl-secret"),
    (resources::CONFIG_MAPS, "auth-proxy-set-headers"),
    (resources::CONFIG_MAPS, "custom-headers"),
];

/// Whether a ConfigMap has only HTTP headers, of up to 16 KiB.
#[must_use]
pub fn is_header_map(config_map: &Value) -> bool {
    const BYTES_MAX: usize = 16 * 1024;
    let is_header = |(name, value): (&String, &Value)| {
        snippet::is_header_name(name)
            && value.as_str().is_some_and(|value| !value.trim().contains(char::is_control))
    };
    let data = &config_map["data"];
    config_map["binaryData"].is_null()
        && data.as_object().is_some_and(|headers| headers.iter().all(is_header))
        && data.to_string().len() <= BYTES_MAX
}

/// Whether a Secret has only certificates or password hashes. No other may be sent to every node just because an
/// Ingress names it.
#[must_use]
pub fn is_gateway_secret(secret: &Value) -> bool {
    let is_needed = |(key, value): (&String, &Value)| {
        ["auth", CA_KEY, "ca.crl", "tls.crt", "tls.key"].contains(&key.as_str())
            || has_only_password_hashes(value)
    };
    let data = &secret["data"];
    let is_key_pair = !data["tls.key"].is_null() && data[CA_KEY].is_null();
    secret["type"] == SECRET_TYPE
        || (!is_key_pair
            && data.as_object().is_some_and(|data| !data.is_empty() && data.iter().all(is_needed)))
}

/// Whether a Secret's value is an htpasswd hash, or a file of them. Invalid base64 is neither, so its Secret is not
/// sent to nodes.
fn has_only_password_hashes(value: &Value) -> bool {
    let Ok(bytes) = STANDARD.decode(value.as_str().unwrap_or_default()) else { return false };
    let text = String::from_utf8_lossy(&bytes);
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
    let mut entries = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).peekable();
    let has_hash =
        |line: &str| line.split_once(':').is_some_and(|(_, hash)| is_password_hash(hash));
    is_password_hash(&text) || (entries.peek().is_some() && entries.all(has_hash))
}

/// Whether a text starts like a hash of `htpasswd`.
#[must_use]
pub fn is_password_hash(text: &str) -> bool {
    ["$apr1$", "$1$", "$2a$", "$2b$", "$2y$", "{SHA}"].iter().any(|scheme| text.starts_with(scheme))
}

/// Returns the resource that a CustomResourceDefinition with this name defines.
#[must_use]
pub fn parse_definition_name(name: &str) -> Option<GroupResource> {
    let (resource, group) = name.split_once('.')?;
    Some(GroupResource::named(group, resource))
}

/// Returns the keys of the Gateways that a route names.
pub fn list_parents(route: &Value) -> impl Iterator<Item = ObjectKey> {
    let parents = list_at(route, &["spec", "parentRefs"]).iter();
    parents.filter_map(|parent| to_gateway_key(parent, object::namespace(route)))
}

/// Resolves a parent reference of a route in `namespace`, if it refers to a Gateway.
#[must_use]
pub fn to_gateway_key(parent: &Value, namespace: &str) -> Option<ObjectKey> {
    let is_gateway = parent["kind"].as_str().is_none_or(|kind| kind == "Gateway")
        && parent["group"].as_str().is_none_or(|group| group == GROUP);
    let namespace = parent["namespace"].as_str().unwrap_or(namespace);
    is_gateway.then(|| ObjectKey::new(GATEWAYS, namespace, object::text(parent, "name")))
}

/// Returns the key of a Gateway's class. It does not depend on the rest of the spec, which may be invalid.
#[must_use]
pub fn to_class_key(gateway: &Value) -> ObjectKey {
    ObjectKey::new(GATEWAY_CLASSES, "", object::text(&gateway["spec"], "gatewayClassName"))
}

/// Returns the value of [`COMPRESSION`], if an object has it.
#[must_use]
pub fn read_compression(object: &Value) -> Option<bool> {
    read_switch(object, COMPRESSION)
}

/// Returns the value of an annotation that turns a feature on or off, if an object has it.
#[must_use]
pub fn read_switch(object: &Value, name: &str) -> Option<bool> {
    let value = object::annotation(object, name)?.trim();
    Some(!value.is_empty() && !annotations::is_false(value))
}

/// Resolves a reference from an object in `namespace`, if it refers to `kind` (`Secret` or `Service`).
#[must_use]
pub fn target(reference: &Value, kind: &str, namespace: &str) -> Option<ObjectKey> {
    let field = |name: &str| reference[name].as_str();
    let resource = if kind == "Secret" { resources::SECRETS } else { resources::SERVICES };
    let fits = field("group").is_none_or(str::is_empty) && field("kind").unwrap_or(kind) == kind;
    let namespace = field("namespace").filter(|name| !name.is_empty()).unwrap_or(namespace);
    fits.then(|| ObjectKey::new(resource, namespace, field("name").unwrap_or_default()))
}

/// Resolves an item of `caCertificateRefs`, if it refers to a ConfigMap in the same namespace.
#[must_use]
pub fn ca_config_map(reference: &Value, namespace: &str) -> Option<ObjectKey> {
    let is_config_map = reference["group"] == ""
        && reference["kind"] == "ConfigMap"
        && reference["namespace"].as_str().is_none_or(|other| other == namespace);
    if !is_config_map {
        return None;
    }
    let name = reference["name"].as_str()?;
    Some(ObjectKey::new(resources::CONFIG_MAPS, namespace, name))
}

/// The hostnames of an object whose resource is in [`WITH_HOSTS`].
pub fn hosts(object: &Value) -> BTreeSet<&str> {
    let spec_items = |list| list_at(&object["spec"], &[list]).iter();
    let tls_hosts = spec_items("tls").flat_map(|tls| list_at(tls, &["hosts"]));
    let rule_hosts = spec_items("rules").map(|rule| &rule["host"]);
    let listener_hosts = spec_items("listeners").map(|listener| &listener["hostname"]);
    let hosts = spec_items("hostnames").chain(tls_hosts).chain(rule_hosts).chain(listener_hosts);
    hosts.filter_map(Value::as_str).collect()
}

/// The class of an Ingress or a Gateway.
fn class(object: &Value) -> Option<&str> {
    str_at(object, &["spec", "gatewayClassName"]).or_else(|| ingress::class_of(object))
}

/// Reads [`HOSTS_SINCE`]. The API server replaces the annotation in every write, so a client cannot store an invalid
/// one.
fn added_hosts(object: &Value) -> BTreeMap<String, Timestamp> {
    let annotation = object::annotation(object, HOSTS_SINCE);
    annotation.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
}

/// Returns the time since which an object has listed a hostname.
#[must_use]
pub fn host_since(object: &Value, host: &str) -> Timestamp {
    hosts_since(object)(host)
}

/// Like [`host_since`], but reads the object only once.
pub fn hosts_since(object: &Value) -> impl Fn(&str) -> Timestamp {
    let added = added_hosts(object);
    let created = object::creation_timestamp(object);
    move |host| added.get(host).copied().or(created).unwrap_or_default()
}

/// Records the time at which this write adds hostnames to an object. The oldest claim to a hostname wins, so without
/// this record an old object could be edited to take over the hostname of any newer one.
pub fn note_hosts(new: &mut Value, old: Option<&Value>, now: Timestamp) {
    let mut added = BTreeMap::new();
    if let Some(old) = old {
        let mut old_hosts = hosts(old);
        let new_hosts = hosts(new);
        // Under an unserved class, an object could pre-claim hostnames unnoticed.
        if class(old).is_some_and(|old_class| old_class != CLASS && class(new) != Some(old_class)) {
            old_hosts.clear();
        }
        // So could a route that is attached to no Gateway.
        if old["spec"]["parentRefs"] != new["spec"]["parentRefs"] && !is_attached(old) {
            old_hosts.clear();
        }
        added = added_hosts(old);
        added.retain(|host, _| new_hosts.contains(host.as_str()));
        added.extend(new_hosts.difference(&old_hosts).map(|host| ((*host).to_owned(), now)));
    }
    let text = if added.is_empty() { None } else { serde_json::to_string(&added).ok() };
    if text.as_deref() != object::annotation(new, HOSTS_SINCE) {
        object::set_annotation(new, HOSTS_SINCE, text.as_deref());
    }
}

fn is_attached(route: &Value) -> bool {
    let parents = list_at(route, &["status", "parents"])
        .iter()
        .filter(|parent| parent["controllerName"] == CONTROLLER);
    parents
        .flat_map(|parent| list_at(parent, &["conditions"]))
        .any(|condition| condition["type"] == "Accepted" && condition["status"] == "True")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hostname_claim_time_resets_when_an_ingress_moves_from_another_class_to_podium() {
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

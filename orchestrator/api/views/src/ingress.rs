//! Ingresses and their classes, and a view that fits all kinds that route traffic.

use serde::de::IgnoredAny;
use serde_json::Value;

use crate::gateway::ListenerSpec;
use crate::route::RuleSpec;
use crate::{Conditions, ConditionsStatus, Decode, FieldError, LoadBalancerStatus, Object};

pub type IngressClass = Object<IngressClassSpec, IgnoredAny>;
/// An Ingress, a Gateway or a Gateway API route. Fields that the kind lacks stay empty.
pub type RoutingObject = Object<RoutingSpec, RoutingStatus>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathType {
    Exact,
    Prefix,
    ImplementationSpecific,
}

views! {
    struct IngressClassSpec {
        controller: String,
    }

    struct IngressSpec {
        default_backend: Option<IngressBackend>,
        rules: Vec<IngressRule>,
        tls: Vec<IngressTls>,
    }

    struct IngressRule {
        /// Empty for all hosts.
        host: String,
        http: IngressPaths,
    }

    struct IngressPaths {
        paths: Vec<IngressPath>,
    }

    struct IngressPath {
        path: String,
        /// `None` if it is absent or unknown.
        path_type: Option<PathType>,
        backend: IngressBackend,
    }

    struct IngressBackend {
        /// `None` if the backend is not a Service.
        service: Option<IngressService>,
    }

    struct IngressService {
        name: String,
        port: IngressServicePort,
    }

    struct IngressServicePort {
        number: Option<i32>,
        name: String,
    }

    struct IngressTls {
        hosts: Vec<String>,
        secret_name: String,
    }

    struct RoutingSpec {
        ingress as ".": IngressSpec,
        route_rules as "rules": Vec<RuleSpec>,
        gateway_class_name: String,
        listeners: Vec<ListenerSpec>,
    }

    struct RoutingStatus {
        load_balancer: LoadBalancerStatus,
        conditions: Conditions,
        listeners: Vec<ConditionsStatus>,
        parents: Vec<ConditionsStatus>,
    }
}

impl Decode for PathType {
    fn read(json: &Value, error: &mut Option<FieldError>) -> Option<Self> {
        match String::read(json, error)?.as_str() {
            "Exact" => Some(Self::Exact),
            "Prefix" => Some(Self::Prefix),
            "ImplementationSpecific" => Some(Self::ImplementationSpecific),
            _ => None,
        }
    }
}

impl RoutingObject {
    /// The HTTP paths in all rules of an Ingress.
    pub fn ingress_paths(&self) -> impl Iterator<Item = &IngressPath> {
        self.spec.ingress.rules.iter().flat_map(|rule| &rule.http.paths)
    }
}

impl IngressPath {
    pub fn has_type(&self, path_type: PathType) -> bool {
        self.path_type == Some(path_type)
    }
}

impl IngressTls {
    /// Lists the hosts or, if there are none, the empty one that stands for all.
    pub fn list_hosts(&self) -> impl Iterator<Item = &str> {
        self.hosts.iter().map(String::as_str).chain(self.hosts.is_empty().then_some(""))
    }

    pub fn find_secret(&self) -> Option<&str> {
        Some(self.secret_name.as_str()).filter(|name| !name.is_empty())
    }
}

//! The spec of an Ingress, with empty strings and lists in place of absent ones.

use std::collections::BTreeSet;

use podium_types::k8s::api::networking::v1 as networking;
use serde_json::Value;

use crate::decode::decode_built_in;

#[derive(Debug, Clone, Default)]
pub(crate) struct IngressSpec {
    /// `defaultBackend`, as a path without text or type.
    pub(crate) default_path: Option<IngressPath>,
    pub(crate) rules: Vec<IngressRule>,
    pub(crate) tls: Vec<IngressTls>,
}

#[derive(Debug, Clone)]
pub(crate) struct IngressRule {
    /// Empty for all hosts.
    pub(crate) host: String,
    pub(crate) paths: Vec<IngressPath>,
}

#[derive(Debug, Clone)]
pub(crate) struct IngressPath {
    pub(crate) path: String,
    pub(crate) path_type: Option<PathType>,
    /// `None` if the backend is not a Service.
    pub(crate) service: Option<networking::IngressServiceBackend>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PathType {
    Exact,
    Prefix,
    ImplementationSpecific,
}

#[derive(Debug, Clone)]
pub(crate) struct IngressTls {
    pub(crate) hosts: Vec<String>,
    pub(crate) secret_name: String,
}

/// An Ingress and its decoded spec.
pub(super) struct DecodedIngress {
    pub(super) object: Value,
    pub(super) spec: IngressSpec,
}

impl DecodedIngress {
    pub(super) fn new(object: Value) -> Self {
        let spec: networking::IngressSpec = decode_built_in(&object, &["spec"]);
        let default_path = spec.default_backend.map(|backend| IngressPath {
            path: String::new(),
            path_type: None,
            service: backend.service,
        });
        let rules = spec.rules.into_iter().flatten().map(IngressRule::from).collect();
        let tls = spec.tls.into_iter().flatten().map(IngressTls::from).collect();
        Self { object, spec: IngressSpec { default_path, rules, tls } }
    }
}

impl IngressSpec {
    /// Lists the paths of all rules, each with its host.
    pub(super) fn list_paths(&self) -> impl Iterator<Item = (&str, &IngressPath)> {
        self.rules.iter().flat_map(|rule| rule.paths.iter().map(|path| (rule.host.as_str(), path)))
    }

    /// Returns the hosts that have rules. The empty one stands for all.
    pub(super) fn list_hosts(&self) -> BTreeSet<&str> {
        let mut hosts: BTreeSet<&str> = self.rules.iter().map(|rule| rule.host.as_str()).collect();
        if hosts.is_empty() && self.default_path.is_some() {
            hosts.insert("");
        }
        hosts
    }
}

impl IngressPath {
    pub(super) fn has_type(&self, path_type: PathType) -> bool {
        self.path_type == Some(path_type)
    }
}

impl IngressTls {
    /// Lists the hosts or, if there are none, the empty one that stands for all.
    pub(super) fn list_hosts(&self) -> impl Iterator<Item = &str> {
        self.hosts.iter().map(String::as_str).chain(self.hosts.is_empty().then_some(""))
    }
}

impl From<networking::IngressRule> for IngressRule {
    fn from(rule: networking::IngressRule) -> Self {
        let paths =
            rule.http.unwrap_or_default().paths.into_iter().map(IngressPath::from).collect();
        Self { host: rule.host.unwrap_or_default(), paths }
    }
}

impl From<networking::HTTPIngressPath> for IngressPath {
    fn from(item: networking::HTTPIngressPath) -> Self {
        let path_type = match item.path_type.as_str() {
            "Exact" => Some(PathType::Exact),
            "Prefix" => Some(PathType::Prefix),
            "ImplementationSpecific" => Some(PathType::ImplementationSpecific),
            _ => None,
        };
        Self { path: item.path.unwrap_or_default(), path_type, service: item.backend.service }
    }
}

impl From<networking::IngressTLS> for IngressTls {
    fn from(tls: networking::IngressTLS) -> Self {
        Self {
            hosts: tls.hosts.unwrap_or_default(),
            secret_name: tls.secret_name.unwrap_or_default(),
        }
    }
}

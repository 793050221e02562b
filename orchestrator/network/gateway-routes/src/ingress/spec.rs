//! The spec of an Ingress, with its default backend as one more path.

use std::collections::BTreeSet;

use podium_views::{IngressPath, IngressRule, IngressTls};
use serde_json::Value;

use crate::decode::decode_built_in;

#[derive(Debug, Clone, Default)]
pub(crate) struct IngressSpec {
    /// `defaultBackend`, as a path without text or type.
    pub(crate) default_path: Option<IngressPath>,
    pub(crate) rules: Vec<IngressRule>,
    pub(crate) tls: Vec<IngressTls>,
}

/// An Ingress and its decoded spec.
pub(super) struct DecodedIngress {
    pub(super) object: Value,
    pub(super) spec: IngressSpec,
}

impl DecodedIngress {
    pub(super) fn new(object: Value) -> Self {
        let podium_views::IngressSpec { default_backend, rules, tls } =
            decode_built_in(&object, &["spec"]);
        let default_path =
            default_backend.map(|backend| IngressPath { backend, ..IngressPath::default() });
        Self { object, spec: IngressSpec { default_path, rules, tls } }
    }
}

impl IngressSpec {
    /// Lists the paths of all rules, each with its host.
    pub(super) fn list_paths(&self) -> impl Iterator<Item = (&str, &IngressPath)> {
        self.rules
            .iter()
            .flat_map(|rule| rule.http.paths.iter().map(|path| (rule.host.as_str(), path)))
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

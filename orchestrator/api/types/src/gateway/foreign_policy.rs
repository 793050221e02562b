//! The policies of other Gateway API controllers (GEP-713), which the gateway does not enforce.
//!
//! Any of them may restrict access, so one that is not known to be harmless closes its targets until their owner
//! acknowledges it.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{BACKEND_TLS_POLICIES, ROUTES};
use crate::kinds::resources::ACCESS_POLICIES;
use crate::object::{self, items, text};
use crate::{GroupResource, LabelSelector};

/// Annotation of a route or Gateway: the policies (`KIND/NAME`) and annotations without which it may be served,
/// separated by commas.
pub const ACKNOWLEDGED: &str = "gateway.podium.dev/ignored-policies";
/// The reason in the conditions of a closed route or listener.
pub const UNENFORCED: &str = "UnenforcedPolicy";

/// The API groups that have policies with other names than `…Policy`.
const POLICY_GROUPS: [&str; 2] = [".istio.io", ".solo.io"];
/// The kinds that only tune traffic. Istio's RequestAuthentication admits every request that has no token.
const TUNING_KINDS: &str = "BackendConfigPolicy BackendLBPolicy BackendTrafficPolicy ClientSettingsPolicy ClientTrafficPolicy \
    DNSPolicy GCPGatewayPolicy HTTPListenerPolicy HealthCheckPolicy ObservabilityPolicy ProxySettingsPolicy RateLimitPolicy \
    RequestAuthentication TLSPolicy Telemetry UpstreamSettingsPolicy XBackendTrafficPolicy";
/// The fields of a spec that restrict no access.
const TUNING_FIELDS: &str = "buffer compression cors mergeType rateLimit retry targetRef targetRefs targetSelectors timeouts";
/// The labels with which Istio's policies select the pods of a Gateway.
const GATEWAY_LABELS: [&str; 2] =
    ["gateway.networking.k8s.io/gateway-name", "istio.io/gateway-name"];

/// A policy that is attached to routes, Gateways or their classes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ForeignPolicy {
    /// Empty for a cluster-scoped policy.
    pub namespace: String,
    /// `KIND/NAME`.
    pub reference: String,
    pub only_tunes: bool,
    pub targets: Vec<Target>,
}

/// The objects of one kind that a policy is attached to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Target {
    /// Empty for all kinds.
    pub kind: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub section_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<Value>,
}

/// Whether the objects of a custom resource may be such policies.
#[must_use]
pub fn may_be_policy(resource: &GroupResource) -> bool {
    let has_policy_name =
        resource.resource.ends_with("policies") && !resource.resource.ends_with("networkpolicies");
    let is_implemented = [BACKEND_TLS_POLICIES, ACCESS_POLICIES].contains(resource);
    (has_policy_name && !is_implemented)
        || POLICY_GROUPS.iter().any(|suffix| resource.group.ends_with(suffix))
}

impl ForeignPolicy {
    /// Returns a policy that closes all routes and Gateways of a namespace, or with an empty one those of the cluster.
    #[must_use]
    pub fn for_all(namespace: &str, reference: String) -> Self {
        let targets = vec![Target::default()];
        Self { namespace: namespace.to_owned(), reference, only_tunes: false, targets }
    }

    /// Returns `None` unless the object is attached to routes, Gateways or GatewayClasses.
    #[must_use]
    pub fn read(policy: &Value) -> Option<Self> {
        let spec = &policy["spec"];
        let references = items(spec, "targetRefs").iter().chain([&spec["targetRef"]]);
        let mut targets: Vec<Target> =
            references.chain(items(spec, "targetSelectors")).map(Target::read).collect();
        targets.retain(|target| {
            target.kind.starts_with("Gateway")
                || ROUTES.iter().any(|(kind, _)| *kind == target.kind)
        });
        let labels = &spec["selector"]["matchLabels"];
        if let Some(name) = GATEWAY_LABELS.iter().find_map(|label| labels[*label].as_str()) {
            targets.push(Target {
                kind: "Gateway".to_owned(),
                name: Some(name.to_owned()),
                ..Target::default()
            });
        }
        (!targets.is_empty()).then(|| Self {
            namespace: object::namespace(policy).to_owned(),
            reference: format!("{}/{}", text(policy, "kind"), object::name(policy)),
            only_tunes: only_tunes(policy),
            targets,
        })
    }

    /// Lists the listeners or rules of an object that the policy is attached to. `None` stands for all. A policy has no
    /// effect on another namespace, which could otherwise be closed by it.
    pub fn list_sections<'a>(
        &'a self,
        kind: &'a str,
        object: &'a Value,
    ) -> impl Iterator<Item = Option<&'a str>> {
        let is_in_scope = ["", object::namespace(object)].contains(&self.namespace.as_str());
        let targets =
            self.targets.iter().filter(move |target| is_in_scope && target.selects(kind, object));
        targets.map(|target| target.section_name.as_deref())
    }
}

impl Target {
    fn read(reference: &Value) -> Self {
        let read = |field: &str| {
            reference[field].as_str().filter(|text| !text.is_empty()).map(str::to_owned)
        };
        let has_selector =
            !reference["matchLabels"].is_null() || !reference["matchExpressions"].is_null();
        let selector = has_selector.then(|| {
            serde_json::json!({"matchLabels": reference["matchLabels"], "matchExpressions": reference["matchExpressions"]})
        });
        Self {
            kind: text(reference, "kind").to_owned(),
            namespace: read("namespace"),
            name: read("name"),
            section_name: read("sectionName"),
            selector,
        }
    }

    /// An invalid selector selects everything.
    fn selects(&self, kind: &str, object: &Value) -> bool {
        let is_named = |actual: &str| self.name.as_ref().is_none_or(|name| name == actual);
        if self.kind == "GatewayClass" {
            return kind == "Gateway" && is_named(text(&object["spec"], "gatewayClassName"));
        }
        let has_labels = |selector: &Value| {
            LabelSelector::from_object(selector)
                .ok()
                .is_none_or(|selector| selector.matches(object))
        };
        (self.kind.is_empty() || self.kind == kind)
            && self.namespace.as_ref().is_none_or(|name| name == object::namespace(object))
            && is_named(object::name(object))
            && self.selector.as_ref().is_none_or(has_labels)
    }
}

fn only_tunes(policy: &Value) -> bool {
    let is_listed = |list: &str, name: &str| list.split_whitespace().any(|listed| listed == name);
    let spec = &policy["spec"];
    // Early header changes remove the identity headers that a client could forge.
    if !spec["tls"]["clientValidation"].is_null()
        || !spec["headers"]["earlyRequestHeaders"].is_null()
    {
        return false;
    }
    let kind = text(policy, "kind");
    let mut fields = spec.as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    // An AuthorizationPolicy without rules denies everything.
    let has_setting = fields.clone().any(|name| !name.starts_with("target"));
    is_listed(TUNING_KINDS, kind)
        || (has_setting && fields.all(|name| is_listed(TUNING_FIELDS, name)))
}

/// Whether an object's owner has accepted that a policy (`KIND/NAME`) or an annotation has no effect.
#[must_use]
pub fn is_acknowledged(object: &Value, reference: &str) -> bool {
    let listed = object::annotation(object, ACKNOWLEDGED).unwrap_or_default();
    listed.split([',', ' ', '\t', '\r', '\n']).any(|item| item.eq_ignore_ascii_case(reference))
}

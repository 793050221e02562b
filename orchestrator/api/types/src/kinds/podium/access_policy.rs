//! AccessPolicy (`podium.dev/v1`, namespaced): the access rules of Gateways, routes and Ingresses.
//!
//! `podium_gateway_routes` attaches it to its targets.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::gateway::annotations::is_range;
use crate::gateway::snippet::is_header_name;
use crate::object::{self, at, ensure_map, items, list_at, text};
use crate::resource::{ResourceDefinition, Rules, Subresource, SystemWrites};
use crate::table::{AGE, Column, NAME, age_cell, name, string};
use crate::validation::{Path, Report};
use crate::{GroupResource, gateway, names};

/// The API resource `accesspolicies.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "accesspolicies");
pub const KIND: &str = "AccessPolicy";

const TARGET_KINDS: [&str; 7] =
    ["Gateway", "HTTPRoute", "GRPCRoute", "TLSRoute", "TCPRoute", "UDPRoute", "Ingress"];
const RULE_FIELDS: [&str; 5] =
    ["allowedSources", "deniedSources", "basicAuth", "forwardAuth", "clientCertificate"];
const LIST_LENGTH_MAX: usize = 64;
const RANGES_MAX: usize = 1024;
const TEXT_BYTES_MAX: usize = 2048;

/// The targets and the access rules of a policy.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AccessPolicySpec {
    pub target_refs: Vec<AccessPolicyTarget>,
    /// An empty list admits no client.
    pub allowed_sources: Option<Vec<String>>,
    pub denied_sources: Vec<String>,
    pub basic_auth: Option<BasicAuth>,
    pub forward_auth: Option<ForwardAuth>,
    pub client_certificate: Option<ClientCertificateAuth>,
    pub satisfy: Satisfy,
    /// Objects of other controllers, as `KIND/NAME`.
    pub replaces: Vec<String>,
    /// The HTTPRoutes to which a Gateway's policy does not apply, as `NAME` or `NAMESPACE/NAME`.
    pub exempt_routes: Vec<String>,
}

/// An entry of `status.protectedPaths`. The path is closed while its target is missing.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ProtectedPath {
    /// `KIND/NAME`.
    pub target: String,
    pub hostname: String,
    pub path: String,
    pub exact: bool,
    /// The Services of the other addresses at which a rule without the policy serves the path, where it stays open. The
    /// node addresses have an empty name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub open_at: Vec<String>,
}

/// An object in the policy's namespace.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AccessPolicyTarget {
    pub kind: String,
    pub name: String,
    /// The name of a listener or a rule.
    pub section_name: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BasicAuth {
    pub secret_name: String,
    pub realm: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClientCertificateAuth {
    pub secret_name: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ForwardAuth {
    pub url: String,
    pub protocol: Protocol,
    #[serde(rename = "signInURL")]
    pub sign_in_url: Option<String>,
    pub response_headers: Vec<String>,
}

/// How an authentication server is asked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub enum Protocol {
    #[default]
    ForwardAuth,
    ExtAuthz,
}

/// How many of the allowlist, the password and the authentication server a request must pass.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub enum Satisfy {
    #[default]
    All,
    Any,
}

/// The names of the Secrets that a policy refers to.
pub fn list_secrets(policy: &Value) -> impl Iterator<Item = &str> {
    let fields = ["basicAuth", "clientCertificate"].into_iter();
    fields.filter_map(|field| policy["spec"][field]["secretName"].as_str())
}

/// Whether a policy targets an object, or one of the object's filters names the policy or something that it replaces.
#[must_use]
pub fn applies_to(policy: &Value, object: &Value) -> bool {
    let spec = &policy["spec"];
    let is_target = |target: &Value| {
        target["kind"] == object["kind"] && text(target, "name") == object::name(object)
    };
    let own_reference = format!("{KIND}/{}", object::name(policy));
    let is_named_by = |filter: &Value| {
        let extension = &filter["extensionRef"];
        let named = format!("{}/{}", text(extension, "kind"), text(extension, "name"));
        let replaced = items(spec, "replaces").iter().filter_map(Value::as_str);
        replaced.chain([own_reference.as_str()]).any(|listed| listed.eq_ignore_ascii_case(&named))
    };
    let mut filters =
        list_at(object, &["spec", "rules"]).iter().flat_map(|rule| items(rule, "filters"));
    object::namespace(policy) == object::namespace(object)
        && (items(spec, "targetRefs").iter().any(is_target) || filters.any(is_named_by))
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        subresources: vec![Subresource::status()],
        has_generation: true,
        system_writes: Some(SystemWrites::Exempt),
        ..ResourceDefinition::new(RESOURCE, KIND, PolicyRules)
    }
}

struct PolicyRules;

impl Rules for PolicyRules {
    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({}));
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        // A misspelled field is dropped, and the policy would then protect nothing.
        let is_set = |field: &&str| spec[*field].is_object() || !items(spec, field).is_empty();
        if !RULE_FIELDS.iter().any(is_set) {
            report.required(&path, &format!("must have one of {}", RULE_FIELDS.join(", ")));
        }
        validate_targets(report, &path.child("targetRefs"), items(spec, "targetRefs"));
        for field in ["allowedSources", "deniedSources"] {
            let detail = "must be an IP address or a CIDR";
            validate_list(
                report,
                &path.child(field),
                items(spec, field),
                RANGES_MAX,
                (is_range, detail),
            );
        }
        if spec["allowedSources"].as_array().is_some_and(Vec::is_empty) {
            report.required(&path.child("allowedSources"), "must list a CIDR, or be omitted");
        }
        for field in ["basicAuth", "clientCertificate"].into_iter().filter(is_set) {
            let secret = text(&spec[field], "secretName");
            if !names::dns_subdomain(secret).is_empty() {
                let detail = "must be the name of a Secret in this namespace";
                report.invalid(&path.child(field).child("secretName"), secret, detail);
            }
        }
        validate_text(
            report,
            &path.child("basicAuth").child("realm"),
            text(&spec["basicAuth"], "realm"),
        );
        if spec["forwardAuth"].is_object() {
            validate_forward_auth(report, &path.child("forwardAuth"), &spec["forwardAuth"]);
        }
        validate_word(report, &path.child("satisfy"), &spec["satisfy"], &["All", "Any"]);
        let rule = (
            is_kind_and_name as fn(&str) -> bool,
            "must be KIND/NAME, such as SecurityPolicy/login",
        );
        validate_list(
            report,
            &path.child("replaces"),
            items(spec, "replaces"),
            LIST_LENGTH_MAX,
            rule,
        );
        validate_exemptions(report, &path.child("exemptRoutes"), spec);
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Targets", "Objects that the policy protects."),
            string("Rules", "Kinds of access rules."),
            string("Status", "Accepted, or the reason why the policy is not."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = at(object, &["spec"]);
        let describe = |target| format!("{}/{}", text(target, "kind"), text(target, "name"));
        let targets: Vec<String> = items(spec, "targetRefs").iter().map(describe).collect();
        let rules: Vec<&str> =
            RULE_FIELDS.into_iter().filter(|field| !spec[*field].is_null()).collect();
        let condition = list_at(object, &["status", "conditions"]).first();
        let status = condition.map_or("Pending", |condition| text(condition, "reason"));
        vec![
            name(object),
            targets.join(",").into(),
            rules.join(",").into(),
            status.into(),
            age_cell(object, now),
        ]
    }
}

fn is_kind_and_name(reference: &str) -> bool {
    reference.split_once('/').is_some_and(|(kind, name)| {
        let is_kind = !kind.is_empty() && kind.bytes().all(|byte| byte.is_ascii_alphanumeric());
        is_kind && names::dns_subdomain(name).is_empty()
    })
}

fn validate_exemptions(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let is_route_name = |reference: &str| {
        let (namespace, name) = reference.split_once('/').unwrap_or(("default", reference));
        names::dns_label(namespace).is_empty() && names::dns_subdomain(name).is_empty()
    };
    let routes = items(spec, "exemptRoutes");
    let detail = "must be the NAME or the NAMESPACE/NAME of an HTTPRoute";
    validate_list(report, path, routes, LIST_LENGTH_MAX, (is_route_name, detail));
    let has_gateway = items(spec, "targetRefs").iter().any(|target| target["kind"] == "Gateway");
    if !routes.is_empty() && !has_gateway {
        report.forbidden(path, "only a policy for a Gateway can exempt routes");
    }
}

fn is_header_pattern(pattern: &str) -> bool {
    is_header_name(pattern.strip_suffix('*').unwrap_or(pattern))
}

fn validate_word(report: &mut Report, path: &Path<'_>, value: &Value, supported: &[&str]) {
    if !value.is_null() && !supported.iter().any(|word| value == word) {
        report.not_supported(path, value, supported);
    }
}

fn validate_text(report: &mut Report, path: &Path<'_>, value: &str) {
    if value.len() > TEXT_BYTES_MAX || value.contains(char::is_control) {
        let detail = format!("must have at most {TEXT_BYTES_MAX} bytes, and no control characters");
        report.invalid(path, format!("{value:.64}"), &detail);
    }
}

fn validate_list(
    report: &mut Report,
    path: &Path<'_>,
    entries: &[Value],
    length_max: usize,
    (is_valid, detail): (fn(&str) -> bool, &str),
) {
    if entries.len() > length_max {
        return report.too_many(path, entries.len(), length_max);
    }
    for (index, entry) in entries.iter().enumerate() {
        if !entry.as_str().is_some_and(is_valid) {
            report.invalid(&path.index(index), entry.clone(), detail);
        }
    }
}

fn validate_targets(report: &mut Report, path: &Path<'_>, targets: &[Value]) {
    if targets.len() > LIST_LENGTH_MAX {
        return report.too_many(path, targets.len(), LIST_LENGTH_MAX);
    }
    for (index, target) in targets.iter().enumerate() {
        let path = path.index(index);
        let is_ingress = target["kind"] == "Ingress";
        report.required_one_of(&path.child("kind"), &target["kind"], &TARGET_KINDS);
        let group = if is_ingress { "networking.k8s.io" } else { gateway::GROUP };
        validate_word(report, &path.child("group"), &target["group"], &[group]);
        if !names::dns_subdomain(text(target, "name")).is_empty() {
            let detail = "must be the name of an object in this namespace";
            report.invalid(&path.child("name"), text(target, "name"), detail);
        }
        if is_ingress && !target["sectionName"].is_null() {
            report.forbidden(&path.child("sectionName"), "an Ingress has no named rules");
        }
    }
}

fn validate_forward_auth(report: &mut Report, path: &Path<'_>, server: &Value) {
    let is_url = |url: &str| {
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let is_http = ["http", "https"].iter().any(|known| scheme.eq_ignore_ascii_case(known));
        is_http && !rest.is_empty() && !url.contains(' ')
    };
    for field in ["url", "signInURL"] {
        let url = text(server, field);
        validate_text(report, &path.child(field), url);
        let is_optional = field == "signInURL" && (server[field].is_null() || url.starts_with('/'));
        if !is_url(url) && !is_optional {
            report.invalid(
                &path.child(field),
                format!("{url:.64}"),
                "must be an HTTP or HTTPS URL",
            );
        }
    }
    validate_word(
        report,
        &path.child("protocol"),
        &server["protocol"],
        &["ForwardAuth", "ExtAuthz"],
    );
    let headers = items(server, "responseHeaders");
    let detail = "must be the name of an HTTP header, or the start of one followed by *";
    validate_list(
        report,
        &path.child("responseHeaders"),
        headers,
        LIST_LENGTH_MAX,
        (is_header_pattern, detail),
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::validation;

    #[test]
    fn each_mistake_names_its_field() {
        let list_fields = |spec: Value| -> Vec<String> {
            let policy = json!({"metadata": {"name": "a", "namespace": "b"}, "spec": spec});
            validation::create(&definition(), &policy)
                .into_iter()
                .map(|cause| cause.field)
                .collect()
        };
        let with_rule = |field: &str, value: Value| json!({"deniedSources": ["::1"], field: value});
        assert_eq!(list_fields(with_rule("satisfy", json!("Any"))), [""; 0]);
        assert_eq!(list_fields(json!({"deniedSources": []})), ["spec"]);
        for (field, value, expected) in [
            ("allowedSources", json!([]), "allowedSources"),
            ("allowedSources", json!(["10.0.0.0/33"]), "allowedSources[0]"),
            ("allowedSources", json!(vec!["::1"; RANGES_MAX + 1]), "allowedSources"),
            ("basicAuth", json!({}), "basicAuth.secretName"),
            ("basicAuth", json!({"secretName": "a", "realm": "\n"}), "basicAuth.realm"),
            ("clientCertificate", json!({"secretName": "a/b"}), "clientCertificate.secretName"),
            ("forwardAuth", json!({"url": "login:4180"}), "forwardAuth.url"),
            ("forwardAuth", json!({"url": "http://a", "protocol": "GRPC"}), "forwardAuth.protocol"),
            (
                "forwardAuth",
                json!({"url": "http://a", "responseHeaders": ["X-*:"]}),
                "forwardAuth.responseHeaders[0]",
            ),
            ("satisfy", json!("Some"), "satisfy"),
            ("exemptRoutes", json!(["auth/login"]), "exemptRoutes"),
            ("replaces", json!(["login"]), "replaces[0]"),
            ("targetRefs", json!([{"kind": "Service", "name": "a"}]), "targetRefs[0].kind"),
            ("targetRefs", json!([{"kind": "Gateway"}]), "targetRefs[0].name"),
            (
                "targetRefs",
                json!([{"kind": "Ingress", "name": "a", "sectionName": "b"}]),
                "targetRefs[0].sectionName",
            ),
        ] {
            assert_eq!(list_fields(with_rule(field, value)), [format!("spec.{expected}")]);
        }
    }
}

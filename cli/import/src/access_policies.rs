//! Translates Envoy Gateway's SecurityPolicies, and the Middlewares of Traefik that routes name, into AccessPolicies.
//! An object is translated only if all its access rules can be. Does no I/O.

use podium_restore::format_key;
use podium_types::gateway::foreign_policy::ForeignPolicy;
use podium_types::gateway::{GATEWAY_CLASSES, GATEWAYS, ROUTES};
use podium_types::kind::resources::ACCESS_POLICIES;
use podium_types::object::{items, text};
use podium_types::{ObjectKey, object};
use serde_json::{Map, Value, json};

use crate::classes::{ImportChoices, Takeover};
use crate::controller::TRAEFIK_GROUPS;
use crate::findings::{Findings, Verdict};
use crate::source::Contents;

/// The most chains that a Middleware may be nested in.
const CHAIN_DEPTH_MAX: usize = 4;
/// The most targets of one AccessPolicy.
const TARGETS_MAX: usize = 64;

/// Adds the AccessPolicies for the Gateways and routes that the gateway takes over.
pub(crate) fn add_all(
    contents: &mut Contents,
    choices: ImportChoices<'_>,
    takeovers: &[Takeover],
    findings: &mut Findings,
) {
    let of_gateways =
        takeovers.iter().filter(|takeover| takeover.class.resource == GATEWAY_CLASSES);
    let served: Vec<&ObjectKey> = of_gateways.flat_map(|takeover| &takeover.routes).collect();
    let mut policies = Vec::new();
    for (key, original) in contents.objects.iter().filter(|(key, _)| !choices.skips(key)) {
        let specs = match (&*key.resource.group, &*key.resource.resource) {
            ("gateway.envoyproxy.io", "securitypolicies") => {
                translate_attached(contents, original, &served)
            }
            (group, "middlewares")
                if TRAEFIK_GROUPS.contains(&group)
                    && is_named_by_filter(contents, key, &served) =>
            {
                translate_middleware(contents, key, CHAIN_DEPTH_MAX)
            }
            _ => None,
        };
        let Some(specs) = specs.filter(|specs| !specs.is_empty()) else { continue };
        let names: Vec<String> =
            (0..specs.len()).map(|index| choose_name(contents, original, index)).collect();
        let detail =
            format!("by the AccessPolicy {}, which belongs in Git too", names.join(" and "));
        findings.add(Verdict::Replaced, key, detail);
        findings.translated.insert(key.clone());
        if !original["spec"]["cors"].is_null() {
            findings.add(
                Verdict::Changed,
                key,
                "spec.cors has no effect; use a CORS filter in the route",
            );
        }
        policies.extend(
            names
                .into_iter()
                .zip(specs)
                .map(|(name, spec)| build_policy(key, original, &name, spec)),
        );
    }
    contents.objects.extend(policies);
}

fn choose_name(contents: &Contents, original: &Value, index: usize) -> String {
    let name =
        format!("{}-{}", text(original, "kind").to_ascii_lowercase(), object::name(original));
    let is_taken = contents
        .find(&ObjectKey::new(ACCESS_POLICIES, object::namespace(original), &name))
        .is_some();
    if index == 0 && !is_taken { name } else { format!("{name}-{}", index + 1) }
}

fn build_policy(
    key: &ObjectKey,
    original: &Value,
    name: &str,
    mut spec: Value,
) -> (ObjectKey, Value) {
    spec["replaces"] = json!([format!("{}/{}", text(original, "kind"), key.name)]);
    let metadata = json!({"name": name, "namespace": key.namespace, "uid": format!("import-{}-{}-{name}", key.namespace, format_key(key))});
    let policy = json!({"apiVersion": "podium.dev/v1", "kind": "AccessPolicy", "metadata": metadata, "spec": spec});
    (ObjectKey::new(ACCESS_POLICIES, &key.namespace, name), policy)
}

/// Returns an object's fields, unless it has one that is not `known`.
fn read_fields<'a>(value: &'a Value, known: &str) -> Option<&'a Map<String, Value>> {
    value
        .as_object()
        .filter(|fields| fields.keys().all(|name| known.split(' ').any(|listed| listed == name)))
}

/// Translates a SecurityPolicy into one spec for each 64 of its targets that the gateway serves.
fn translate_attached(
    contents: &Contents,
    policy: &Value,
    served: &[&ObjectKey],
) -> Option<Vec<Value>> {
    let attachment = ForeignPolicy::read(policy).filter(|attachment| !attachment.only_tunes)?;
    let rules = translate_security_policy(policy)?;
    let mut targets = Vec::new();
    for (kind, resource) in ROUTES.into_iter().chain([("Gateway", GATEWAYS)]) {
        for key in served.iter().filter(|key| key.resource == resource) {
            for section in attachment.list_sections(kind, &contents.objects[*key]) {
                let mut target = json!({"kind": kind, "name": key.name});
                if let Some(name) = section {
                    target["sectionName"] = name.into();
                }
                if !targets.contains(&target) {
                    targets.push(target);
                }
            }
        }
    }
    let with_targets = |targets: &[Value]| {
        let mut spec = rules.clone();
        spec["targetRefs"] = targets.into();
        spec
    };
    Some(targets.chunks(TARGETS_MAX).map(with_targets).collect())
}

fn translate_security_policy(policy: &Value) -> Option<Value> {
    let known =
        "authorization basicAuth cors extAuth mergeType targetRef targetRefs targetSelectors";
    let mut spec = json!({});
    for (name, value) in read_fields(&policy["spec"], known)? {
        match name.as_str() {
            "basicAuth" => {
                read_fields(value, "users")?;
                let is_local = value["users"]["namespace"]
                    .as_str()
                    .is_none_or(|name| name == object::namespace(policy));
                spec["basicAuth"] =
                    json!({"secretName": value["users"]["name"].as_str().filter(|_| is_local)?});
            }
            "extAuth" => {
                spec["forwardAuth"] = translate_ext_auth(value, object::namespace(policy))?;
            }
            "authorization" => translate_authorization(value, &mut spec)?,
            _ => {}
        }
    }
    (spec != json!({})).then_some(spec)
}

fn translate_ext_auth(settings: &Value, namespace: &str) -> Option<Value> {
    read_fields(settings, "failOpen headersToExtAuth http recomputeRoute statusOnError timeout")?;
    let server = &settings["http"];
    read_fields(server, "backendRef backendRefs backendSettings headersToBackend path")?;
    let backend = items(server, "backendRefs").first().unwrap_or(&server["backendRef"]);
    let service = podium_types::gateway::target(backend, "Service", namespace)?;
    let url = format!(
        "http://{}.{}.svc:{}{}",
        service.name,
        service.namespace,
        backend["port"].as_u64()?,
        text(server, "path")
    );
    Some(
        json!({"url": url, "protocol": "ExtAuthz", "responseHeaders": items(server, "headersToBackend")}),
    )
}

/// The first matching rule decides there, and a denial here, so no rule may deny after one that allows.
fn translate_authorization(settings: &Value, spec: &mut Value) -> Option<()> {
    read_fields(settings, "defaultAction rules")?;
    let (mut allowed, mut denied) = (Vec::new(), Vec::new());
    for rule in items(settings, "rules") {
        read_fields(rule, "action name principal")?;
        read_fields(&rule["principal"], "clientCIDRs")?;
        let ranges = items(&rule["principal"], "clientCIDRs");
        match text(rule, "action") {
            "Allow" => allowed.extend(ranges),
            "Deny" if allowed.is_empty() => denied.extend(ranges),
            _ => return None,
        }
    }
    if !denied.is_empty() {
        spec["deniedSources"] = json!(denied);
    }
    match (text(settings, "defaultAction"), allowed.is_empty()) {
        ("Allow", _) => {}
        (_, true) => spec["deniedSources"] = json!(["0.0.0.0/0", "::/0"]),
        (_, false) => spec["allowedSources"] = json!(allowed),
    }
    Some(())
}

fn is_named_by_filter(contents: &Contents, middleware: &ObjectKey, served: &[&ObjectKey]) -> bool {
    let routes = served.iter().filter(|key| key.namespace == middleware.namespace);
    let rules = routes.flat_map(|key| items(&contents.objects[*key]["spec"], "rules"));
    let mut references =
        rules.flat_map(|rule| items(rule, "filters")).map(|filter| &filter["extensionRef"]);
    references
        .any(|reference| reference["kind"] == "Middleware" && reference["name"] == *middleware.name)
}

/// Translates a Middleware into one spec, or a chain into one for each of its members.
fn translate_middleware(
    contents: &Contents,
    key: &ObjectKey,
    depth_left: usize,
) -> Option<Vec<Value>> {
    let mut fields = contents.find(key)?["spec"].as_object()?.iter();
    let (kind, settings) = fields.next().filter(|_| fields.next().is_none())?;
    let spec = match kind.as_str() {
        "chain" => {
            let mut specs = Vec::new();
            for member in items(settings, "middlewares") {
                let namespace = member["namespace"].as_str().unwrap_or(&key.namespace);
                let member_key =
                    ObjectKey::new(key.resource.clone(), namespace, text(member, "name"));
                specs.extend(translate_middleware(
                    contents,
                    &member_key,
                    depth_left.checked_sub(1)?,
                )?);
                // A policy reads Secrets only in its own namespace.
                if namespace != key.namespace
                    && specs.iter().any(|spec| !spec["basicAuth"].is_null())
                {
                    return None;
                }
            }
            return Some(specs);
        }
        "ipAllowList" | "ipWhiteList" => {
            read_fields(settings, "rejectStatusCode sourceRange")?;
            json!({"allowedSources": items(settings, "sourceRange")})
        }
        "basicAuth" => {
            read_fields(settings, "realm removeHeader secret")?;
            json!({"basicAuth": {"secretName": settings["secret"].as_str()?, "realm": text(settings, "realm")}})
        }
        "forwardAuth" => {
            read_fields(
                settings,
                "addAuthCookiesToResponse address authResponseHeaders maxResponseBodySize trustForwardHeader",
            )?;
            json!({"forwardAuth": {"url": settings["address"].as_str()?, "responseHeaders": items(settings, "authResponseHeaders")}})
        }
        _ => return None,
    };
    Some(vec![spec])
}

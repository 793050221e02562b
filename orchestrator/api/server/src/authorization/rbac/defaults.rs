//! Default RBAC roles and bindings (Kubernetes' bootstrap policy).
//!
//! A release may add rules, so every new leader reconciles them ([`reconcile`]). Missing rules are added and an
//! administrator's additions are kept. The annotation `rbac.authorization.kubernetes.io/autoupdate: "false"` opts an
//! object out. Roles for components that are not separate processes in Podium (controllers, kubelet) are omitted,
//! except those that a cloud-controller-manager needs.

mod cloud;

use podium_store::View;
use podium_types::k8s::api::rbac::v1::ClusterRole;
use podium_types::kind::resources;
use podium_types::kinds::rbac::cluster_role::gather;
use podium_types::kinds::rbac::rule::{self, PolicyRule};
use podium_types::{ObjectKey, Propagation, Step, gateway, namespace, object};
use serde_json::{Value, json};

use crate::authentication::{AUTHENTICATED, MASTERS, SERVICE_ACCOUNTS, UNAUTHENTICATED};

const API_VERSION: &str = "rbac.authorization.k8s.io/v1";
const GROUP: &str = "rbac.authorization.k8s.io";
const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";
/// The group that may read the server's monitoring endpoints.
const MONITORING: &str = "system:monitoring";
/// Role for reading ClusterTrustBundles, which any pod can mount anyway.
const TRUST_DISCOVERY: &str = "system:cluster-trust-bundle-discovery";

const READ: &[&str] = &["get", "list", "watch"];
const WRITE: &[&str] = &["create", "delete", "deletecollection", "patch", "update"];
const ALL: &[&str] =
    &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];
const CREATE: &[&str] = &["create"];
const EVERYTHING: &[&str] = &["*"];

/// Returns all default roles and bindings with their keys.
#[must_use]
pub fn objects() -> Vec<(ObjectKey, Value)> {
    let mut roles = cluster_roles();
    // Each role aggregates the previous one.
    for name in ["view", "edit", "admin"] {
        aggregate(name, &mut roles);
    }
    let roles = roles.into_iter().map(|role| (resources::CLUSTER_ROLES, role));
    let bindings =
        bindings().into_iter().map(|binding| (resources::CLUSTER_ROLE_BINDINGS, binding));
    let objects = roles
        .chain(bindings)
        .chain(cloud::objects())
        .chain([(resources::ROLES, authentication_reader())]);
    objects.map(|(resource, object)| (object::key_of(resource, &object), object)).collect()
}

/// Returns the API writes that create missing default roles and bindings or add their missing parts. If one of the
/// writes is a deletion, the caller must call this function again afterwards.
#[must_use]
pub fn reconcile(state: &View) -> Vec<Step> {
    objects().into_iter().filter_map(|(key, default)| plan_step(state, key, default)).collect()
}

/// Returns the API write that brings one role or binding up to its `default`, if it needs one and has not opted out.
fn plan_step(state: &View, key: ObjectKey, default: Value) -> Option<Step> {
    let Some(record) = state.get(&key.storage_key()) else {
        return Some(Step::Create { resource: key.resource, object: default });
    };
    let mut stored: Value = serde_json::from_slice(&record.value).ok()?;
    let has_opted_out = object::annotation(&stored, AUTOUPDATE) == Some("false");
    if has_opted_out || object::deletion_timestamp(&stored).is_some() {
        return None;
    }
    if stored["roleRef"] != default["roleRef"] {
        // A binding's `roleRef` is immutable.
        let uid = object::uid(&stored).to_owned();
        return Some(Step::Delete {
            key,
            uid,
            grace_seconds: None,
            propagation: Propagation::Background,
        });
    }
    if !complete(&mut stored, &default) {
        return None;
    }
    object::set_resource_version(&mut stored, Some(record.mod_revision.0));
    Some(Step::Update { key, subresource: None, object: stored })
}

/// Adds to the stored role or binding `present` whatever it lacks from `wanted`. Returns true if anything changed.
fn complete(stored: &mut Value, default: &Value) -> bool {
    let before = stored.clone();
    for (label, value) in object::labels(default) {
        if object::label(stored, label).is_none() {
            object::set_label(stored, label, Some(value));
        }
    }
    if object::annotation(stored, AUTOUPDATE).is_none() {
        object::set_annotation(stored, AUTOUPDATE, Some("true"));
    }
    if default["aggregationRule"].is_null() {
        let missing = rule::missing(&parse_rules(stored), &parse_rules(default));
        add(stored, "rules", missing.into_iter().map(|rule| json!(rule)).collect());
    } else {
        // An aggregated role's rules derive from its selectors.
        let aggregation = object::child_mut(object::ensure_map(stored), "aggregationRule");
        let mut merged = Value::Object(aggregation.clone());
        let selectors = object::list_at(default, &["aggregationRule", "clusterRoleSelectors"]);
        add_missing(&mut merged, "clusterRoleSelectors", selectors);
        stored["aggregationRule"] = merged;
    }
    add_missing(stored, "subjects", object::list_at(default, &["subjects"]));
    *stored != before
}

/// Absent or malformed rules grant nothing, so they count as empty.
fn parse_rules(role: &Value) -> Vec<PolicyRule> {
    serde_json::from_value(role["rules"].clone()).unwrap_or_default()
}

fn add_missing(object: &mut Value, field: &str, required: &[Value]) {
    let present = object::list_at(object, &[field]);
    let missing = required.iter().filter(|entry| !present.contains(entry)).cloned().collect();
    add(object, field, missing);
}

fn add(object: &mut Value, field: &str, more: Vec<Value>) {
    if more.is_empty() {
        return;
    }
    let list = object::ensure_map(object).entry(field).or_insert(Value::Null);
    match list {
        Value::Array(list) => list.extend(more),
        _ => *list = more.into(),
    }
}

/// Fills an aggregated role with the rules of the roles that it selects.
fn aggregate(name: &str, roles: &mut [Value]) {
    let parse = |role: &Value| serde_json::from_value::<ClusterRole>(role.clone()).ok();
    let candidates: Vec<ClusterRole> = roles.iter().filter_map(parse).collect();
    let Some(role) = roles.iter_mut().find(|role| object::name(role) == name) else { return };
    role["rules"] = json!(parse(role).and_then(|role| gather(&role, candidates.iter())));
}

fn role(name: &str, rules: Vec<Value>) -> Value {
    json!({
        "apiVersion": API_VERSION, "kind": "ClusterRole", "rules": rules,
        "metadata": {
            "name": name, "annotations": {AUTOUPDATE: "true"},
            "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"},
        },
    })
}

/// Labels a role for aggregation into `admin`, `edit` or `view`.
fn aggregate_to(aggregate: &str, mut role: Value) -> Value {
    object::set_label(&mut role, &format!("{GROUP}/aggregate-to-{aggregate}"), Some("true"));
    role
}

/// Builds an aggregated ClusterRole.
fn aggregated_role(name: &str) -> Value {
    let mut role = role(name, Vec::new());
    let label = format!("{GROUP}/aggregate-to-{name}");
    role["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": {label: "true"}}]});
    role
}

fn allow(verbs: &[&str], group: &str, resources: &[&str]) -> Value {
    json!({"verbs": verbs, "apiGroups": [group], "resources": resources})
}

fn allow_paths(paths: &[&str]) -> Value {
    let mut paths = paths.to_vec();
    paths.sort_unstable();
    json!({"verbs": ["get"], "nonResourceURLs": paths})
}

/// Builds a role that may approve CSRs for one signer.
fn approver(signer: &str) -> Value {
    let mut rule = allow(&["approve"], "certificates.k8s.io", &["signers"]);
    rule["resourceNames"] = json!([format!("kubernetes.io/{signer}")]);
    role(&format!("system:certificates.k8s.io:{signer}-approver"), vec![rule])
}

/// Builds the default ClusterRoles. The aggregated ones have no rules yet.
fn cluster_roles() -> Vec<Value> {
    let all_paths = json!({"verbs": EVERYTHING, "nonResourceURLs": EVERYTHING});
    let health_paths = ["/healthz", "/livez", "/readyz"];
    let mut roles = vec![
        role("cluster-admin", vec![allow(EVERYTHING, "*", EVERYTHING), all_paths]),
        aggregated_role("admin"),
        aggregate_to("admin", aggregated_role("edit")),
        aggregate_to("edit", aggregated_role("view")),
        aggregate_to("admin", role("system:aggregate-to-admin", admin_rules())),
        aggregate_to("edit", role("system:aggregate-to-edit", edit_rules())),
        aggregate_to("view", role("system:aggregate-to-view", view_rules())),
        role(
            "system:discovery",
            vec![allow_paths(
                &[
                    &health_paths[..],
                    &["/version", "/version/", "/openapi", "/openapi/*"],
                    &["/api", "/api/*", "/apis", "/apis/*"],
                ]
                .concat(),
            )],
        ),
        role(
            "system:basic-user",
            vec![
                allow(
                    CREATE,
                    "authorization.k8s.io",
                    &["selfsubjectaccessreviews", "selfsubjectrulesreviews"],
                ),
                allow(CREATE, "authentication.k8s.io", &["selfsubjectreviews"]),
            ],
        ),
        role(
            "system:public-info-viewer",
            vec![allow_paths(&[&health_paths[..], &["/version", "/version/"]].concat())],
        ),
        role(
            MONITORING,
            vec![
                allow_paths(
                    &[
                        &health_paths[..],
                        &["/healthz/*", "/livez/*", "/readyz/*", "/metrics", "/metrics/slis"],
                    ]
                    .concat(),
                ),
                allow(&["get"], "", &["nodes/metrics"]),
            ],
        ),
        role(
            "system:service-account-issuer-discovery",
            vec![allow_paths(&[
                "/.well-known/openid-configuration",
                "/.well-known/openid-configuration/",
                "/openid/v1/jwks",
                "/openid/v1/jwks/",
            ])],
        ),
        role(TRUST_DISCOVERY, vec![allow(READ, "certificates.k8s.io", &["clustertrustbundles"])]),
    ];
    let signers = [
        "kube-apiserver-client",
        "kube-apiserver-client-kubelet",
        "kubelet-serving",
        "legacy-unknown",
    ];
    roles.extend(signers.map(approver));
    roles.extend(addon_roles());
    roles.extend(sidecar_roles());
    roles
}

/// Roles that cluster add-ons expect.
fn addon_roles() -> [Value; 6] {
    let events = || allow(&["create", "patch", "update"], "", &["events"]);
    let read_update = &["get", "list", "watch", "update", "patch"];
    let classes = || allow(READ, "storage.k8s.io", &["storageclasses"]);
    let mut scheduler_lease =
        allow(&["get", "list", "update", "watch"], "coordination.k8s.io", &["leases"]);
    scheduler_lease["resourceNames"] = json!(["kube-scheduler"]);
    let reviews = || {
        [
            allow(CREATE, "authentication.k8s.io", &["tokenreviews"]),
            allow(CREATE, "authorization.k8s.io", &["subjectaccessreviews"]),
        ]
    };
    let mut scheduler = vec![
        events(),
        allow(&["create", "patch", "update"], "events.k8s.io", &["events"]),
        scheduler_lease,
        allow(CREATE, "coordination.k8s.io", &["leases"]),
        allow(READ, "", &["namespaces", "nodes", "replicationcontrollers", "services"]),
        allow(READ, "", &["persistentvolumeclaims", "persistentvolumes"]),
        allow(&["delete", "get", "list", "watch"], "", &["pods"]),
        allow(CREATE, "", &["bindings", "pods/binding"]),
        allow(&["patch", "update"], "", &["pods/status"]),
        allow(READ, "apps", &["replicasets", "statefulsets"]),
        allow(READ, "resource.k8s.io", &["deviceclasses", "resourceclaims", "resourceslices"]),
        allow(
            &["patch", "update"],
            "resource.k8s.io",
            &["resourceclaims", "resourceclaims/binding", "resourceclaims/status"],
        ),
        allow(READ, "policy", &["poddisruptionbudgets"]),
        allow(
            READ,
            "storage.k8s.io",
            &["csidrivers", "csinodes", "csistoragecapacities", "volumeattachments"],
        ),
    ];
    scheduler.extend(reviews());
    [
        role("system:auth-delegator", reviews().to_vec()),
        role("system:kube-scheduler", scheduler),
        role(
            "system:volume-scheduler",
            vec![
                allow(read_update, "", &["persistentvolumeclaims", "persistentvolumes"]),
                classes(),
            ],
        ),
        role(
            "system:persistent-volume-provisioner",
            vec![
                allow(&["create", "delete", "get", "list", "watch"], "", &["persistentvolumes"]),
                allow(&["get", "list", "update", "watch"], "", &["persistentvolumeclaims"]),
                classes(),
                allow(&["watch"], "", &["events"]),
                events(),
            ],
        ),
        role(
            "system:node-problem-detector",
            vec![
                allow(&["get"], "", &["nodes"]),
                allow(&["patch"], "", &["nodes/status"]),
                events(),
            ],
        ),
        role(
            "system:kubelet-api-admin",
            vec![
                allow(READ, "", &["nodes"]),
                allow(&["proxy"], "", &["nodes"]),
                allow(
                    EVERYTHING,
                    "",
                    &[
                        "nodes/configz",
                        "nodes/healthz",
                        "nodes/log",
                        "nodes/metrics",
                        "nodes/pods",
                        "nodes/proxy",
                        "nodes/stats",
                    ],
                ),
            ],
        ),
    ]
}

/// Roles for CSI sidecars whose manifests define none.
fn sidecar_roles() -> [Value; 2] {
    let change = &["get", "list", "patch", "update", "watch"];
    let events = || allow(&["create", "get", "list", "patch", "update", "watch"], "", &["events"]);
    let attacher = vec![
        events(),
        allow(change, "", &["persistentvolumes"]),
        allow(READ, "", &["nodes"]),
        allow(READ, "storage.k8s.io", &["csinodes"]),
        allow(change, "storage.k8s.io", &["volumeattachments", "volumeattachments/status"]),
    ];
    let provisioner = vec![
        events(),
        allow(&["create", "delete", "get", "list", "patch", "watch"], "", &["persistentvolumes"]),
        allow(change, "", &["persistentvolumeclaims"]),
        allow(READ, "", &["nodes"]),
        allow(READ, "storage.k8s.io", &["csinodes", "storageclasses", "volumeattachments"]),
    ];
    [
        role("system:csi-external-attacher", attacher),
        role("system:csi-external-provisioner", provisioner),
    ]
}

/// Rules that `admin` adds to `edit`: granting access to the namespace.
fn admin_rules() -> Vec<Value> {
    vec![
        allow(CREATE, "authorization.k8s.io", &["localsubjectaccessreviews"]),
        allow(ALL, GROUP, &["rolebindings", "roles"]),
    ]
}

/// Rules that `edit` adds to `view`: changing workloads, exec, and reading Secrets.
fn edit_rules() -> Vec<Value> {
    let streams = ["pods/attach", "pods/exec", "pods/portforward", "pods/proxy"];
    vec![
        allow(READ, "", &[&streams[..], &["secrets", "services/proxy"]].concat()),
        allow(&["impersonate"], "", &["serviceaccounts"]),
        allow(WRITE, "", &[&["pods"], &streams[..]].concat()),
        allow(&["get", "patch", "update"], "", &["pods/ephemeralcontainers", "pods/resize"]),
        allow(CREATE, "", &["pods/eviction", "serviceaccounts/token"]),
        allow(
            WRITE,
            "",
            &[
                "configmaps",
                "events",
                "persistentvolumeclaims",
                "replicationcontrollers",
                "replicationcontrollers/scale",
                "secrets",
                "serviceaccounts",
                "services",
                "services/proxy",
            ],
        ),
        allow(
            WRITE,
            "apps",
            &[
                "daemonsets",
                "deployments",
                "deployments/rollback",
                "deployments/scale",
                "replicasets",
                "replicasets/scale",
                "statefulsets",
                "statefulsets/scale",
            ],
        ),
        allow(WRITE, "autoscaling", &["horizontalpodautoscalers"]),
        allow(WRITE, "batch", &["cronjobs", "jobs"]),
        allow(WRITE, "networking.k8s.io", &["ingresses", "networkpolicies"]),
        allow(WRITE, "podium.dev", &["accesspolicies"]),
        // Gateways open ports on all nodes, so only cluster administrators grant access to them.
        allow(
            WRITE,
            gateway::GROUP,
            &[
                "backendtlspolicies",
                "grpcroutes",
                "httproutes",
                "referencegrants",
                "tcproutes",
                "tlsroutes",
                "udproutes",
            ],
        ),
        allow(WRITE, "resource.k8s.io", &["resourceclaims", "resourceclaimtemplates"]),
        allow(WRITE, "policy", &["poddisruptionbudgets"]),
        allow(WRITE, "snapshot.storage.k8s.io", &["volumesnapshots"]),
        allow(ALL, "coordination.k8s.io", &["leases"]),
    ]
}

/// Rules of `view`: all namespaced reads that cannot escalate privileges, so no Secrets, roles or exec.
fn view_rules() -> Vec<Value> {
    vec![
        allow(
            READ,
            "",
            &[
                "bindings",
                "configmaps",
                "endpoints",
                "events",
                "limitranges",
                "namespaces",
                "namespaces/status",
                "persistentvolumeclaims",
                "persistentvolumeclaims/status",
                "pods",
                "pods/log",
                "pods/status",
                "replicationcontrollers",
                "replicationcontrollers/scale",
                "replicationcontrollers/status",
                "resourcequotas",
                "resourcequotas/status",
                "serviceaccounts",
                "services",
                "services/status",
            ],
        ),
        allow(
            READ,
            "apps",
            &[
                "controllerrevisions",
                "daemonsets",
                "daemonsets/status",
                "deployments",
                "deployments/scale",
                "deployments/status",
                "replicasets",
                "replicasets/scale",
                "replicasets/status",
                "statefulsets",
                "statefulsets/scale",
                "statefulsets/status",
            ],
        ),
        allow(
            READ,
            "autoscaling",
            &["horizontalpodautoscalers", "horizontalpodautoscalers/status"],
        ),
        allow(READ, "batch", &["cronjobs", "cronjobs/status", "jobs", "jobs/status"]),
        allow(READ, "discovery.k8s.io", &["endpointslices"]),
        allow(
            READ,
            gateway::GROUP,
            &[
                "backendtlspolicies",
                "gateways",
                "grpcroutes",
                "httproutes",
                "listenersets",
                "referencegrants",
                "tcproutes",
                "tlsroutes",
                "udproutes",
            ],
        ),
        allow(READ, "metrics.k8s.io", &["pods"]),
        allow(READ, "podium.dev", &["accesspolicies"]),
        allow(READ, "networking.k8s.io", &["ingresses", "ingresses/status", "networkpolicies"]),
        allow(READ, "podium.dev", &["troubles"]),
        allow(READ, "snapshot.storage.k8s.io", &["volumesnapshots"]),
        allow(
            READ,
            "resource.k8s.io",
            &["resourceclaims", "resourceclaims/status", "resourceclaimtemplates"],
        ),
        allow(READ, "policy", &["poddisruptionbudgets", "poddisruptionbudgets/status"]),
    ]
}

/// The role that extension API servers need.
fn authentication_reader() -> Value {
    let mut rule = allow(READ, "", &["configmaps"]);
    rule["resourceNames"] = json!(["extension-apiserver-authentication"]);
    let mut role = role("extension-apiserver-authentication-reader", vec![rule]);
    role["kind"] = json!("Role");
    object::set_metadata(&mut role, "namespace", Some(namespace::SYSTEM.into()));
    role
}

/// Builds a binding to the role of the same name.
fn binding(name: &str, subjects: Vec<Value>) -> Value {
    let mut binding = role(name, Vec::new());
    object::ensure_map(&mut binding).remove("rules");
    binding["kind"] = json!("ClusterRoleBinding");
    binding["roleRef"] = json!({"apiGroup": GROUP, "kind": "ClusterRole", "name": name});
    binding["subjects"] = subjects.into();
    binding
}

/// Binds the default roles to the built-in groups.
fn bindings() -> Vec<Value> {
    let bind = |(name, groups): (&str, &[&str])| {
        let subject = |group: &&str| json!({"kind": "Group", "apiGroup": GROUP, "name": group});
        binding(name, groups.iter().map(subject).collect())
    };
    let groups_by_role: [(&str, &[&str]); 7] = [
        ("cluster-admin", &[MASTERS]),
        (MONITORING, &[MONITORING]),
        ("system:discovery", &[AUTHENTICATED]),
        ("system:basic-user", &[AUTHENTICATED]),
        ("system:public-info-viewer", &[AUTHENTICATED, UNAUTHENTICATED]),
        ("system:service-account-issuer-discovery", &[SERVICE_ACCOUNTS]),
        (TRUST_DISCOVERY, &[SERVICE_ACCOUNTS]),
    ];
    groups_by_role.into_iter().map(bind).collect()
}

//! Default RBAC roles and bindings (Kubernetes' bootstrap policy).
//!
//! A release may add rules, so every new leader reconciles them ([`reconcile`]). Missing rules are added and an administrator's additions
//! are kept. The annotation `rbac.authorization.kubernetes.io/autoupdate: "false"` opts an object out. Roles for components that are not
//! separate processes in Podium (controllers, kubelet) are omitted, except those that a cloud-controller-manager needs.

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
    let bindings = bindings().into_iter().map(|it| (resources::CLUSTER_ROLE_BINDINGS, it));
    let all = roles
        .chain(bindings)
        .chain(cloud::objects())
        .chain([(resources::ROLES, authentication_reader())]);
    all.map(|(resource, object)| (object::key_of(resource, &object), object)).collect()
}

/// Returns the API writes that create missing default roles and bindings or add their missing parts. If one of the writes is a deletion,
/// the caller must call this function again afterwards.
#[must_use]
pub fn reconcile(state: &View) -> Vec<Step> {
    let step = |(key, wanted): (ObjectKey, Value)| {
        let Some(record) = state.get(&key.storage_key()) else {
            return Some(Step::Create { resource: key.resource, object: wanted });
        };
        let mut present: Value = serde_json::from_slice(&record.value).ok()?;
        let leave = object::annotation(&present, AUTOUPDATE) == Some("false");
        if leave || object::deletion_timestamp(&present).is_some() {
            return None;
        }
        if present["roleRef"] != wanted["roleRef"] {
            // A binding's `roleRef` is immutable.
            let (uid, grace_seconds) = (object::uid(&present).to_owned(), None);
            let propagation = Propagation::Background;
            return Some(Step::Delete { key, uid, grace_seconds, propagation });
        }
        complete(&mut present, &wanted).then(|| {
            object::set_resource_version(&mut present, Some(record.mod_revision.0));
            Step::Update { key, subresource: None, object: present }
        })
    };
    objects().into_iter().filter_map(step).collect()
}

/// Adds to the stored role or binding `present` whatever it lacks from `wanted`. Returns true if anything changed.
fn complete(present: &mut Value, wanted: &Value) -> bool {
    let before = present.clone();
    for (label, value) in object::labels(wanted) {
        if object::label(present, label).is_none() {
            object::set_label(present, label, Some(value));
        }
    }
    if object::annotation(present, AUTOUPDATE).is_none() {
        object::set_annotation(present, AUTOUPDATE, Some("true"));
    }
    if wanted["aggregationRule"].is_null() {
        let rules = |of: &Value| -> Vec<PolicyRule> {
            serde_json::from_value(of["rules"].clone()).unwrap_or_default()
        };
        let missing = rule::missing(&rules(present), &rules(wanted));
        add(present, "rules", missing.into_iter().map(|rule| json!(rule)).collect());
    } else {
        // An aggregated role's rules derive from its selectors.
        let aggregation = object::child_mut(object::map_of(present), "aggregationRule");
        let mut chosen = Value::Object(aggregation.clone());
        let selectors = object::list_at(wanted, &["aggregationRule", "clusterRoleSelectors"]);
        add_missing(&mut chosen, "clusterRoleSelectors", selectors);
        present["aggregationRule"] = chosen;
    }
    add_missing(present, "subjects", object::list_at(wanted, &["subjects"]));
    *present != before
}

fn add_missing(object: &mut Value, field: &str, wanted: &[Value]) {
    let present = object::list_at(object, &[field]);
    let missing = wanted.iter().filter(|it| !present.contains(it)).cloned().collect();
    add(object, field, missing);
}

fn add(object: &mut Value, field: &str, more: Vec<Value>) {
    if more.is_empty() {
        return;
    }
    let list = object::map_of(object).entry(field).or_insert(Value::Null);
    match list {
        Value::Array(list) => list.extend(more),
        _ => *list = more.into(),
    }
}

/// Fills an aggregated role with the rules of the roles that it selects.
fn aggregate(name: &str, roles: &mut [Value]) {
    let typed = |role: &Value| serde_json::from_value::<ClusterRole>(role.clone()).ok();
    let all: Vec<ClusterRole> = roles.iter().filter_map(typed).collect();
    let Some(role) = roles.iter_mut().find(|role| object::name(role) == name) else { return };
    role["rules"] = json!(typed(role).and_then(|role| gather(&role, all.iter())));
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
fn aggregate_to(whole: &str, mut role: Value) -> Value {
    object::set_label(&mut role, &format!("{GROUP}/aggregate-to-{whole}"), Some("true"));
    role
}

/// Builds an aggregated ClusterRole.
fn whole(name: &str) -> Value {
    let mut role = role(name, Vec::new());
    let label = format!("{GROUP}/aggregate-to-{name}");
    role["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": {label: "true"}}]});
    role
}

fn on(verbs: &[&str], group: &str, resources: &[&str]) -> Value {
    json!({"verbs": verbs, "apiGroups": [group], "resources": resources})
}

fn on_paths(paths: &[&str]) -> Value {
    let mut paths = paths.to_vec();
    paths.sort_unstable();
    json!({"verbs": ["get"], "nonResourceURLs": paths})
}

/// Builds a role that may approve CSRs for one signer.
fn approver(signer: &str) -> Value {
    let mut rule = on(&["approve"], "certificates.k8s.io", &["signers"]);
    rule["resourceNames"] = json!([format!("kubernetes.io/{signer}")]);
    role(&format!("system:certificates.k8s.io:{signer}-approver"), vec![rule])
}

fn cluster_roles() -> Vec<Value> {
    let all_paths = json!({"verbs": EVERYTHING, "nonResourceURLs": EVERYTHING});
    let lives = ["/healthz", "/livez", "/readyz"];
    let mut roles = vec![
        role("cluster-admin", vec![on(EVERYTHING, "*", EVERYTHING), all_paths]),
        whole("admin"),
        aggregate_to("admin", whole("edit")),
        aggregate_to("edit", whole("view")),
        aggregate_to("admin", role("system:aggregate-to-admin", for_admin())),
        aggregate_to("edit", role("system:aggregate-to-edit", for_edit())),
        aggregate_to("view", role("system:aggregate-to-view", for_view())),
        role(
            "system:discovery",
            vec![on_paths(
                &[
                    &lives[..],
                    &["/version", "/version/", "/openapi", "/openapi/*"],
                    &["/api", "/api/*", "/apis", "/apis/*"],
                ]
                .concat(),
            )],
        ),
        role(
            "system:basic-user",
            vec![
                on(
                    CREATE,
                    "authorization.k8s.io",
                    &["selfsubjectaccessreviews", "selfsubjectrulesreviews"],
                ),
                on(CREATE, "authentication.k8s.io", &["selfsubjectreviews"]),
            ],
        ),
        role(
            "system:public-info-viewer",
            vec![on_paths(&[&lives[..], &["/version", "/version/"]].concat())],
        ),
        role(
            MONITORING,
            vec![
                on_paths(
                    &[
                        &lives[..],
                        &["/healthz/*", "/livez/*", "/readyz/*", "/metrics", "/metrics/slis"],
                    ]
                    .concat(),
                ),
                on(&["get"], "", &["nodes/metrics"]),
            ],
        ),
        role(
            "system:service-account-issuer-discovery",
            vec![on_paths(&[
                "/.well-known/openid-configuration",
                "/.well-known/openid-configuration/",
                "/openid/v1/jwks",
                "/openid/v1/jwks/",
            ])],
        ),
        role(TRUST_DISCOVERY, vec![on(READ, "certificates.k8s.io", &["clustertrustbundles"])]),
    ];
    let signers = [
        "kube-apiserver-client",
        "kube-apiserver-client-kubelet",
        "kubelet-serving",
        "legacy-unknown",
    ];
    roles.extend(signers.map(approver));
    roles.extend(for_addons());
    roles.extend(for_sidecars());
    roles
}

/// Roles that cluster add-ons expect.
fn for_addons() -> [Value; 6] {
    let events = || on(&["create", "patch", "update"], "", &["events"]);
    let read_update = &["get", "list", "watch", "update", "patch"];
    let classes = || on(READ, "storage.k8s.io", &["storageclasses"]);
    let mut scheduler_lease =
        on(&["get", "list", "update", "watch"], "coordination.k8s.io", &["leases"]);
    scheduler_lease["resourceNames"] = json!(["kube-scheduler"]);
    let reviews = || {
        [
            on(CREATE, "authentication.k8s.io", &["tokenreviews"]),
            on(CREATE, "authorization.k8s.io", &["subjectaccessreviews"]),
        ]
    };
    let mut scheduler = vec![
        events(),
        on(&["create", "patch", "update"], "events.k8s.io", &["events"]),
        scheduler_lease,
        on(CREATE, "coordination.k8s.io", &["leases"]),
        on(READ, "", &["namespaces", "nodes", "replicationcontrollers", "services"]),
        on(READ, "", &["persistentvolumeclaims", "persistentvolumes"]),
        on(&["delete", "get", "list", "watch"], "", &["pods"]),
        on(CREATE, "", &["bindings", "pods/binding"]),
        on(&["patch", "update"], "", &["pods/status"]),
        on(READ, "apps", &["replicasets", "statefulsets"]),
        on(READ, "resource.k8s.io", &["deviceclasses", "resourceclaims", "resourceslices"]),
        on(
            &["patch", "update"],
            "resource.k8s.io",
            &["resourceclaims", "resourceclaims/binding", "resourceclaims/status"],
        ),
        on(READ, "policy", &["poddisruptionbudgets"]),
        on(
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
            vec![on(read_update, "", &["persistentvolumeclaims", "persistentvolumes"]), classes()],
        ),
        role(
            "system:persistent-volume-provisioner",
            vec![
                on(&["create", "delete", "get", "list", "watch"], "", &["persistentvolumes"]),
                on(&["get", "list", "update", "watch"], "", &["persistentvolumeclaims"]),
                classes(),
                on(&["watch"], "", &["events"]),
                events(),
            ],
        ),
        role(
            "system:node-problem-detector",
            vec![on(&["get"], "", &["nodes"]), on(&["patch"], "", &["nodes/status"]), events()],
        ),
        role(
            "system:kubelet-api-admin",
            vec![
                on(READ, "", &["nodes"]),
                on(&["proxy"], "", &["nodes"]),
                on(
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
fn for_sidecars() -> [Value; 2] {
    let change = &["get", "list", "patch", "update", "watch"];
    let events = || on(&["create", "get", "list", "patch", "update", "watch"], "", &["events"]);
    let attacher = vec![
        events(),
        on(change, "", &["persistentvolumes"]),
        on(READ, "", &["nodes"]),
        on(READ, "storage.k8s.io", &["csinodes"]),
        on(change, "storage.k8s.io", &["volumeattachments", "volumeattachments/status"]),
    ];
    let provisioner = vec![
        events(),
        on(&["create", "delete", "get", "list", "patch", "watch"], "", &["persistentvolumes"]),
        on(change, "", &["persistentvolumeclaims"]),
        on(READ, "", &["nodes"]),
        on(READ, "storage.k8s.io", &["csinodes", "storageclasses", "volumeattachments"]),
    ];
    [
        role("system:csi-external-attacher", attacher),
        role("system:csi-external-provisioner", provisioner),
    ]
}

/// Rules that `admin` adds to `edit`: granting access to the namespace.
fn for_admin() -> Vec<Value> {
    vec![
        on(CREATE, "authorization.k8s.io", &["localsubjectaccessreviews"]),
        on(ALL, GROUP, &["rolebindings", "roles"]),
    ]
}

/// Rules that `edit` adds to `view`: changing workloads, exec, and reading Secrets.
fn for_edit() -> Vec<Value> {
    let streams = ["pods/attach", "pods/exec", "pods/portforward", "pods/proxy"];
    vec![
        on(READ, "", &[&streams[..], &["secrets", "services/proxy"]].concat()),
        on(&["impersonate"], "", &["serviceaccounts"]),
        on(WRITE, "", &[&["pods"], &streams[..]].concat()),
        on(&["get", "patch", "update"], "", &["pods/ephemeralcontainers", "pods/resize"]),
        on(CREATE, "", &["pods/eviction", "serviceaccounts/token"]),
        on(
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
        on(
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
        on(WRITE, "autoscaling", &["horizontalpodautoscalers"]),
        on(WRITE, "batch", &["cronjobs", "jobs"]),
        on(WRITE, "networking.k8s.io", &["ingresses", "networkpolicies"]),
        // Gateways open ports on all nodes, so only cluster administrators grant access to them.
        on(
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
        on(WRITE, "resource.k8s.io", &["resourceclaims", "resourceclaimtemplates"]),
        on(WRITE, "policy", &["poddisruptionbudgets"]),
        on(WRITE, "snapshot.storage.k8s.io", &["volumesnapshots"]),
        on(ALL, "coordination.k8s.io", &["leases"]),
    ]
}

/// Rules of `view`: all namespaced reads that cannot escalate privileges, so no Secrets, roles or exec.
fn for_view() -> Vec<Value> {
    vec![
        on(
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
        on(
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
        on(READ, "autoscaling", &["horizontalpodautoscalers", "horizontalpodautoscalers/status"]),
        on(READ, "batch", &["cronjobs", "cronjobs/status", "jobs", "jobs/status"]),
        on(READ, "discovery.k8s.io", &["endpointslices"]),
        on(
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
        on(READ, "metrics.k8s.io", &["pods"]),
        on(READ, "networking.k8s.io", &["ingresses", "ingresses/status", "networkpolicies"]),
        on(READ, "podium.dev", &["troubles"]),
        on(READ, "snapshot.storage.k8s.io", &["volumesnapshots"]),
        on(
            READ,
            "resource.k8s.io",
            &["resourceclaims", "resourceclaims/status", "resourceclaimtemplates"],
        ),
        on(READ, "policy", &["poddisruptionbudgets", "poddisruptionbudgets/status"]),
    ]
}

/// The role that extension API servers need.
fn authentication_reader() -> Value {
    let mut rule = on(READ, "", &["configmaps"]);
    rule["resourceNames"] = json!(["extension-apiserver-authentication"]);
    let mut role = role("extension-apiserver-authentication-reader", vec![rule]);
    role["kind"] = json!("Role");
    object::set_metadata(&mut role, "namespace", Some(namespace::SYSTEM.into()));
    role
}

/// Builds a binding to the role of the same name.
fn binding(name: &str, subjects: Vec<Value>) -> Value {
    let mut binding = role(name, Vec::new());
    object::map_of(&mut binding).remove("rules");
    binding["kind"] = json!("ClusterRoleBinding");
    binding["roleRef"] = json!({"apiGroup": GROUP, "kind": "ClusterRole", "name": name});
    binding["subjects"] = subjects.into();
    binding
}

fn bindings() -> Vec<Value> {
    let bind = |(name, groups): (&str, &[&str])| {
        let subject = |group: &&str| json!({"kind": "Group", "apiGroup": GROUP, "name": group});
        binding(name, groups.iter().map(subject).collect())
    };
    let all: [(&str, &[&str]); 7] = [
        ("cluster-admin", &[MASTERS]),
        (MONITORING, &[MONITORING]),
        ("system:discovery", &[AUTHENTICATED]),
        ("system:basic-user", &[AUTHENTICATED]),
        ("system:public-info-viewer", &[AUTHENTICATED, UNAUTHENTICATED]),
        ("system:service-account-issuer-discovery", &[SERVICE_ACCOUNTS]),
        (TRUST_DISCOVERY, &[SERVICE_ACCOUNTS]),
    ];
    all.into_iter().map(bind).collect()
}

//! Tests of what a change takes away: data, objects, addresses, permissions and connections.

use podium_api::User;
use podium_diagnostics::plan::{ManifestReference, PlanReport, PlanRequest};
use podium_types::ObjectKey;
use podium_types::kind::resources::PODS;
use podium_types::problem::{
    DATA_OUTSIDE_VOLUME, DataOutside, Exposure, LISTENING, ListeningPorts, Transport,
};
use serde_json::{Value, json};

use crate::cluster::{Cluster, deployment, lose, service};
use crate::{
    apply, assert_findings, blocker_reasons, cluster_with, delete, drain, object, pinned,
    with_pod_field,
};

const RBAC: &str = "rbac.authorization.k8s.io/v1";

/// Records an object as applied, so that the next apply removes the fields that it lacks.
fn applied(mut object: Value) -> Value {
    object["metadata"]["annotations"]["kubectl.kubernetes.io/last-applied-configuration"] =
        json!(object.to_string());
    object
}

fn with_container_field(mut workload: Value, field: &str, value: Value) -> Value {
    workload["spec"]["template"]["spec"]["containers"][0][field] = value;
    workload
}

fn volume(name: &str) -> Value {
    let spec = json!({
        "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "persistentVolumeReclaimPolicy": "Delete",
        "csi": {"driver": "example.com", "volumeHandle": name},
    });
    object("v1", "PersistentVolume", name, json!({"spec": spec}))
}

fn claim(name: &str) -> Value {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "", "resources": {"requests": {"storage": "1Gi"}}});
    object("v1", "PersistentVolumeClaim", name, json!({"spec": spec}))
}

fn database(mut source: Value, mut mount: Value) -> Value {
    (source["name"], mount["name"]) = (json!("d"), json!("d"));
    let mut workload =
        with_pod_field(pinned(deployment("db", 1, "0"), "n1"), "volumes", json!([source]));
    workload["spec"]["strategy"] = json!({"type": "Recreate"});
    with_container_field(workload, "volumeMounts", json!([mount]))
}

fn client(variables: &[(&str, &str)]) -> Value {
    let env = variables.iter().map(|(name, value)| json!({"name": name, "value": value}));
    with_container_field(deployment("shop", 1, "0"), "env", env.collect())
}

#[track_caller]
fn assert_blocked(report: &PlanReport, reason: &str, text: &str) {
    let mut blockers = report.blockers.iter().filter(|blocker| blocker.reason == reason);
    let says = blockers.any(|it| format!("{} {}", it.object, it.message).contains(text));
    assert!(says, "{reason} {text}: {report:#?}");
}

#[test]
fn data_must_stay_where_the_container_finds_it() {
    let in_claim = |name| json!({"persistentVolumeClaim": {"claimName": name}});
    let at = |path| json!({"mountPath": path});
    let original =
        database(in_claim("ledger"), json!({"mountPath": "/app/data", "subPath": "data"}));
    let storage = [volume("a"), volume("b"), claim("ledger"), claim("other")];
    let cluster = cluster_with(storage.into_iter().chain([applied(original.clone())]));
    let moved = database(in_claim("ledger"), json!({"mountPath": "/data", "subPath": "data"}));
    for (changed, text) in [
        (
            database(json!({"emptyDir": {}}), at("/app/data")),
            "no longer mounts /data of PVC ledger",
        ),
        (database(in_claim("other"), at("/app/data")), "gets PVC other at /app/data instead of"),
        (database(in_claim("ledger"), at("/app/data")), "at /app/data/data instead of /app/data"),
        (moved.clone(), "at /data instead of /app/data"),
    ] {
        assert_blocked(&cluster.plan(&apply(&[changed])), "DataUnmounted", text);
    }
    let renamed = with_container_field(original, "name", json!("server"));
    for harmless in [renamed, database(in_claim("ledger"), at("/app/"))] {
        assert_findings(&cluster.plan(&apply(&[harmless])), &[], &[]);
    }
    let reconfigured = with_container_field(moved, "args", json!(["--dir=/data"]));
    assert_findings(&cluster.plan(&apply(&[reconfigured])), &[], &["DataUnmounted"]);
    let report = cluster.plan(&delete(&["deploy/db"]));
    assert_findings(&report, &[], &[]);
    let removed: Vec<&str> = report.removed.iter().map(|it| it.object.as_str()).collect();
    assert_eq!(removed, ["PersistentVolumeClaim default/ledger", "Deployment default/db"]);
}

#[test]
fn scaling_down_blocks_if_it_deletes_a_claim() {
    for (policy, blockers) in [("Delete", &["DataDeleted"][..]), ("Retain", &[])] {
        let set = |replicas| {
            let mut set = deployment("db", replicas, "0");
            set["kind"] = json!("StatefulSet");
            set["spec"]["volumeClaimTemplates"] = json!([claim("data")]);
            set["spec"]["persistentVolumeClaimRetentionPolicy"] = json!({"whenScaled": policy});
            with_container_field(
                set,
                "volumeMounts",
                json!([{"name": "data", "mountPath": "/data"}]),
            )
        };
        let report = cluster_with([volume("a"), volume("b"), set(2)]).plan(&apply(&[set(1)]));
        assert_findings(&report, blockers, &[]);
        let named = report.blockers.iter().chain(&report.removed).next().unwrap();
        assert_eq!(named.object, "PersistentVolumeClaim default/data-db-1");
    }
}

#[test]
fn files_outside_the_volume_block_a_restart() {
    let cluster = cluster_with([deployment("web", 1, "1")]);
    let cache = podium_leader::build_cache(&cluster.0.store().local());
    let key: ObjectKey = (*cache.list(&PODS).next().unwrap().key).clone();
    let message = DataOutside::Growing { claim: "c", container: "main", directory: "/app/data" };
    let outside =
        json!({"type": DATA_OUTSIDE_VOLUME, "status": "True", "message": message.to_string()});
    cluster.set_status(key, &json!({"conditions": [{"type": "Ready", "status": "True"}, outside]}));
    for request in [apply(&[deployment("web", 1, "2")]), drain(&crate::node_of_pod(&cluster))] {
        assert_blocked(&cluster.plan(&request), "DataOutsideVolume", "/app/data");
    }
    assert_eq!(cluster.plan(&apply(&[deployment("web", 2, "1")])).blockers, []);
}

#[test]
fn deleting_a_definition_blocks_if_it_has_objects() {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let spec = json!({
        "group": "example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    });
    let version = "apiextensions.k8s.io/v1";
    let cluster = cluster_with([object(
        version,
        "CustomResourceDefinition",
        "widgets.example.com",
        json!({"spec": spec}),
    )]);
    let request = delete(&["crd/widgets.example.com"]);
    assert_findings(&cluster.plan(&request), &[], &[]);
    cluster.create(object("example.com/v1", "Widget", "blue", json!({})));
    assert_blocked(&cluster.plan(&request), "ObjectsDeleted", "together with Widget default/blue");
    assert_eq!(cluster.plan(&delete(&["widget/blue", "crd/widgets.example.com"])).blockers, []);
}

#[test]
fn named_service_must_keep_answering() {
    let file = json!({"data": {"nginx.conf": "location / {\n  proxy_pass http://api/v1;\n}"}});
    let settings = object("v1", "ConfigMap", "settings", file);
    let volumes = json!([{"name": "v", "configMap": {"name": "settings"}}]);
    let login =
        object("v1", "Secret", "login", json!({"stringData": {"URL": "x://u:p/w@api:80/db"}}));
    let from_secret = json!([{"secretRef": {"name": "login"}}]);
    let mut other_port = service("api");
    other_port["spec"]["ports"] = json!([{"port": 8080, "targetPort": 80}]);
    let deny = json!({"spec": {"podSelector": {}, "policyTypes": ["Egress"]}});
    let deny = object("networking.k8s.io/v1", "NetworkPolicy", "deny", deny);
    for shop in [
        client(&[("API_URL", "http://api:80")]),
        client(&[("PGHOST", "api")]),
        client(&[("BACKENDS", "x,api.default.svc.cluster.local")]),
        with_container_field(client(&[]), "args", json!(["--upstream=api.default:80"])),
        with_pod_field(client(&[]), "volumes", volumes),
        with_container_field(client(&[]), "envFrom", from_secret),
    ] {
        let server = [deployment("api", 1, "0"), applied(service("api"))];
        let cluster =
            cluster_with([settings.clone(), login.clone(), shop].into_iter().chain(server));
        for (request, cause) in [
            (delete(&["service/api"]), "no such Service"),
            (apply(std::slice::from_ref(&other_port)), "does not lead that port"),
            (apply(&[deployment("api", 0, "0")]), "no ready pod"),
            (apply(std::slice::from_ref(&deny)), "drops its DNS queries"),
        ] {
            let report = cluster.plan(&request);
            assert_blocked(
                &report,
                "ConnectionLost",
                "Deployment default/shop can no longer connect to api",
            );
            assert_blocked(&report, "ConnectionLost", cause);
        }
        assert_findings(&cluster.plan(&delete(&["deploy/shop", "service/api"])), &[], &[]);
    }
}

#[test]
fn client_may_move_to_another_service_but_not_to_a_missing_one() {
    let shop = |url| client(&[("API_URL", url), ("POSTGRES_USER", "spare")]);
    let mut renamed = service("api");
    renamed["metadata"]["name"] = json!("spare");
    let server = pinned(deployment("api", 1, "0"), "n2");
    let cluster = cluster_with([server, service("api"), renamed, pinned(shop("http://api"), "n1")]);
    assert_findings(&cluster.plan(&delete(&["service/spare"])), &[], &[]);
    for url in ["http://spare", "https://api.example.com"] {
        assert_findings(&cluster.plan(&apply(&[shop(url)])), &[], &[]);
    }
    let report = cluster.plan(&apply(&[shop("http://apii")]));
    assert_blocked(&report, "ConnectionLost", "apii:80, which replaces api:80");
    assert_blocked(&cluster.plan(&lose("n2")), "ConnectionLost", "Deployment default/shop");
}

#[test]
fn secrets_are_searched_only_for_a_user_who_may_read_them() {
    let login = object("v1", "Secret", "login", json!({"stringData": {"URL": "http://api"}}));
    let shop =
        with_container_field(client(&[]), "envFrom", json!([{"secretRef": {"name": "login"}}]));
    let rule = json!({"apiGroups": [""], "resources": ["services"], "verbs": ["delete"]});
    let role = object(RBAC, "Role", "r", json!({"rules": [rule]}));
    let cluster = cluster_with([
        login,
        shop,
        deployment("api", 1, "0"),
        service("api"),
        role,
        binding("User", "ann"),
    ]);
    let request = delete(&["service/api"]);
    assert_eq!(blocker_reasons(&cluster.plan(&request)), ["ConnectionLost"]);
    let report = cluster.snapshot().plan(&User::with_groups("ann", Vec::new()), &request).unwrap();
    assert_findings(&report, &[], &[]);
}

#[test]
fn node_port_in_use_must_stay() {
    let published = |name: &str, port: u16| {
        let mut service = service("web");
        service["metadata"]["name"] = json!(name);
        service["spec"]["type"] = json!("NodePort");
        service["spec"]["ports"][0]["nodePort"] = json!(port);
        service
    };
    let cluster = cluster_with([deployment("web", 1, "0"), published("web", 30080)]);
    for request in [delete(&["service/web"]), apply(&[published("web", 30081)])] {
        assert_blocked(&cluster.plan(&request), "AddressLost", "TCP node port 30080");
    }
    assert_findings(&cluster.plan(&delete(&["service/web", "deploy/web"])), &[], &[]);
    assert_findings(
        &cluster.plan(&apply(&[published("web", 30080), published("more", 30081)])),
        &[],
        &[],
    );
}

fn ingress(name: &str, host: &str, paths: &[(&str, &str)]) -> Value {
    let paths = paths.iter().map(|(path, service)| {
        json!({"path": path, "pathType": "Prefix", "backend": {"service": {"name": service, "port": {"number": 80}}}})
    });
    let rules = json!([{"host": host, "http": {"paths": paths.collect::<Vec<_>>()}}]);
    object(
        "networking.k8s.io/v1",
        "Ingress",
        name,
        json!({"spec": {"ingressClassName": "podium", "rules": rules}}),
    )
}

fn cluster_with_routes(routes: impl IntoIterator<Item = Value>) -> Cluster {
    let backends = ["web", "api"].map(|name| [deployment(name, 1, "0"), service(name)]);
    let cluster = cluster_with(backends.concat());
    futures::executor::block_on(podium_api::builtin_objects::ensure(&cluster.0)).unwrap();
    routes.into_iter().for_each(|route| drop(cluster.create(route)));
    cluster
}

#[test]
fn url_of_a_running_application_must_stay() {
    let both = [("/", "web"), ("/api", "api")];
    let cluster = cluster_with_routes([ingress("shop", "shop.test", &both)]);
    for (request, url) in [
        (delete(&["ingress/shop"]), "http://shop.test/"),
        (apply(&[ingress("shop", "shpo.test", &both)]), "http://shop.test/"),
        (apply(&[ingress("shop", "shop.test", &both[..1])]), "http://shop.test/api"),
    ] {
        assert_blocked(&cluster.plan(&request), "AddressLost", &format!("no longer serves {url}"));
    }
    let split = [ingress("shop", "shop.test", &both[..1]), ingress("api", "shop.test", &both[1..])];
    let switched = [ingress("shop", "shop.test", &[("/", "api")])];
    let everything = delete(&["ingress/shop", "service/web", "service/api"]);
    for harmless in [apply(&split), apply(&switched), everything] {
        assert_findings(&cluster.plan(&harmless), &[], &[]);
    }
}

#[test]
fn route_must_not_lose_its_access_rules() {
    let open = ingress("shop", "shop.test", &[("/", "web")]);
    let mut annotated = open.clone();
    annotated["metadata"]["annotations"] =
        json!({"nginx.ingress.kubernetes.io/allowlist-source-range": "192.0.2.0/24"});
    let spec = json!({"targetRefs": [{"kind": "Ingress", "name": "shop"}], "allowedSources": ["192.0.2.0/24"]});
    let policy = object("podium.dev/v1", "AccessPolicy", "staff", json!({"spec": spec}));
    let cluster = cluster_with_routes([applied(annotated)]);
    let text = "anyone can reach http://shop.test/";
    assert_blocked(&cluster.plan(&apply(std::slice::from_ref(&open))), "ProtectionRemoved", text);
    assert_eq!(cluster.plan(&apply(&[policy.clone(), open.clone()])).blockers, []);
    let cluster = cluster_with_routes([open, policy]);
    assert_blocked(&cluster.plan(&delete(&["accesspolicy/staff"])), "ProtectionRemoved", text);
}

fn binding(kind: &str, name: &str) -> Value {
    let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "r"});
    object(
        RBAC,
        "RoleBinding",
        name,
        json!({"roleRef": role, "subjects": [{"kind": kind, "name": name}]}),
    )
}

#[test]
fn running_workload_must_keep_its_permissions() {
    let role = |verbs: &[&str]| {
        let rule = json!({"apiGroups": [""], "resources": ["pods"], "verbs": verbs});
        object(RBAC, "Role", "r", json!({"rules": [rule]}))
    };
    let operator = |account| {
        with_pod_field(deployment("operator", 1, "0"), "serviceAccountName", json!(account))
    };
    let accounts = ["robot", "idle"]
        .map(|it| [object("v1", "ServiceAccount", it, json!({})), binding("ServiceAccount", it)]);
    let others = [role(&["get", "list"]), binding("User", "ann"), operator("robot")];
    let cluster = cluster_with(accounts.concat().into_iter().chain(others));
    let text = "may no longer list pods in default, and is used by Deployment default/operator";
    let report = cluster.plan(&apply(&[role(&["get"])]));
    assert_findings(&report, &["PermissionLost"], &["PermissionLost"]);
    assert_blocked(&report, "PermissionLost", text);
    assert_blocked(
        &cluster.plan(&delete(&["rolebinding/robot"])),
        "PermissionLost",
        "get/list pods",
    );
    assert_blocked(
        &cluster.plan(&apply(&[operator("default")])),
        "PermissionLost",
        "no longer uses ServiceAccount robot",
    );
    for harmless in
        [apply(&[role(&["*"])]), apply(&[operator("idle")]), delete(&["rolebinding/idle"])]
    {
        assert_eq!(cluster.plan(&harmless).blockers, [], "{harmless:?}");
    }
}

#[test]
fn objects_of_manifests_are_deleted_and_missing_ones_are_named() {
    let cluster = cluster_with([service("api"), deployment("api", 1, "0")]);
    let manifests = [
        ("apps/v1", "Deployment", "api"),
        ("v1", "Service", "api"),
        ("v1", "Service", "gone"),
        ("a/v1", "B", "c"),
    ];
    let manifests = manifests.map(|(version, kind, name)| ManifestReference {
        api_version: version.into(),
        kind: kind.into(),
        namespace: Some("default".into()),
        name: name.into(),
    });
    let request = PlanRequest::Delete {
        namespace: "other".into(),
        objects: Vec::new(),
        manifests: manifests.into(),
    };
    let report = cluster.plan(&request);
    assert_findings(&report, &[], &["NotFound", "NotFound"]);
    let removed: Vec<&str> = report.removed.iter().map(|it| it.object.as_str()).collect();
    assert_eq!(removed, ["Deployment default/api", "Service default/api"]);
}

#[test]
fn configured_directory_must_keep_its_data() {
    let mounted = |source, mount, directory: &str| {
        let variables = json!([{"name": "PGDATA", "value": directory}, {"name": "LOG", "value": format!("{directory}.log")}]);
        with_container_field(database(source, mount), "env", variables)
    };
    let (ledger, at_data) =
        (json!({"persistentVolumeClaim": {"claimName": "ledger"}}), json!({"mountPath": "/data"}));
    let original = mounted(ledger.clone(), at_data.clone(), "/data/pgdata");
    let cluster = cluster_with([volume("a"), claim("ledger"), applied(original.clone())]);
    let moved = mounted(ledger.clone(), at_data.clone(), "/data/15/data");
    assert_blocked(
        &cluster.plan(&apply(&[moved])),
        "DataUnmounted",
        "/data/15/data instead of /data/pgdata",
    );
    let read_only =
        mounted(ledger.clone(), json!({"mountPath": "/data", "readOnly": true}), "/data/pgdata");
    assert_blocked(&cluster.plan(&apply(&[read_only])), "DataUnmounted", "can no longer write");
    let mut other_log = original.clone();
    other_log["spec"]["template"]["spec"]["containers"][0]["env"][1]["value"] =
        json!("/data/new.log");
    assert_findings(&cluster.plan(&apply(&[other_log])), &[], &[]);

    let in_pod = mounted(json!({"emptyDir": {}}), at_data, "/data/pgdata");
    let cluster = cluster_with([volume("a"), applied(in_pod.clone())]);
    assert_blocked(
        &cluster.plan(&apply(&[claim("ledger"), original])),
        "DataUnmounted",
        "copy them first",
    );
    let elsewhere = mounted(ledger, json!({"mountPath": "/uploads"}), "/data/pgdata");
    assert_eq!(cluster.plan(&apply(&[claim("ledger"), elsewhere])).blockers, []);
}

#[test]
fn service_must_keep_leading_to_its_data_and_its_port() {
    let listening = |workload, port: u16| {
        with_container_field(workload, "ports", json!([{"containerPort": port}]))
    };
    let in_claim = |name| json!({"persistentVolumeClaim": {"claimName": name}});
    let stateful = |claim| listening(database(in_claim(claim), json!({"mountPath": "/data"})), 80);
    let renamed = |mut workload: Value| {
        workload["metadata"]["name"] = json!("second");
        workload["spec"]["selector"]["matchLabels"]["track"] = json!("second");
        workload["spec"]["template"]["metadata"]["labels"]["track"] = json!("second");
        workload
    };
    let web = listening(deployment("web", 1, "0"), 80);
    let on_host = |name| {
        let mut volume = volume(name);
        volume["spec"]["csi"] = Value::Null;
        volume["spec"]["hostPath"] = json!({"path": format!("/var/{name}")});
        volume
    };
    let storage = [on_host("a"), on_host("b"), claim("ledger"), claim("other")];
    let workloads =
        [applied(stateful("ledger")), service("db"), applied(web.clone()), service("web")];
    let cluster = cluster_with(storage.into_iter().chain(workloads));
    let plan = |objects: &[Value]| cluster.plan(&apply(objects));
    let second = renamed(stateful("other"));
    assert_blocked(
        &plan(std::slice::from_ref(&second)),
        "DataUnmounted",
        "some of its requests to Deployment default/second",
    );
    let mut stopped = stateful("ledger");
    stopped["spec"]["replicas"] = json!(0);
    assert_blocked(&plan(&[stopped.clone(), second]), "DataUnmounted", "all of its requests");
    assert_eq!(plan(&[stopped, renamed(stateful("ledger"))]).blockers, []);
    assert_blocked(
        &plan(&[listening(web.clone(), 8080)]),
        "ConnectionLost",
        "declares port 8080 instead",
    );
    assert_blocked(
        &plan(&[renamed(listening(web.clone(), 9121))]),
        "ConnectionLost",
        "declares port 9121",
    );
    assert_eq!(plan(&[renamed(web)]).blockers, []);
}

#[test]
fn client_on_the_host_network_needs_the_cluster_dns() {
    let shop = client(&[("DB_HOST", "db")]);
    let cluster = cluster_with([deployment("db", 1, "0"), service("db"), shop.clone()]);
    let on_host = with_pod_field(shop, "hostNetwork", json!(true));
    let resolving = with_pod_field(on_host.clone(), "dnsPolicy", json!("ClusterFirstWithHostNet"));
    assert_blocked(&cluster.plan(&apply(&[on_host])), "ConnectionLost", "ClusterFirstWithHostNet");
    assert_eq!(cluster.plan(&apply(&[resolving])).blockers, []);
}

#[test]
fn database_with_data_does_not_adopt_a_new_password() {
    let secret = |password, token| {
        object("v1", "Secret", "db", json!({"stringData": {"password": password, "token": token}}))
    };
    let from = |name, key| json!({"name": name, "valueFrom": {"secretKeyRef": {"name": "db", "key": key}}});
    let server = database(
        json!({"persistentVolumeClaim": {"claimName": "ledger"}}),
        json!({"mountPath": "/data"}),
    );
    let server = with_container_field(
        server,
        "env",
        json!([from("TOKEN", "token"), from("POSTGRES_PASSWORD", "password")]),
    );
    let cluster = cluster_with([volume("a"), claim("ledger"), secret("old", "old"), server]);
    let report = cluster.plan(&apply(&[secret("hunter2", "old")]));
    assert_blocked(&report, "CredentialsChanged", "POSTGRES_PASSWORD");
    assert!(!format!("{report:?}").contains("hunter2"));
    assert_eq!(cluster.plan(&apply(&[secret("old", "new")])).blockers, []);
}

#[test]
fn alias_is_followed_to_its_service() {
    let alias = |target: &str| {
        let name = format!("{target}.default.svc.cluster.local");
        object(
            "v1",
            "Service",
            "store",
            json!({"spec": {"type": "ExternalName", "externalName": name}}),
        )
    };
    let shop = client(&[("DB_HOST", "store")]);
    let cluster = cluster_with([deployment("db", 1, "0"), service("db"), alias("db"), shop]);
    for request in [apply(&[alias("redis")]), delete(&["service/db"])] {
        assert_blocked(&cluster.plan(&request), "ConnectionLost", "its externalName");
    }
}

#[test]
fn stored_files_keep_their_owner() {
    let server = |context| {
        let source = json!({"persistentVolumeClaim": {"claimName": "ledger"}});
        with_pod_field(database(source, json!({"mountPath": "/data"})), "securityContext", context)
    };
    let cluster = cluster_with([volume("a"), claim("ledger"), server(json!({"runAsUser": 1001}))]);
    let report = cluster.plan(&apply(&[server(json!({"runAsUser": 1000}))]));
    assert_blocked(&report, "DataOwnerChanged", "PVC ledger were written by user 1001");
    for harmless in [json!({"runAsUser": 1000, "fsGroup": 1000}), json!({"runAsUser": 0})] {
        assert_eq!(cluster.plan(&apply(&[server(harmless)])).blockers, []);
    }
}

#[test]
fn new_probes_and_addresses_must_fit_the_open_ports() {
    let web = deployment("web", 1, "0");
    let cluster = cluster_with([web.clone()]);
    let cache = podium_leader::build_cache(&cluster.0.store().local());
    let key: ObjectKey = (*cache.list(&PODS).next().unwrap().key).clone();
    let mut ports = ListeningPorts::default();
    ports.add(6379, Transport::Tcp, Exposure::Open);
    let listening = json!({"type": LISTENING, "status": "True", "message": ports.to_string()});
    cluster
        .set_status(key, &json!({"conditions": [{"type": "Ready", "status": "True"}, listening]}));
    let probed = |port| {
        with_container_field(web.clone(), "readinessProbe", json!({"tcpSocket": {"port": port}}))
    };
    let started = |workload, arguments| with_container_field(workload, "args", arguments);

    assert_blocked(&cluster.plan(&apply(&[probed(6380)])), "ProbeFails", "port 6380");
    for arguments in [json!(["--bind", "127.0.0.1"]), json!(["--listen-address=localhost:6379"])] {
        let report = cluster.plan(&apply(&[started(web.clone(), arguments)]));
        assert_blocked(&report, "ConnectionLost", "loopback");
    }
    for harmless in [
        probed(6379),
        started(probed(6380), json!(["--port=6380"])),
        started(web.clone(), json!(["--bind", "127.0.0.1", "0.0.0.0"])),
        started(web.clone(), json!(["--metrics-bind-address=127.0.0.1:8080"])),
    ] {
        assert_eq!(cluster.plan(&apply(&[harmless])).blockers, []);
    }
}

#[test]
fn operator_is_assumed_to_recreate_its_pods_and_to_remove_its_finalizer() {
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let spec = json!({"group": "example.com", "scope": "Namespaced", "names": {"plural": "queues", "kind": "Queue"}, "versions": [version]});
    let cluster = cluster_with([object(
        "apiextensions.k8s.io/v1",
        "CustomResourceDefinition",
        "queues.example.com",
        json!({"spec": spec}),
    )]);
    let mut queue = object("example.com/v1", "Queue", "orders", json!({}));
    queue["metadata"]["finalizers"] = json!(["example.com/cleanup"]);
    let key = cluster.create(queue);
    let stored: Value =
        serde_json::from_slice(&cluster.0.store().local().get(&key.storage_key()).unwrap().value)
            .unwrap();
    let mut member = object(
        "v1",
        "Pod",
        "orders-1",
        json!({"spec": deployment("orders", 1, "1")["spec"]["template"]["spec"]}),
    );
    member["metadata"]["ownerReferences"] = json!([{"apiVersion": "example.com/v1", "kind": "Queue", "name": "orders", "uid": stored["metadata"]["uid"], "controller": true}]);
    cluster.create(member);
    cluster.converge();

    let report = cluster.plan(&drain(&crate::node_of_pod(&cluster)));
    assert!(report.blockers.is_empty() && report.pods[0].to.is_some(), "{report:#?}");
    let report = cluster.plan(&delete(&["queue/orders"]));
    assert_findings(&report, &[], &["FinalizerWaits"]);
    assert!(report.pods.len() == 1 && report.pods[0].to.is_none(), "{report:#?}");
}

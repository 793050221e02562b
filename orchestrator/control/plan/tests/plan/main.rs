//! Tests of the predictions for each action and each kind of blocker.

mod cluster;
mod losses;
mod next_pod;
mod scope;

use cluster::{Cluster, deployment, lose, service};
use podium_api::User;
use podium_diagnostics::plan::{Finding, PlanReport, PlanRequest};
use podium_plan::Snapshot;
use podium_store::{Operation, Transaction, TransactionId};
use podium_types::ObjectKey;
use serde_json::{Value, json};

const UPGRADE: PlanRequest = PlanRequest::Upgrade { max_unavailable: None, stop_in_place: None };

fn cluster_with(objects: impl IntoIterator<Item = Value>) -> Cluster {
    let cluster = Cluster::new(3);
    objects.into_iter().for_each(|object| drop(cluster.create(object)));
    cluster.converge();
    cluster
}

/// Changes a stored object without admission.
fn edit(cluster: &Cluster, key: &ObjectKey, change: &dyn Fn(&mut Value)) {
    let key = key.storage_key();
    let view = cluster.0.store().local();
    let mut object: Value = serde_json::from_slice(&view.get(&key).unwrap().value).unwrap();
    change(&mut object);
    let operations = vec![Operation::Put { key: key.into(), value: object.to_string().into() }];
    let transaction = Transaction { id: TransactionId(1), guards: Vec::new(), operations };
    futures::executor::block_on(cluster.0.store().transact(transaction)).unwrap();
}

fn drain(machine: &str) -> PlanRequest {
    PlanRequest::Drain { machine: machine.to_owned() }
}

fn apply(objects: &[Value]) -> PlanRequest {
    PlanRequest::Apply { namespace: "default".to_owned(), objects: objects.to_vec() }
}

fn delete(objects: &[&str]) -> PlanRequest {
    let objects = objects.iter().map(ToString::to_string).collect();
    PlanRequest::Delete { namespace: "default".to_owned(), objects, manifests: Vec::new() }
}

fn object(api_version: &str, kind: &str, name: &str, mut fields: Value) -> Value {
    (fields["apiVersion"], fields["kind"], fields["metadata"]) =
        (json!(api_version), json!(kind), json!({"name": name}));
    fields
}

fn with_pod_field(mut workload: Value, field: &str, value: Value) -> Value {
    workload["spec"]["template"]["spec"][field] = value;
    workload
}

fn pinned(workload: Value, node: &str) -> Value {
    with_pod_field(workload, "nodeSelector", json!({"kubernetes.io/hostname": node}))
}

fn budget(name: &str, min_available: u32) -> Value {
    let spec = json!({"minAvailable": min_available, "selector": {"matchLabels": {"app": name}}});
    object("policy/v1", "PodDisruptionBudget", name, json!({"spec": spec}))
}

/// Returns a Deployment `db`, its PVC, and a PersistentVolume with the given source.
fn database(mut volume: Value) -> [Value; 3] {
    (volume["accessModes"], volume["capacity"]) =
        (json!(["ReadWriteOnce"]), json!({"storage": "1Gi"}));
    let claim = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "", "resources": {"requests": {"storage": "1Gi"}}});
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    [
        object("v1", "PersistentVolume", "data", json!({"spec": volume})),
        object("v1", "PersistentVolumeClaim", "data", json!({"spec": claim})),
        with_pod_field(deployment("db", 1, "1"), "volumes", volumes),
    ]
}

/// Returns the node of the only pod in the cluster.
fn node_of_pod(cluster: &Cluster) -> String {
    let view = cluster.0.store().local();
    let cache = podium_leader::build_cache(&view);
    cache.all::<podium_controllers::pod::Pod>().next().unwrap().1.node.to_string()
}

#[track_caller]
fn assert_findings(report: &PlanReport, blockers: &[&str], warnings: &[&str]) {
    let reasons =
        |findings: &[Finding]| findings.iter().map(|it| it.reason.clone()).collect::<Vec<_>>();
    assert_eq!(reasons(&report.blockers), blockers, "{report:#?}");
    assert_eq!(reasons(&report.warnings), warnings, "{report:#?}");
}

#[test]
fn pods_move_to_the_remaining_machines() {
    let tolerations =
        json!([{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300}]);
    let web = with_pod_field(deployment("web", 6, "1"), "tolerations", tolerations);
    let cluster = cluster_with([web, service("web"), budget("web", 5)]);
    for request in [drain("n1"), lose("n1")] {
        let report = cluster.plan(&request);
        assert_findings(&report, &[], &[]);
        assert_eq!(
            report.pods.iter().map(|it| it.from.as_deref()).collect::<Vec<_>>(),
            [Some("n1"); 2]
        );
        let web = json!({"workload": "Deployment default/web", "readyBefore": 6, "readyAfter": 6, "nodes": {"n2": 3, "n3": 3}});
        assert_eq!(json!(report.workloads), json!([web]));
    }
    assert_eq!(cluster.snapshot().fault_tolerance().survives(), Some(true));
}

#[test]
fn pod_without_capacity_stays_pending() {
    let report = cluster_with([deployment("web", 3, "3")]).plan(&lose("n2"));
    assert_findings(&report, &["Unschedulable"], &[]);
    assert!(
        report.blockers[0].message.contains("2 Insufficient cpu") && report.pods[0].pending,
        "{report:#?}"
    );
}

#[test]
fn existing_problems_are_not_blockers() {
    let broken = with_pod_field(
        deployment("broken", 1, "1"),
        "containers",
        json!([{"name": "main", "image": "broken"}]),
    );
    let cluster =
        cluster_with([deployment("huge", 1, "64"), service("huge"), pinned(broken, "n2")]);
    let report = cluster.plan(&lose("n1"));
    assert_findings(&report, &[], &[]);
    assert_eq!(report.pods, []);
}

#[test]
fn disruption_budget_blocks_drain_and_upgrade() {
    let cluster = cluster_with([deployment("web", 3, "1"), budget("web", 3)]);
    for (request, reason) in [(drain("n1"), "DisruptionBudget"), (UPGRADE, "UpgradeBlocked")] {
        let report = cluster.plan(&request);
        assert_findings(&report, &[reason], &[]);
        assert!(report.blockers[0].message.contains("disruption budget web"), "{report:#?}");
    }
}

#[test]
fn upgrade_stops_a_pinned_pod_in_place_only_if_told() {
    let cluster = cluster_with([pinned(deployment("one", 1, "0"), "n2"), budget("one", 1)]);
    let report = cluster.plan(&UPGRADE);
    assert!(report.blockers[0].message.contains("fits no other machine"), "{report:#?}");
    let report =
        cluster.plan(&PlanRequest::Upgrade { max_unavailable: None, stop_in_place: Some(true) });
    assert_findings(&report, &[], &[]);
    assert_eq!(report.reboots, ["n2", "n3", "n1"]);
}

#[test]
fn upgrade_reboots_the_leader_last_and_interrupts_a_single_replica() {
    let objects = [
        deployment("web", 3, "1"),
        service("web"),
        budget("web", 2),
        pinned(deployment("one", 1, "0"), "n2"),
        service("one"),
    ];
    let report = cluster_with(objects).plan(&UPGRADE);
    assert_findings(&report, &[], &["NoEndpoints"]);
    assert_eq!(report.warnings[0].object, "Service default/one");
    assert_eq!(report.reboots, ["n2", "n3", "n1"]);
}

#[test]
fn nothing_is_rescheduled_without_quorum() {
    let request = PlanRequest::Lose { machines: Vec::new(), zone: Some("z1".to_owned()) };
    let report = cluster_with([deployment("web", 3, "1")]).plan(&request);
    assert_findings(&report, &["QuorumLost"], &[]);
    assert_eq!((report.quorum.available, report.workloads[0].ready_after), (1, 1));
}

#[test]
fn machine_with_a_local_volume_is_a_single_point_of_failure() {
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["n3"]}]});
    let volume = json!({"local": {"path": "/var/data"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
    let cluster = cluster_with(database(volume).into_iter().chain([service("db")]));
    assert_findings(
        &cluster.plan(&lose("n3")),
        &["NoEndpoints", "Unschedulable", "VolumeUnavailable"],
        &[],
    );
    let result = cluster.snapshot().fault_tolerance();
    assert_eq!((result.checked, result.survives()), (3, Some(false)));
    assert_eq!(result.single_points_of_failure.keys().collect::<Vec<_>>(), ["n3"]);
}

#[test]
fn csi_volume_moves_after_a_drain_but_not_after_a_failure() {
    let cluster = cluster_with(database(
        json!({"csi": {"driver": "disk.example.com", "volumeHandle": "data"}}),
    ));
    let node = node_of_pod(&cluster);
    let report = cluster.plan(&drain(&node));
    assert_findings(&report, &[], &[]);
    assert_eq!(report.workloads[0].ready_after, 1);
    assert_findings(&cluster.plan(&lose(&node)), &["Unschedulable"], &[]);
}

#[test]
fn replicated_volume_fails_over_and_is_degraded() {
    let cluster = Cluster::new(3);
    let spec = json!({"bytes": 1 << 30, "replicas": 2, "lastCopy": 2, "copies": [{"id": 1, "nodeName": "n1"}, {"id": 2, "nodeName": "n2"}]});
    let key =
        cluster.create(object("podium.dev/v1", "ReplicatedVolume", "data", json!({"spec": spec})));
    let copies =
        [1, 2].map(|id| json!({"id": id, "phase": "Ready", "bytes": 1 << 30, "wasInSync": true}));
    // Only the replicas' nodes may write the status through the API.
    edit(&cluster, &key, &|volume| {
        volume["status"] = json!({"bytes": 1 << 30, "inSync": [1, 2], "copies": copies});
    });
    for object in
        database(json!({"csi": {"driver": "replicated.podium.dev", "volumeHandle": "data"}}))
    {
        cluster.create(object);
    }
    cluster.converge();
    let report = cluster.plan(&lose(&node_of_pod(&cluster)));
    assert_findings(&report, &[], &["VolumeDegraded"]);
    assert_eq!(report.workloads[0].ready_after, 1);
}

#[test]
fn pod_without_a_controller_is_not_recreated() {
    let pod = object(
        "v1",
        "Pod",
        "bare",
        json!({"spec": {"nodeName": "n1", "containers": [{"name": "main", "image": "app:1"}]}}),
    );
    let cluster = cluster_with([pod]);
    assert_findings(&cluster.plan(&drain("n1")), &["NotReplaced"], &[]);
    assert_findings(&cluster.plan(&drain("n2")), &[], &[]);
}

#[test]
fn stateful_set_replaces_a_pod_after_a_drain_but_not_after_a_failure() {
    let mut set = deployment("db", 3, "1");
    (set["kind"], set["spec"]["serviceName"]) = (json!("StatefulSet"), json!("db"));
    let cluster = cluster_with([set]);
    assert_findings(&cluster.plan(&drain("n1")), &[], &[]);
    assert_findings(&cluster.plan(&lose("n1")), &["NotReplaced"], &[]);
}

#[test]
fn quota_blocks_scaling_up() {
    let quota = object("v1", "ResourceQuota", "small", json!({"spec": {"hard": {"pods": "3"}}}));
    let cluster = cluster_with([quota, deployment("web", 2, "1")]);
    let report = cluster.plan(&apply(&[deployment("web", 5, "1")]));
    assert_findings(&report, &["Quota"], &[]);
    assert_eq!(report.workloads[0].ready_after, 3);
    assert_findings(&cluster.plan(&apply(&[deployment("web", 3, "500m")])), &["Quota"], &[]);
    assert_findings(&cluster.plan(&apply(&[deployment("web", 2, "500m")])), &[], &[]);
}

#[test]
fn applied_pod_preempts_a_pod_of_lower_priority() {
    let class = object("scheduling.k8s.io/v1", "PriorityClass", "high", json!({"value": 1000}));
    let urgent = with_pod_field(deployment("urgent", 1, "3"), "priorityClassName", json!("high"));
    let report = cluster_with([deployment("batch", 3, "3")]).plan(&apply(&[class, urgent]));
    assert_findings(&report, &["Unschedulable"], &["Preempted"]);
    assert_eq!(report.workloads.iter().map(|it| it.ready_after).collect::<Vec<_>>(), [2, 1]);
}

#[test]
fn apply_removes_fields_of_the_last_applied_configuration() {
    let mut web = pinned(deployment("web", 2, "3"), "n1");
    web["metadata"]["annotations"]["kubectl.kubernetes.io/last-applied-configuration"] =
        json!(web.to_string());
    let report = cluster_with([web]).plan(&apply(&[deployment("web", 2, "3")]));
    assert_findings(&report, &[], &[]);
    assert_eq!((report.workloads[0].ready_before, report.workloads[0].ready_after), (1, 2));
}

#[test]
fn wrong_selector_leaves_a_service_without_endpoints() {
    let mut changed = service("web");
    changed["spec"]["selector"]["app"] = json!("wbe");
    let report = cluster_with([deployment("web", 1, "1"), service("web")]).plan(&apply(&[changed]));
    assert_findings(&report, &["NoEndpoints"], &[]);
}

#[test]
fn webhooks_and_external_schedulers_are_reported_as_unknown() {
    let rule = json!({"operations": ["*"], "apiGroups": ["apps"], "apiVersions": ["*"], "resources": ["*"]});
    let webhook = json!({
        "name": "check.example.com", "clientConfig": {"url": "https://127.0.0.1:1"}, "rules": [rule],
        "sideEffects": "None", "admissionReviewVersions": ["v1"],
    });
    let configuration = object(
        "admissionregistration.k8s.io/v1",
        "ValidatingWebhookConfiguration",
        "check",
        json!({"webhooks": [webhook]}),
    );
    let web = with_pod_field(deployment("web", 1, "1"), "schedulerName", json!("volcano"));
    let report = cluster_with([configuration]).plan(&apply(&[web]));
    assert_findings(&report, &[], &[]);
    assert_eq!(report.unknowns[1], "Validating webhooks are not called: check.");
    assert!(report.unknowns[2].contains("schedulerName: volcano"), "{report:#?}");
}

#[test]
fn apply_checks_permissions_and_hides_secret_values() {
    let cluster = Cluster::new(1);
    let secret = object("v1", "Secret", "login", json!({"stringData": "hunter2"}));
    let report = cluster.plan(&apply(&[secret]));
    assert_findings(&report, &["Rejected"], &[]);
    assert!(!json!(report).to_string().contains("hunter2"));
    let report = cluster
        .snapshot()
        .plan(&User::with_groups("viewer", Vec::new()), &apply(&[service("web")]))
        .unwrap();
    assert!(report.blockers[0].message.contains("User \"viewer\" cannot patch"), "{report:#?}");
}

#[test]
fn invalid_requests_name_the_field() {
    let cluster = Cluster::new(1);
    for (request, message) in [
        (drain("n9"), "\"n9\" not found"),
        (PlanRequest::Lose { machines: Vec::new(), zone: None }, "machines: "),
        (PlanRequest::Lose { machines: Vec::new(), zone: Some("z9".to_owned()) }, "zone: "),
        (
            PlanRequest::Upgrade { max_unavailable: Some(0), stop_in_place: None },
            "maxUnavailable: ",
        ),
        (apply(&[json!({"apiVersion": "v1", "kind": "Pod"})]), "objects[0].metadata.name: "),
        (apply(&[json!(7)]), "objects[0].apiVersion: "),
    ] {
        let status = cluster.snapshot().plan(&User::admin(), &request).unwrap_err();
        assert!(status.message.contains(message), "{status:?}");
    }
}

#[test]
fn plan_stops_at_its_time_and_memory_limits() {
    let cluster = Cluster::new(3);
    let overdue = Snapshot::new(&cluster.0, cluster.0.store().local(), &|| true);
    assert!(overdue.plan(&User::admin(), &lose("n1")).unwrap_err().message.contains("time limit"));
    assert_eq!(overdue.fault_tolerance().survives(), None);
    let large = |number| {
        object(
            "v1",
            "ConfigMap",
            &format!("large-{number}"),
            json!({"data": {"text": "x".repeat(1_000_000)}}),
        )
    };
    let request = apply(&(0..18).map(large).collect::<Vec<_>>());
    assert!(
        cluster
            .snapshot()
            .plan(&User::admin(), &request)
            .unwrap_err()
            .message
            .contains("memory limit")
    );
}

fn blocker_reasons(report: &PlanReport) -> Vec<&str> {
    report.blockers.iter().map(|blocker| blocker.reason.as_str()).collect()
}

#[test]
fn result_is_diagnosed() {
    let secret = object("v1", "Secret", "login", json!({"stringData": {"user": "me"}}));
    let with_key = |key: &str| {
        with_pod_field(
            deployment("web", 1, "1"),
            "volumes",
            json!([{"name": "v", "secret": {"secretName": "login", "items": [{"key": key, "path": "p"}]}}]),
        )
    };
    let cluster = cluster_with([secret, with_key("user"), service("web")]);
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let ingress = object(
        "networking.k8s.io/v1",
        "Ingress",
        "web",
        json!({"spec": {"ingressClassName": "absent", "defaultBackend": backend}}),
    );
    let mut balanced = service("web");
    balanced["spec"]["type"] = json!("LoadBalancer");
    assert_eq!(
        blocker_reasons(&cluster.plan(&apply(&[with_key("password"), ingress, balanced]))),
        ["ClassMissing", "ConfigMissing", "NoAddress"]
    );

    let delete = |object: &str| cluster.plan(&delete(&[object]));
    assert_eq!(blocker_reasons(&delete("secret/login")), ["ConfigMissing"]);
    assert_eq!(blocker_reasons(&delete("deploy/web")), ["NoEndpoints"]);
    assert_eq!(delete("Services/web").blockers, []);
}

#[test]
fn deletion_names_the_data_that_is_erased() {
    let cluster = cluster_with(database(
        json!({"csi": {"driver": "example.com", "volumeHandle": "1"}, "persistentVolumeReclaimPolicy": "Delete"}),
    ));
    let request = delete(&["deployment.apps/db", "pvc/data"]);
    assert_eq!(blocker_reasons(&cluster.plan(&request)), ["DataDeleted"]);
}

#[test]
fn reboot_interrupts_a_pinned_pod_that_then_returns() {
    let cluster = cluster_with([pinned(deployment("web", 1, "1"), "n2"), service("web")]);
    let report = cluster.plan(&PlanRequest::Reboot { machine: "n2".into() });
    assert_eq!((blocker_reasons(&report), report.quorum.available), (vec![], 2));
    assert_eq!(report.warnings[0].reason, "NoEndpoints");
}

#[test]
fn import_is_checked_by_admission_the_scheduler_and_the_route_builder() {
    let mut missing_class = deployment("gpu", 1, "1");
    missing_class["spec"]["template"]["spec"]["runtimeClassName"] = json!("nvidia");
    let class = json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "metadata": {"name": "nginx"}, "spec": {"controller": "podium.dev/gateway"}});
    let closed = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"name": "web", "annotations": {"nginx.ingress.kubernetes.io/configuration-snippet": "deny all;"}},
        "spec": {"ingressClassName": "nginx", "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}},
    });
    let mut objects =
        vec![class, json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}})];
    for mut object in [
        deployment("web", 1, "1"),
        service("web"),
        closed,
        missing_class,
        deployment("large", 1, "64"),
    ] {
        object["metadata"]["namespace"] = json!("shop");
        objects.push(object);
    }
    let report = Cluster::new(1).plan(&PlanRequest::Import { objects });
    let blockers: Vec<_> = report
        .blockers
        .iter()
        .map(|blocker| format!("{} {}", blocker.reason, blocker.object))
        .collect();
    assert_eq!(
        blockers,
        [
            "NotAccepted Ingress shop/web",
            "Rejected Deployment shop/gpu",
            "Unschedulable Deployment shop/large"
        ]
    );
}

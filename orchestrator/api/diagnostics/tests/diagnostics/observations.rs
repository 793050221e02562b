//! Tests of the rules by which restarts, probe limits, sockets and responses outweigh declarations.

use podium_diagnostics::{Reason, Severity};
use podium_types::gateway::CONTROLLER;
use podium_types::kind::resources;
use podium_types::problem::{
    CONNECTION_DROPPED, DATA_OUTSIDE_VOLUME, DataOutside, DroppedConnection, GATEWAY_RESPONSES,
    LISTENING, RouteResponses,
};
use serde_json::{Value, json};

use crate::fixture::{Fixture, ago, condition, owned, pod, ready, says};

/// A ready pod whose previous run lasted `last_run` seconds, and whose current run began `age` seconds ago, after a back-off of 80 s.
fn restarted(restarts: i64, exit_code: i64, last_run: i64, age: i64) -> Value {
    let end = json!({"exitCode": exit_code, "startedAt": ago(age + 80 + last_run), "finishedAt": ago(age + 80)});
    let mut pod = pod(&json!({
        "ready": true, "restartCount": restarts, "state": {"running": {"startedAt": ago(age)}}, "lastState": {"terminated": end},
    }));
    pod["status"]["startTime"] = json!(ago(restarts * (last_run + 80) + age));
    pod
}

#[test]
fn crash_loop_lasts_until_a_run_is_twice_as_long_as_the_last() {
    for (restarts, exit_code, last_run, age, expected) in [
        (5, 137, 20, 2, Reason::CrashLoop),
        (2, 1, 95, 90, Reason::CrashLoop),
        (2, 1, 95, 250, Reason::Fine),
        (2, 1, 1, 30, Reason::Fine),
        (1, 1, 95, 10, Reason::Fine),
        (3, 1, 6 * 3600, 3600, Reason::CrashLoop),
        (2, 1, 6 * 3600, 3600, Reason::Fine),
        (9, 1, 30 * 86_400, 3600, Reason::Fine),
        (50, 0, 300, 10, Reason::Fine),
    ] {
        let cluster = Fixture::with(restarted(restarts, exit_code, last_run, age));
        assert_eq!(
            cluster.at("deployment.web").reason,
            expected,
            "{restarts} {exit_code} {last_run} {age}"
        );
    }
}

#[test]
fn clean_exit_after_a_failed_probe_is_a_problem() {
    let mut cluster = Fixture::with(restarted(5, 0, 300, 10));
    cluster.event("a", "Killing", "Container main failed liveness probe, will be restarted", 95);
    let trouble = cluster.at("deployment.web");
    assert_eq!(trouble.reason, Reason::ProbeFailing);
    assert!(trouble.log.unwrap().is_previous);
}

#[test]
fn starting_container_has_the_time_that_its_probes_allow() {
    let patient = json!({"periodSeconds": 10, "failureThreshold": 120});
    for (field, kind, age, expected) in [
        ("startupProbe", "Startup", 900, Severity::Waiting),
        ("startupProbe", "Startup", 1300, Severity::Critical),
        ("livenessProbe", "Readiness", 900, Severity::Waiting),
        ("unknown", "Readiness", 60, Severity::Critical),
    ] {
        let mut slow = pod(
            &json!({"started": kind != "Startup", "state": {"running": {"startedAt": ago(age)}}}),
        );
        slow["spec"]["containers"][0][field] = patient.clone();
        slow["status"]["conditions"][0]["lastTransitionTime"] = json!(ago(age));
        let mut cluster = Fixture::with(slow);
        cluster.event("a", "Unhealthy", &format!("{kind} probe failed: connection refused"), 1);
        assert_eq!(cluster.at("deployment.web").severity, expected, "{field} {age}");
    }
}

fn listening(ports: &str) -> Value {
    let mut pod = ready();
    pod["status"]["conditions"] =
        json!([condition("Ready", "True", ""), condition(LISTENING, "True", ports)]);
    pod["status"]["conditions"][0]["lastTransitionTime"] = json!(ago(5000));
    pod
}

/// Adds the Service `web`, whose ports are numbered from 1, and an Ingress for its first port.
fn serve(cluster: &mut Fixture, targets: &[u16], pods: &[&str]) {
    let ports = (1..).zip(targets).map(
        |(port, target)| json!({"name": format!("p{port}"), "port": port, "targetPort": target}),
    );
    let spec = json!({"selector": {"app": "web"}, "ports": ports.collect::<Vec<_>>()});
    cluster.put(resources::SERVICES, "shop/web", json!({"spec": spec}));
    let ports = (1..).zip(targets).map(
        |(port, target)| json!({"name": format!("p{port}"), "port": target, "protocol": "TCP"}),
    );
    let endpoints = pods.iter().map(|name| json!({"targetRef": {"name": name}}));
    let slice = json!({
        "metadata": {"labels": {"kubernetes.io/service-name": "web"}},
        "ports": ports.collect::<Vec<_>>(), "endpoints": endpoints.collect::<Vec<_>>(),
    });
    cluster.put(resources::ENDPOINT_SLICES, "shop/web-x", slice);
    cluster.put(resources::INGRESS_CLASSES, "podium", json!({"spec": {"controller": CONTROLLER}}));
    let backend = json!({"service": {"name": "web", "port": {"number": 1}}});
    cluster.put(
        resources::INGRESSES,
        "shop/web",
        json!({"spec": {"ingressClassName": "podium", "defaultBackend": backend}}),
    );
}

#[test]
fn sockets_outweigh_declared_ports() {
    let mut undeclared = listening("8080/TCP");
    undeclared["spec"]["containers"][0]["ports"] = json!([{"containerPort": 9090}]);
    let mut cluster = Fixture::with(undeclared);
    serve(&mut cluster, &[8080], &["a"]);
    assert_eq!(cluster.listed(), []);
    serve(&mut cluster, &[9090], &["a"]);
    says(
        &cluster.at("service.web"),
        Reason::PortClosed,
        "the pod listens on 8080/TCP",
        "targetPort",
    );
    assert_eq!(cluster.at("service.web").severity, Severity::Critical);
    assert_eq!(cluster.at("ingress.web").severity, Severity::Critical);
}

#[test]
fn closed_port_beside_an_open_one_matters_only_if_something_uses_it() {
    let mut cluster = Fixture::with(listening("8080/TCP"));
    serve(&mut cluster, &[8080, 8008], &["a"]);
    assert_eq!(
        cluster.listed(),
        [("service.web:closedport".to_owned(), Severity::Waiting, Reason::PortClosed)]
    );
    assert_eq!(cluster.at("service.web").severity, Severity::Fine);
    serve(&mut cluster, &[8008, 8080], &["a"]);
    says(&cluster.at("ingress.web"), Reason::PortClosed, "port 8008", "targetPort");
    assert_eq!(cluster.at("ingress.web").severity, Severity::Critical);
}

#[test]
fn selector_that_also_matches_another_workload_is_named() {
    let mut cluster = Fixture::with(listening("8080/TCP"));
    let mut exporter = listening("9100/TCP");
    exporter["metadata"]["ownerReferences"] = owned("DaemonSet", "exporter");
    cluster.put(resources::PODS, "shop/b", exporter);
    serve(&mut cluster, &[8080], &["a", "b"]);
    says(&cluster.at("service.web"), Reason::PortClosed, "also DaemonSet exporter", "selector");
    assert_eq!(cluster.at("service.web").severity, Severity::Warning);
}

#[test]
fn gateway_errors_are_reported_until_requests_succeed() {
    let mut cluster = Fixture::with(listening("8080/TCP"));
    serve(&mut cluster, &[8080], &["a"]);
    let failed = RouteResponses::AllFailed { status: "502" };
    for (responses, seconds_ago, expected) in [
        (RouteResponses::SomeFailed { status: "500" }, 3000, &[][..]),
        (failed, 2000, &[Severity::Warning]),
        (RouteResponses::SomeFailed { status: "500" }, 400, &[Severity::Waiting]),
        (failed, 300, &[Severity::Warning]),
        (RouteResponses::SomeFailed { status: "500" }, 30, &[Severity::Warning]),
        (failed, 20, &[Severity::Critical]),
        (RouteResponses::Recovered, 10, &[]),
    ] {
        cluster.event("web", GATEWAY_RESPONSES, &responses.to_string(), seconds_ago);
        let severities: Vec<_> = cluster.listed().iter().map(|listed| listed.1).collect();
        assert_eq!(severities, expected, "{responses}");
    }
}

#[test]
fn operator_decides_what_the_containers_of_its_task_mean() {
    let done = json!({"name": "main", "state": {"terminated": {"exitCode": 0}}});
    let running = json!({"name": "next", "ready": true, "state": {"running": {}}});
    let replaced = json!({"name": "sidecar", "restartCount": 1, "state": {"terminated": {"exitCode": 128, "reason": "StartError"}}});
    for (phase, second) in [("Running", running), ("Failed", replaced)] {
        let task = json!({
            "metadata": {"ownerReferences": owned("TaskRun", "build")}, "spec": {"nodeName": "n1", "restartPolicy": "Never"},
            "status": {"phase": phase, "containerStatuses": [done, second]},
        });
        let mut cluster = Fixture::new(0);
        cluster.put(resources::PODS, "shop/a", task);
        assert_eq!(cluster.listed(), [], "{phase}");
    }
}

#[test]
fn few_crashes_at_the_first_start_are_over_once_the_container_has_outlasted_them() {
    let end = json!({"exitCode": 1, "startedAt": ago(41), "finishedAt": ago(40)});
    for (restarts, expected) in [(2, Reason::Fine), (6, Reason::CrashLoop)] {
        let state = json!({"running": {"startedAt": ago(20)}});
        let settled = pod(
            &json!({"ready": true, "restartCount": restarts, "state": state, "lastState": {"terminated": end}}),
        );
        assert_eq!(Fixture::with(settled).at("deployment.web").reason, expected);
    }
}

#[test]
fn running_init_container_is_named_with_its_log() {
    let mut waiting = pod(&json!({"state": {"waiting": {"reason": "PodInitializing"}}}));
    waiting["status"]["initContainerStatuses"] =
        json!([{"name": "migrate", "ready": true, "state": {"running": {}}}]);
    let trouble = Fixture::with(waiting).at("deployment.web");
    says(&trouble, Reason::Starting, "init container migrate has not finished", "Wait");
    assert_eq!(trouble.log.unwrap().container, "migrate");
}

#[test]
fn dropped_connections_are_shown_with_the_workload() {
    let mut client = ready();
    client["metadata"]["labels"]["pod-template-hash"] = json!("1");
    let mut cluster = Fixture::with(client);
    let subject =
        json!({"apiVersion": "v1", "kind": "Pod", "namespace": "shop", "name": "a", "uid": "a"});
    let event = json!({
        "type": "Warning", "reason": CONNECTION_DROPPED, "message": "TCP port 8080", "involvedObject": subject, "lastTimestamp": ago(20),
    });
    cluster.put(resources::EVENTS, "shop/a.1", event);
    assert_eq!(cluster.listed(), [], "no policy selects the pod any more");
    let policy = json!({"spec": {"podSelector": {}, "policyTypes": ["Ingress"]}});
    cluster.put(resources::NETWORK_POLICIES, "shop/deny", policy);
    assert_eq!(
        cluster.listed(),
        [("pod.a:drops".to_owned(), Severity::Waiting, Reason::TrafficDenied)]
    );
    says(
        &cluster.at("deployment.web").related[0],
        Reason::TrafficDenied,
        "port 8080",
        "network drops",
    );
}

#[test]
fn ip_block_behind_a_masquerading_node_is_reported() {
    let mut cluster = Fixture::with(listening("8080/TCP"));
    serve(&mut cluster, &[8080], &["a"]);
    for (node, range) in [("n1", "10.244.1.0/24"), ("n2", "10.244.2.0/24"), ("n3", "10.244.3.0/24")]
    {
        cluster.node(node, &json!({"podCIDR": range}), &[]);
    }
    let mut diagnose = |block: &str, traffic_policy: &str| {
        let ports = json!([{"name": "p1", "port": 1, "targetPort": 8080}]);
        let spec = json!({"type": "NodePort", "externalTrafficPolicy": traffic_policy, "selector": {"app": "web"}, "ports": ports});
        cluster.put(resources::SERVICES, "shop/web", json!({"spec": spec}));
        let rules = json!([{"from": [{"ipBlock": {"cidr": block}}]}]);
        let policy =
            json!({"spec": {"podSelector": {}, "policyTypes": ["Ingress"], "ingress": rules}});
        cluster.put(resources::NETWORK_POLICIES, "shop/office", policy);
        cluster.at("service.web")
    };
    let next = "externalTrafficPolicy to Local";
    says(&diagnose("192.0.2.0/24", "Cluster"), Reason::TrafficDenied, "drops the clients", next);
    says(&diagnose("10.0.0.0/8", "Cluster"), Reason::TrafficDenied, "admits every client", next);
    assert_eq!(diagnose("192.0.2.0/24", "Local").reason, Reason::Fine);
}

#[test]
fn ingress_may_name_a_target_port_but_no_wildcard_path() {
    let mut cluster = Fixture::with(listening("8080/TCP"));
    serve(&mut cluster, &[8080], &["a"]);
    for (path, expected) in [("/", Reason::Fine), ("/*", Reason::Misconfigured)] {
        let backend = json!({"service": {"name": "web", "port": {"number": 8080}}});
        let rules = json!([{"http": {"paths": [{"path": path, "backend": backend}]}}]);
        let spec = json!({"ingressClassName": "podium", "rules": rules});
        cluster.put(resources::INGRESSES, "shop/web", json!({"spec": spec}));
        assert_eq!(cluster.at("ingress.web").reason, expected);
    }
}

#[test]
fn service_without_pods_is_checked_against_its_target() {
    let mut cluster = Fixture::with(listening("8080/TCP"));
    serve(&mut cluster, &[8080], &["a"]);
    for (name, expected) in [("p1", Reason::Fine), ("other", Reason::WrongTargetPort)] {
        let spec = json!({"ports": [{"name": name, "port": 1}]});
        cluster.put(resources::SERVICES, "shop/web", json!({"spec": spec}));
        assert_eq!(cluster.at("service.web").reason, expected);
    }
    for (target, expected) in [("db.example", Reason::Fine), ("192.0.2.1", Reason::Misconfigured)] {
        let spec = json!({"type": "ExternalName", "externalName": target});
        cluster.put(resources::SERVICES, "shop/db", json!({"spec": spec}));
        assert_eq!(cluster.at("service.db").reason, expected);
    }
}

#[test]
fn template_is_checked_for_addresses_units_and_unmounted_claims() {
    let address = |value: &str| json!({"containers": [{"env": [{"name": "A", "value": value}]}]});
    let claim = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    let mounted = json!([{"volumeMounts": [{"name": "data", "mountPath": "/data"}]}]);
    let with_data_at = |path: &str| {
        let mut containers = mounted.clone();
        containers[0]["env"] = json!([{"name": "DATA_DIR", "value": path}]);
        json!({"containers": containers, "volumes": claim})
    };
    for (spec, expected) in [
        (with_data_at("/data/db"), None),
        (with_data_at("/usr/share/GeoIP"), None),
        (address("http://db:5432/x"), None),
        (address("db.other:80 db:16"), None),
        (address("user@db.shop.svc:3306"), Some("has only port 5432")),
        (address("peers:8080"), None),
        (address("peers:80"), Some("is headless")),
        (
            json!({"containers": [{"resources": {"limits": {"memory": "128m"}}}]}),
            Some("thousandths"),
        ),
        (json!({"containers": mounted, "volumes": claim}), None),
        (json!({"containers": [], "volumes": claim}), Some("no container mounts")),
    ] {
        let mut cluster = Fixture::new(0);
        cluster.put(resources::SERVICES, "shop/db", json!({"spec": {"ports": [{"port": 5432}]}}));
        let peers = json!({"clusterIP": "None", "ports": [{"port": 80, "targetPort": 8080}]});
        cluster.put(resources::SERVICES, "shop/peers", json!({"spec": peers}));
        let deployment = json!({"spec": {"replicas": 0, "template": {"spec": spec}}});
        cluster.put(resources::DEPLOYMENTS, "shop/web", deployment);
        let trouble = cluster.at("deployment.web");
        let mut troubles = trouble.related.iter().chain([&trouble]);
        let mistake = troubles.find(|trouble| trouble.reason == Reason::Misconfigured);
        assert_eq!(mistake.is_some(), expected.is_some(), "{spec}");
        assert!(mistake.zip(expected).is_none_or(|(found, text)| found.cause.contains(text)));
    }
}

#[test]
fn pods_that_wait_for_their_deletion_are_mentioned() {
    for (updated, expected) in [(2, 0), (1, 1)] {
        let mut cluster = Fixture::new(0);
        let spec = json!({"replicas": 0, "updateStrategy": {"type": "OnDelete"}});
        let status = json!({"replicas": 2, "updatedReplicas": updated});
        cluster.put(resources::STATEFUL_SETS, "shop/db", json!({"spec": spec, "status": status}));
        let listed = cluster.listed();
        assert_eq!(listed.iter().filter(|entry| entry.2 == Reason::Paused).count(), expected);
    }
}

#[test]
fn policy_that_may_be_intended_is_a_warning_once_it_drops_a_connection() {
    let nobody = json!([{"from": [{"podSelector": {"matchLabels": {"app": "none"}}}]}]);
    let ingress = json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": nobody});
    let egress = json!({"podSelector": {}, "policyTypes": ["Egress"]});
    let incoming = DroppedConnection::Ingress { protocol: "TCP", port: "8080" };
    let query = DroppedConnection::Egress { protocol: "UDP", port: "53" };
    let other_port = DroppedConnection::Ingress { protocol: "TCP", port: "9100" };
    for (spec, name, drop) in
        [(ingress, "service.web", incoming), (egress, "networkpolicy.p", query)]
    {
        let mut client = listening("8080/TCP");
        client["spec"]["dnsPolicy"] = json!("ClusterFirst");
        let mut cluster = Fixture::with(client);
        serve(&mut cluster, &[8080], &["a"]);
        cluster.put(resources::NETWORK_POLICIES, "shop/p", json!({"spec": spec}));
        cluster.event("a", CONNECTION_DROPPED, &other_port.to_string(), 10);
        assert_eq!(cluster.at(name).severity, Severity::Waiting, "{name}");
        cluster.event("a", CONNECTION_DROPPED, &drop.to_string(), 1800);
        assert!(cluster.at(name).severity < Severity::Waiting, "{name}");
    }
}

#[test]
fn sidecar_that_keeps_a_pod_from_finishing_becomes_a_warning() {
    for (seconds_ago, expected) in [(60, Severity::Waiting), (1800, Severity::Warning)] {
        let end = json!({"exitCode": 0, "finishedAt": ago(seconds_ago)});
        let statuses = json!([
            {"name": "main", "state": {"terminated": end}},
            {"name": "proxy", "ready": true, "state": {"running": {}}},
        ]);
        let status = json!({"phase": "Running", "containerStatuses": statuses});
        let mut cluster = Fixture::new(0);
        let spec = json!({"nodeName": "n1", "restartPolicy": "Never"});
        cluster.put(resources::PODS, "shop/a", json!({"spec": spec, "status": status}));
        assert_eq!(cluster.at("pod.a").severity, expected);
    }
}

#[test]
fn files_beside_an_empty_claim_are_a_warning_while_they_change() {
    let diagnose = |message: DataOutside<'_>| {
        let mut pod = ready();
        let outside = condition(DATA_OUTSIDE_VOLUME, "True", &message.to_string());
        pod["status"]["conditions"] = json!([condition("Ready", "True", ""), outside]);
        Fixture::with(pod).at("deployment.web")
    };
    let (claim, container, directory) = ("ledger", "main", "/app/data");
    let next = "`kubectl cp a:/app/data ./saved -c main -n shop`";
    let written = diagnose(DataOutside::Written { claim, container, directory });
    assert_eq!(written.severity, Severity::Fine);
    says(&written.related[0], Reason::DataOutsideVolume, "PVC ledger is empty", next);
    let growing = diagnose(DataOutside::Growing { claim, container, directory });
    assert_eq!(growing.severity, Severity::Warning);
    says(&growing, Reason::DataOutsideVolume, "keeps writing files to /app/data", next);
}

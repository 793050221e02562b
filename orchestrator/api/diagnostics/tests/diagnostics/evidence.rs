//! Tests of the evidence for unknown causes, of what the diagnosis of one object includes, and of acknowledgements.

use podium_diagnostics::{LogSource, Reason, Severity};
use podium_types::kind::resources;
use podium_types::problem::ACKNOWLEDGED;
use serde_json::{Value, json};

use crate::fixture::{Fixture, NO_TAG, ago, owned, pod, ready, says, unpulled};

fn crashing() -> Value {
    let end = json!({"exitCode": 1, "startedAt": ago(30), "finishedAt": ago(3)});
    pod(
        &json!({"restartCount": 2, "state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": end}}),
    )
}

fn put_revision(
    cluster: &mut Fixture,
    name: &str,
    revision: &str,
    ready_pods: u32,
    container: &Value,
) {
    let metadata = json!({"ownerReferences": owned("Deployment", "web"), "annotations": {"deployment.kubernetes.io/revision": revision}});
    let template = json!({"metadata": {"labels": {"pod-template-hash": name}}, "spec": {"containers": [container]}});
    let set = json!({"metadata": metadata, "spec": {"template": template}, "status": {"readyReplicas": ready_pods}});
    cluster.put(resources::REPLICA_SETS, &format!("shop/{name}"), set);
}

#[test]
fn crash_comes_with_its_log_and_the_changes_since_the_last_healthy_revision() {
    let mut cluster = Fixture::with(crashing());
    let container = |image, host| json!({"name": "main", "image": image, "env": [{"name": "DB", "value": host}]});
    put_revision(&mut cluster, "web-good", "1", 1, &container("shop:1", "db"));
    put_revision(&mut cluster, "web-bad", "2", 0, &container("shop:1", "dbb"));
    put_revision(&mut cluster, "web-1", "3", 0, &container("shop:2", "dbb"));
    for name in ["deployment.web", "pod.a"] {
        assert_eq!(
            cluster.at(name).log,
            Some(LogSource { pod: "a".into(), container: "main".into(), is_previous: false })
        );
    }
    assert_eq!(
        cluster.at("deployment.web").changes,
        [
            r#"since revision 1, containers[main].env[DB].value has changed from "db" to "dbb""#,
            r#"since revision 1, containers[main].image has changed from "shop:1" to "shop:2""#,
        ]
    );
}

#[test]
fn one_object_shows_what_the_list_knows_of_it() {
    let mut cluster = Fixture::with(crashing());
    let container = json!({"name": "main", "volumeMounts": [{"name": "v", "mountPath": "/a", "subPath": "a.yaml"}]});
    let spec = json!({"containers": [container], "volumes": [{"name": "v", "secret": {"secretName": "conf"}}]});
    let template = json!({"metadata": {"labels": {"app": "web"}}, "spec": spec});
    cluster.put(
        resources::DEPLOYMENTS,
        "shop/web",
        json!({"spec": {"replicas": 1, "template": template}}),
    );
    cluster.put(resources::SECRETS, "shop/conf", json!({"data": {"a.yml": ""}}));
    cluster.put(resources::SERVICES, "shop/web", json!({"spec": {"selector": {"app": "web"}}}));
    let binding = json!({"roleRef": {"kind": "Role", "name": "absent"}, "subjects": [{"kind": "ServiceAccount", "name": "default"}]});
    cluster.put(resources::ROLE_BINDINGS, "shop/b", binding);
    let trouble = cluster.at("deployment.web");
    let related: Vec<_> = trouble.related.iter().map(|related| related.reason).collect();
    assert_eq!(
        (trouble.reason, &related[..]),
        (Reason::CrashLoop, &[Reason::Misconfigured, Reason::BindingBroken][..])
    );
    assert_eq!(trouble.also_affects, [cluster.at("service.web").subject]);
    let of_tenant = cluster.tenant().at("shop", "deployment.web").unwrap();
    assert_eq!(of_tenant.related.len(), 1, "the role `view` may not read RoleBindings");
}

#[test]
fn acknowledged_warning_returns_when_it_becomes_an_outage() {
    for (annotation, has_ready_pod, expected) in [
        ("CrashLoop", true, Severity::Warning),
        ("CrashLoop, imagenotfound", true, Severity::Waiting),
        ("ImageNotFound", false, Severity::Critical),
        ("ImageNotFound=Critical", false, Severity::Waiting),
    ] {
        let mut cluster = Fixture::with(unpulled(NO_TAG));
        if has_ready_pod {
            cluster.put(resources::PODS, "shop/b", ready());
        }
        let deployment = json!({"metadata": {"annotations": {ACKNOWLEDGED: annotation}}, "spec": {"replicas": 2}});
        cluster.put(resources::DEPLOYMENTS, "shop/web", deployment);
        let trouble = cluster.at("deployment.web");
        assert_eq!(
            (trouble.severity, trouble.is_acknowledged),
            (expected, expected == Severity::Waiting),
            "{annotation}"
        );
        assert_eq!(cluster.listed()[0].1, expected);
    }
}

#[test]
fn operator_warning_about_a_custom_resource_is_listed_while_it_recurs() {
    let mut cluster = Fixture::with(ready());
    for (seconds_ago, expected) in [(1000, 0), (10, 1)] {
        let subject = json!({"apiVersion": "example.org/v1", "kind": "Certificate", "namespace": "shop", "name": "tls"});
        let event = json!({"type": "Warning", "reason": "NoIssuer", "involvedObject": subject, "lastTimestamp": ago(seconds_ago)});
        cluster.put(resources::EVENTS, "shop/tls.1", event);
        assert_eq!(cluster.listed().len(), expected);
    }
    says(&cluster.at("certificate.tls"), Reason::WarningEvents, "NoIssuer", "kubectl events");
}

#[test]
fn configuration_that_changed_after_the_start_is_mentioned() {
    let mut running = ready();
    running["spec"]["containers"][0]["envFrom"] = json!([{"configMapRef": {"name": "conf"}}]);
    running["status"]["containerStatuses"][0]["restartCount"] = json!(0);
    let mut cluster = Fixture::with(running);
    for (seconds_ago, expected) in [(200, &[][..]), (50, &[Reason::ConfigOutdated])] {
        let metadata = json!({"creationTimestamp": ago(300), "managedFields": [{"manager": "kubectl", "time": ago(seconds_ago)}]});
        cluster.put(resources::CONFIG_MAPS, "shop/conf", json!({"metadata": metadata}));
        let trouble = cluster.at("deployment.web");
        assert_eq!(trouble.severity, Severity::Fine);
        assert_eq!(
            trouble.related.iter().map(|related| related.reason).collect::<Vec<_>>(),
            expected
        );
    }
}

#[test]
fn stuck_job_that_blocks_its_cron_job_is_named() {
    let mut cluster = Fixture::new(0);
    let mut stuck = unpulled(NO_TAG);
    stuck["metadata"]["ownerReferences"] = owned("Job", "backup-1");
    cluster.put(resources::PODS, "shop/a", stuck);
    cluster.put(
        resources::JOBS,
        "shop/backup-1",
        json!({"metadata": {"ownerReferences": owned("CronJob", "backup")}}),
    );
    cluster.put(
        resources::CRON_JOBS,
        "shop/backup",
        json!({"spec": {"schedule": "* * * * *", "concurrencyPolicy": "Forbid"}}),
    );
    says(
        &cluster.at("cronjob.backup").related[0],
        Reason::RunsSkipped,
        "Forbid",
        "delete job backup-1 -n shop",
    );
}

#[test]
fn binding_that_names_a_used_account_in_another_namespace_is_a_warning() {
    let mut running = ready();
    running["spec"]["serviceAccountName"] = json!("robot");
    let subjects = json!([{"kind": "ServiceAccount", "namespace": "other", "name": "robot"}]);
    let binding = json!({"roleRef": {"kind": "ClusterRole", "name": "view"}, "subjects": subjects});
    for (resource, path) in
        [(resources::ROLE_BINDINGS, "shop/b"), (resources::CLUSTER_ROLE_BINDINGS, "b")]
    {
        let mut cluster = Fixture::with(running.clone());
        cluster.put(resources::CLUSTER_ROLES, "view", json!({}));
        cluster.put(resource, path, binding.clone());
        assert!(
            cluster.listed().iter().all(|listed| listed.1 == Severity::Waiting),
            "the account may be optional"
        );
        cluster.put(resources::SERVICE_ACCOUNTS, "shop/robot", json!({}));
        let [(_, severity, reason)] = cluster.listed()[..] else {
            panic!("{:?}", cluster.listed())
        };
        assert_eq!((severity, reason), (Severity::Warning, Reason::BindingBroken));
    }
}

#[test]
fn binding_for_an_account_that_no_pod_uses_is_mentioned() {
    for (account, expected) in [("robot", 0), ("default", 1)] {
        let mut running = ready();
        running["spec"]["serviceAccountName"] = json!(account);
        let mut cluster = Fixture::with(running);
        cluster.put(resources::CLUSTER_ROLES, "view", json!({}));
        cluster.put(resources::SERVICE_ACCOUNTS, "shop/robot", json!({}));
        let subjects = json!([{"kind": "ServiceAccount", "name": "robot"}]);
        cluster.put(
            resources::ROLE_BINDINGS,
            "shop/b",
            json!({"roleRef": {"kind": "ClusterRole", "name": "view"}, "subjects": subjects}),
        );
        assert_eq!(cluster.listed().len(), expected, "{account}");
    }
}

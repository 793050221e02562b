//! Validation tests for workloads.

use serde_json::{Value, json};

use super::{container, create_errors, deployment, pod, update_errors};
use crate::resource::of;

fn job(mut spec: Value) -> Value {
    spec["template"]["spec"]["containers"] = json!([{"name": "c", "image": "i:1"}]);
    spec["template"]["spec"]["restartPolicy"] = json!("Never");
    pod(spec)
}

fn fields(lines: &[String]) -> String {
    lines.iter().filter_map(|line| line.split(':').next()).collect::<Vec<_>>().join(" ")
}

#[test]
fn workload_validation_names_the_invalid_field() {
    let rolling = |bounds: Value| deployment(json!({"updateStrategy": {"rollingUpdate": bounds}}));
    let cron = |schedule: &str, zone: &str, spec: Value| {
        pod(
            json!({"schedule": schedule, "timeZone": zone, "jobTemplate": {"spec": job(spec)["spec"]}}),
        )
    };
    let rule = json!({"action": "FailIndex", "onExitCodes": {"operator": "In", "values": [1]}});
    let beyond = json!({"completionMode": "Indexed", "successPolicy": {"rules": [{"succeededIndexes": "1"}]}});
    let lasting = json!({"template": deployment(json!({}))["spec"]["template"]});
    let hashless = json!({"matchExpressions": [{"key": "controller-revision-hash", "operator": "DoesNotExist"}]});
    let signal = |name: &str| container(json!({"lifecycle": {"stopSignal": name}}));
    for (kind, object, named) in [
        (
            "StatefulSet",
            deployment(json!({"volumeClaimTemplates": [{}]})),
            "spec.volumeClaimTemplates[0].metadata.name spec.volumeClaimTemplates[0].spec.accessModes \
             spec.volumeClaimTemplates[0].spec.resources[storage]",
        ),
        ("StatefulSet", deployment(json!({"serviceName": "A"})), "spec.serviceName"),
        (
            "StatefulSet",
            rolling(json!({"maxUnavailable": 0})),
            "spec.updateStrategy.rollingUpdate.maxUnavailable",
        ),
        (
            "DaemonSet",
            rolling(json!({"maxSurge": 1})),
            "spec.updateStrategy.rollingUpdate.maxSurge",
        ),
        ("DaemonSet", deployment(json!({"selector": hashless})), "spec.selector"),
        ("ReplicationController", pod(json!({})), "spec.selector spec.template"),
        ("Job", pod(lasting), "spec.template.spec.restartPolicy"),
        ("Job", job(json!({"completionMode": "Indexed", "parallelism": 2})), "spec.completions"),
        ("Job", job(json!({"backoffLimitPerIndex": 1})), "spec.backoffLimitPerIndex"),
        (
            "Job",
            job(json!({"podFailurePolicy": {"rules": [rule]}})),
            "spec.podFailurePolicy.rules[0].action",
        ),
        ("Job", job(beyond), "spec.successPolicy.rules[0].succeededIndexes"),
        ("CronJob", cron("@daily", "Asia/Tokyo", json!({})), ""),
        ("CronJob", cron("daily", "UTC", json!({})), "spec.schedule"),
        ("CronJob", cron("@daily", "Mars", json!({})), "spec.timeZone"),
        (
            "CronJob",
            cron("@daily", "UTC", json!({"parallelism": -1})),
            "spec.jobTemplate.spec.parallelism",
        ),
        ("Pod", signal("SIGRTMIN+3"), ""),
        ("Pod", signal("SIGH"), "spec.containers[0].lifecycle.stopSignal"),
    ] {
        assert_eq!(fields(&create_errors(of(kind), object)), named, "{kind}");
    }
}

#[test]
fn job_node_selector_is_mutable_only_while_suspended() {
    for (suspend, named) in [(true, ""), (false, "spec.template")] {
        let moved = job(json!({"template": {"spec": {"nodeSelector": {"a": "b"}}}}));
        assert_eq!(
            fields(&update_errors(of("Job"), moved, job(json!({"suspend": suspend})))),
            named
        );
    }
}

#[test]
fn pod_level_resources_and_huge_pages_are_validated() {
    let none = || json!({});
    let pages = |amount: &str| json!({"limits": {"cpu": "1", "hugepages-2Mi": amount}});
    let cpu = |list: &str, amount: &str| json!({list: {"cpu": amount}});
    for (of_pod, of_container, invalid) in [
        (cpu("limits", "2"), cpu("limits", "1"), ""),
        (pages("4Mi"), pages("2Mi"), ""),
        (cpu("requests", "1"), cpu("requests", "2"), "spec.resources.requests[cpu]"),
        (cpu("limits", "1"), cpu("requests", "2"), "spec.resources.requests[cpu]"),
        (json!({"requests": {"a.b/c": "1"}}), none(), "spec.resources.requests[a.b/c]"),
        (none(), pages("3Mi"), "spec.containers[0].resources.limits[hugepages-2Mi]"),
        (none(), json!({"limits": {"hugepages-2Mi": "2Mi"}}), "spec.containers[0].resources"),
    ] {
        let mut object = container(json!({"resources": of_container}));
        object["spec"]["resources"] = of_pod;
        assert_eq!(fields(&create_errors(of("Pod"), object)), invalid);
    }
}

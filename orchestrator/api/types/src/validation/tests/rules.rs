//! Runs the cases in `rules.txt`. Every rejected case also checks that a stored object with the same error is not
//! stranded.

use serde_json::{Value, json};

use super::{container, deployment, of, prepared, service};
use crate::strategy;
use crate::validation::{Cause, Write};

fn valid(kind: &str) -> Value {
    let mut object = match kind {
        "Pod" => container(json!({})),
        "Deployment" | "StatefulSet" => deployment(json!({})),
        "Service" => service(json!({"ports": [{"port": 80}]})),
        "Job" => json!({"spec": {"template": container(json!({}))}}),
        "PersistentVolumeClaim" => {
            json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}}})
        }
        _ => json!({}),
    };
    if kind == "Job" {
        object["spec"]["template"]["spec"]["restartPolicy"] = json!("Never");
    }
    object["metadata"] = json!({"name": "x", "uid": "1"});
    if of(kind).namespaced() {
        object["metadata"]["namespace"] = json!("default");
    }
    object
}

fn changed(mut object: Value, change: &str) -> Value {
    let (path, value) = change.split_once('=').expect("path=value");
    let path = path.replace("CONTAINER", "spec.containers.0");
    *path.split('.').fold(&mut object, |parent, name| match name.parse::<usize>() {
        Ok(index) => &mut parent[index],
        Err(_) => &mut parent[name],
    }) = serde_json::from_str(value).expect(change);
    object
}

#[test]
fn validation_cases_give_the_expected_result_and_stored_objects_stay_updatable() {
    let mut failures = Vec::new();
    for line in concat!(include_str!("rules.txt"), include_str!("rules_of_groups.txt"))
        .lines()
        .filter(|it| !it.is_empty() && !it.starts_with('#'))
    {
        let words: Vec<_> = line.split(" | ").collect();
        let [kind, operation, setup @ .., change, expected] = &words[..] else { panic!("{line}") };
        let (resource, part) = (of(kind), (*operation == "status").then_some("status"));
        let base = setup.iter().fold(valid(kind), |object, change| changed(object, change));
        let old = (*operation != "create").then(|| prepared(resource, base.clone()));
        let update = |old: &Value, change: &str| {
            let mut new = changed(old.clone(), change);
            resource.rules().set_defaults(&mut new);
            strategy::prepare_update(&resource.definition, &mut new, old, part);
            new
        };
        let new = match &old {
            Some(old) => update(old, change),
            None => prepared(resource, changed(base, change)),
        };
        let write = Write { resource, part, old: old.as_ref(), is_from_cluster: false };
        let verdict = describe(write.validate(&new));
        if !verdict.starts_with(expected) {
            failures.push(format!("{line}\n  got {verdict}"));
        }
        let annotated = update(&new, r#"metadata.annotations.note="a""#);
        let kept = Write { old: Some(&new), ..write }.validate(&annotated);
        if kept.is_err() {
            failures.push(format!("{line}\n  stranded: {}", describe(kept)));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn pod_cidr_of_a_node_stored_without_pod_cidrs_is_immutable() {
    let resource = of("Node");
    let old = changed(valid("Node"), r#"spec.podCIDR="10.0.0.0/24""#);
    for (range, expected) in [("10.0.0.0/24", "ok"), ("10.0.1.0/24", "spec.podCIDRs: Forbidden")] {
        let mut new = changed(old.clone(), &format!("spec.podCIDR={range:?}"));
        resource.rules().set_defaults(&mut new);
        let write = Write { resource, part: None, old: Some(&old), is_from_cluster: false };
        let verdict = describe(write.validate(&new));
        assert!(verdict.starts_with(expected), "{verdict}");
    }
}

fn describe(result: Result<Vec<String>, Vec<Cause>>) -> String {
    let text = match result {
        Ok(warnings) => warnings.first().map_or("ok".to_owned(), |it| format!("warning {it}")),
        Err(causes) => causes[0].to_string(),
    };
    text.replace("spec.containers[0]", "CONTAINER")
}

#[test]
fn new_pod_gets_scheduling_gated_condition_and_match_label_keys_are_resolved() {
    let mut pod = valid("Pod");
    pod["metadata"]["labels"] = json!({"a": "b"});
    pod["spec"]["schedulingGates"] = json!([{"name": "wait"}]);
    pod["spec"]["topologySpreadConstraints"] =
        json!([{"labelSelector": {}, "matchLabelKeys": ["a", "absent"]}]);
    let pod = prepared(of("Pod"), pod);
    assert_eq!(pod["status"]["conditions"][0]["reason"], "SchedulingGated");
    assert_eq!(
        pod["spec"]["topologySpreadConstraints"][0]["labelSelector"]["matchExpressions"],
        json!([{"key": "a", "operator": "In", "values": ["b"]}])
    );
}

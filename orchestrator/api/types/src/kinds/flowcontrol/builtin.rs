//! The default FlowSchemas and PriorityLevelConfigurations, and validation shared by both kinds.
//!
//! `exempt` and `catch-all` are mandatory and immutable, as in Kubernetes. The others use Kubernetes' names and values
//! and may be changed by an administrator. The defaults for components that run in the same process as Podium's API
//! server, such as the controllers, are omitted.

use serde_json::{Value, json};

use super::{flow_schema, priority_level};
use crate::ObjectKey;
use crate::object::{self, list_at};
use crate::validation::{Path, Report, text};

/// The name of the FlowSchema and priority level for administrators.
pub const EXEMPT: &str = "exempt";
/// The name of the FlowSchema and priority level for otherwise unmatched requests.
pub const CATCH_ALL: &str = "catch-all";

const API_VERSION: &str = "flowcontrol.apiserver.k8s.io/v1";

/// All default objects with their keys, priority levels first.
#[must_use]
pub fn objects() -> Vec<(ObjectKey, Value)> {
    let levels = levels().map(|level| (object::key_of(priority_level::RESOURCE, &level), level));
    let schemas = schemas().map(|schema| (object::key_of(flow_schema::RESOURCE, &schema), schema));
    levels.into_iter().chain(schemas).collect()
}

/// Whether the FlowSchema and priority level with this name are mandatory, and so cannot be changed.
#[must_use]
pub fn is_mandatory(name: &str) -> bool {
    [EXEMPT, CATCH_ALL].contains(&name)
}

/// The default PriorityLevelConfigurations.
pub(super) fn levels() -> [Value; 6] {
    let level = |name: &str, spec: Value| json!({"apiVersion": API_VERSION, "kind": "PriorityLevelConfiguration", "metadata": {"name": name}, "spec": spec});
    let limited = |name, shares: u8, lendable: u8, response: Value| {
        let limited = json!({"nominalConcurrencyShares": shares, "lendablePercent": lendable, "limitResponse": response});
        level(name, json!({"type": "Limited", "limited": limited}))
    };
    let queue = |queues: u8, hand_size: u8| json!({"type": "Queue", "queuing": {"queues": queues, "handSize": hand_size, "queueLengthLimit": 50}});
    let exempt = json!({"nominalConcurrencyShares": 0, "lendablePercent": 0});
    [
        level(EXEMPT, json!({"type": "Exempt", "exempt": exempt})),
        limited(CATCH_ALL, 5, 0, json!({"type": "Reject"})),
        limited("system", 30, 33, queue(64, 6)),
        limited("leader-election", 10, 0, queue(16, 4)),
        limited("workload-low", 100, 90, queue(128, 6)),
        limited("global-default", 20, 50, queue(128, 6)),
    ]
}

/// The default FlowSchemas.
pub(super) fn schemas() -> [Value; 6] {
    let group = |name: &&str| json!({"kind": "Group", "group": {"name": name}});
    let match_all = |groups: &[&str]| {
        json!({
            "subjects": groups.iter().map(group).collect::<Value>(),
            "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "clusterScope": true, "namespaces": ["*"]}],
            "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
        })
    };
    let leases = json!({
        "subjects": [group(&"system:serviceaccounts")],
        "resourceRules": [{
            "verbs": ["get", "create", "update"], "apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "namespaces": ["*"],
        }],
    });
    let all_users = ["system:unauthenticated", "system:authenticated"];
    [
        schema(EXEMPT, EXEMPT, 1, &match_all(&["system:masters"])),
        schema("workload-leader-election", "leader-election", 200, &leases),
        schema("system-nodes", "system", 500, &match_all(&["system:nodes"])),
        schema("service-accounts", "workload-low", 9000, &match_all(&["system:serviceaccounts"])),
        schema("global-default", "global-default", 9900, &match_all(&all_users)),
        schema(CATCH_ALL, CATCH_ALL, 10_000, &match_all(&all_users)),
    ]
}

fn schema(name: &str, level: &str, precedence: u16, rule: &Value) -> Value {
    let mut spec = json!({"priorityLevelConfiguration": {"name": level}, "matchingPrecedence": precedence, "rules": [rule]});
    if name != EXEMPT {
        spec["distinguisherMethod"] = json!({"type": "ByUser"});
    }
    json!({"apiVersion": API_VERSION, "kind": "FlowSchema", "metadata": {"name": name}, "spec": spec})
}

/// If the object has the name of a mandatory object in `defaults`, requires it to have that object's spec.
pub(super) fn check_fixed(report: &mut Report, object: &Value, defaults: &[Value]) {
    let name = object::name(object);
    if defaults
        .iter()
        .any(|default| object::name(default) == name && default["spec"] != object["spec"])
    {
        let detail = format!("spec of '{name}' must equal the fixed value");
        report.invalid(&Path::Root.child("spec"), object["spec"].clone(), &detail);
    }
}

/// Requires unique condition types.
pub(super) fn check_conditions(report: &mut Report, object: &Value) {
    let status = Path::Root.child("status");
    let path = status.child("conditions");
    let mut seen = std::collections::BTreeSet::new();
    for (index, condition) in list_at(object, &["status", "conditions"]).iter().enumerate() {
        match text(condition, "type") {
            "" => report.required(&path.index(index).child("type"), "must not be empty"),
            name if !seen.insert(name) => report.duplicate(&path.index(index).child("type"), name),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{kinds, validation};

    /// Returns the invalid fields of a default object with `value` at `pointer`, optionally renamed to `mine`.
    fn invalid_fields(index: usize, is_mine: bool, pointer: &str, value: Value) -> Vec<String> {
        let (key, mut object) = objects().swap_remove(index);
        if is_mine {
            object["metadata"]["name"] = json!("mine");
        }
        *object.pointer_mut(pointer).expect("a field") = value;
        let definition = &kinds::stored(&key.resource).expect("served").definition;
        definition.rules.set_defaults(&mut object);
        validation::create(definition, &object).into_iter().map(|cause| cause.field).collect()
    }

    #[test]
    fn default_flow_control_objects_are_valid_and_defaulted() {
        for (key, object) in objects() {
            let definition = &kinds::stored(&key.resource).expect("served").definition;
            let mut defaulted = object.clone();
            definition.rules.set_defaults(&mut defaulted);
            assert_eq!(defaulted, object);
            assert_eq!(validation::create(definition, &object), [], "{key}");
        }
    }

    #[test]
    fn mandatory_objects_are_immutable_except_exempt_shares() {
        assert_eq!(invalid_fields(1, false, "/spec/limited/lendablePercent", json!(1)), ["spec"]);
        assert_eq!(invalid_fields(11, false, "/spec/matchingPrecedence", json!(9)), ["spec"]);
        assert_eq!(invalid_fields(0, false, "/spec/exempt/lendablePercent", json!(1)), [""; 0]);
        assert_eq!(
            invalid_fields(0, true, "/spec/exempt/lendablePercent", json!(1)),
            ["spec.type"]
        );
        assert_eq!(invalid_fields(10, false, "/spec/matchingPrecedence", json!(9)), [""; 0]);
    }

    #[test]
    fn flow_control_validation_names_the_invalid_field() {
        let queuing = "/spec/limited/limitResponse/queuing";
        let rule = "/spec/rules/0";
        for (index, place, field, value, named) in [
            (2, queuing, "/handSize", json!(65), "queuing.handSize"),
            (2, queuing, "/handSize", json!(11), "queuing.handSize"),
            (2, queuing, "/queueLengthLimit", json!(-1), "queuing.queueLengthLimit"),
            (2, queuing, "", Value::Null, "limitResponse.queuing"),
            (2, "/spec/limited", "/limitResponse/type", json!("Reject"), "limitResponse.queuing"),
            (2, "/spec/limited", "/lendablePercent", json!(101), "lendablePercent"),
            (2, "/spec/limited", "", Value::Null, "spec.limited"),
            (8, "/spec", "/matchingPrecedence", json!(1), "matchingPrecedence"),
            (8, "/spec", "/matchingPrecedence", json!(10_001), "matchingPrecedence"),
            (8, "/spec", "/distinguisherMethod/type", json!("ByMood"), "distinguisherMethod.type"),
            (8, rule, "/subjects", json!([]), "subjects"),
            (8, rule, "/subjects/0/group", Value::Null, "subjects[0].group"),
            (8, rule, "/resourceRules/0/verbs", json!(["*", "get"]), "verbs"),
            (8, rule, "/resourceRules/0/verbs", json!(["fly"]), "verbs"),
            (8, rule, "/resourceRules/0/namespaces", json!(["A"]), "namespaces[0]"),
            (8, rule, "/nonResourceRules/0/nonResourceURLs", json!(["/a*"]), "nonResourceURLs[0]"),
            (7, rule, "/resourceRules/0/namespaces", json!([]), "namespaces"),
        ] {
            let found = invalid_fields(index, true, &format!("{place}{field}"), value);
            assert!(found.len() == 1 && found[0].ends_with(named), "{named}: {found:?}");
        }
    }
}

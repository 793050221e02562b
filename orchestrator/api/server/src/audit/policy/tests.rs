use serde_json::{Value, json};

use super::*;
use crate::request_info::ServedBy;

/// Parses a request written as `get /version` or `get GROUP RESOURCE SUBRESOURCE NAMESPACE NAME`. A dash stands for an
/// empty field.
fn asked(text: &str) -> RequestInfo {
    let word = |word: &str| if word == "-" { String::new() } else { word.to_owned() };
    let mut words = text.split(' ').map(word);
    let mut next = || words.next().expect("a word");
    let (verb, first) = (next(), next());
    if first.starts_with('/') {
        return RequestInfo { verb, path: first, object: None, served_by: ServedBy::This };
    }
    let (resource, subresource, namespace, name) = (next(), next(), next(), next());
    let object =
        Object { api_group: first, resource, subresource, namespace, name, ..Object::default() };
    RequestInfo { verb, path: String::new(), object: Some(object), served_by: ServedBy::This }
}

fn policy(policy: Value) -> Policy {
    serde_json::from_value(policy).expect("a policy")
}

#[test]
fn rules_match_as_in_kubernetes() {
    let anna = User::authenticated("anna", ["team".to_owned()]);
    let of = |resources: &str| json!({"resources": [{"resources": [resources]}]});
    let named = json!({"resources": [{"resources": ["pods"], "resourceNames": ["p"]}]});
    let (pod, log, scale) =
        ("get - pods - a p", "get - pods log a p", "get apps deployments scale a d");
    let all = [pod, log, scale, "delete - nodes - - n", "get /healthz/ping"];
    for (mut rule, expected) in [
        (json!({}), "11111"),
        (json!({"users": ["bob", "anna"], "userGroups": ["team"]}), "11111"),
        (json!({"users": ["bob"]}), "00000"),
        (json!({"userGroups": ["others"]}), "00000"),
        (json!({"verbs": ["delete"]}), "00010"),
        (json!({"namespaces": ["a"]}), "11100"),
        (json!({"namespaces": [""]}), "00010"),
        (json!({"resources": [{"group": "apps"}]}), "00100"),
        (json!({"resources": [{"group": "*", "resources": ["*/scale"]}]}), "00100"),
        (of("pods"), "10000"),
        (of("pods/log"), "01000"),
        (of("pods/*"), "11000"),
        (of("*"), "11010"),
        (named, "10000"),
        (json!({"resources": [{"resources": ["*"], "resourceNames": ["n"]}]}), "00010"),
        (json!({"nonResourceURLs": ["*"]}), "00001"),
        (json!({"nonResourceURLs": ["/healthz*"]}), "00001"),
        (json!({"nonResourceURLs": ["/healthz"]}), "00000"),
    ] {
        rule["level"] = json!("Metadata");
        let policy = policy(json!({"rules": [rule]}));
        let fits =
            |text| if policy.evaluate(Some(&anna), &asked(text)).is_some() { '1' } else { '0' };
        assert_eq!(all.into_iter().map(fits).collect::<String>(), expected, "{rule}");
    }
}

#[test]
fn first_matching_rule_wins_and_inherits_policy_omissions() {
    let policy = policy(
        json!({"omitStages": ["RequestReceived"], "omitManagedFields": true, "rules": [
            {"level": "None", "users": ["admin"]},
            {"level": "Request", "verbs": ["get"], "omitStages": ["ResponseStarted"], "omitManagedFields": false},
            {"level": "RequestResponse"},
        ]}),
    );
    assert_eq!(policy.evaluate(Some(&User::admin()), &asked("get /version")), None);
    let omitted = vec![Stage::RequestReceived, Stage::ResponseStarted];
    let second = AuditDecision { level: Level::Request, omitted, omits_managed_fields: false };
    assert_eq!(policy.evaluate(None, &asked("get /version")), Some(second));
    let omitted = vec![Stage::RequestReceived];
    let third =
        AuditDecision { level: Level::RequestResponse, omitted, omits_managed_fields: true };
    assert_eq!(policy.evaluate(None, &asked("post /version")), Some(third));
}

//! Tests of the decoder, and of the answers that all readers share.

use podium_types::kind::resources;
use podium_types::time::LATEST;
use serde_json::json;

use crate::decode::{remove_padding, to_camel_case};
use crate::route::RuleSpec;
use crate::{Claim, Machine, Pod, Service, check, decode, decode_at, decode_lossy, deserialize};

/// Fields of the Gateway API's experimental channel, which the bundled CRDs lack.
const EXPERIMENTAL_FIELDS: [&str; 6] = [
    "allowedHeaders",
    "allowedResponseHeaders",
    "externalAuth",
    "forwardBody",
    "retry",
    "sessionPersistence",
];

#[test]
fn field_of_another_type_is_reported_with_its_path() {
    for (pod, path) in [
        (json!([]), ""),
        (json!({"spec": "none"}), "spec"),
        (json!({"spec": {"hostNetwork": "yes"}}), "spec.hostNetwork"),
        (json!({"spec": {"volumes": {}}}), "spec.volumes"),
        (json!({"metadata": {"labels": {"app": 1}}}), "metadata.labels.app"),
        (json!({"status": {"podIPs": [null, {"ip": 1}, 2]}}), "status.podIPs[1].ip"),
        (json!({"status": {"conditions": [{"type": true}]}}), "status.conditions[0].type"),
        (
            json!({"spec": {"containers": [{"ports": [{"hostPort": 65536}]}]}, "status": 1}),
            "spec.containers[0].ports[0].hostPort",
        ),
    ] {
        assert_eq!(decode::<Pod>(&pod).unwrap_err().path(), path);
        assert_eq!(check(&resources::PODS, &pod).unwrap_err().path(), path);
    }
}

#[test]
fn path_starts_at_the_object_for_a_part_and_for_a_nested_view() {
    let redirect = json!({"requestRedirect": {"path": {"type": 1}}});
    let route = json!({"spec": {"rules": [{"filters": [redirect]}]}});
    assert_eq!(
        decode_at::<Vec<RuleSpec>>(&route, &["spec", "rules"]).unwrap_err().to_string(),
        "spec.rules[0].filters[0].requestRedirect.path.type: invalid type: integer `1`, expected a string"
    );
    let services = deserialize::<Vec<Service>>(&json!([{"spec": {"ports": [{"port": "http"}]}}]));
    assert!(services.unwrap_err().to_string().starts_with("spec.ports[0].port: invalid type"));
}

#[test]
fn lossy_view_keeps_the_fields_that_fit() {
    let condition = json!({"type": "Ready", "status": "True", "message": null, "lastTransitionTime": "9999-12-31T23:59:59Z"});
    let pod: Pod = decode_lossy(&json!({
        "spec": {"containers": null, "hostNetwork": "yes", "nodeName": "n1", "unknown": 1},
        "status": {"conditions": [7, condition], "startTime": 5},
    }));
    assert!(pod.spec.containers.is_empty() && !pod.spec.host_network);
    assert_eq!(pod.spec.node_name, "n1");
    assert_eq!(pod.status.start_time.get(), None);
    assert_eq!(pod.find_ready_time(), Some(LATEST));
}

#[test]
fn machine_tolerates_absent_null_and_unknown_fields() {
    let machine: Machine = decode(&json!({
        "metadata": {"name": "n1", "labels": null},
        "spec": {"voting": "AddedLater", "addedLater": 1},
        "status": {"os": null, "version": null, "room": [{"bytes": null}], "conditions": [{"type": "Ready", "status": "True"}]},
    }))
    .unwrap();
    assert_eq!(machine.name(), "n1");
    assert_eq!(machine.spec.voting.as_deref(), Some("AddedLater"));
    assert_eq!(machine.status.version, "");
    assert!(machine.is_ready() && !machine.is_voter() && machine.eligibility().is_none());
}

#[test]
fn claim_tolerates_a_numeric_size() {
    let claim = json!({"spec": {"volumeName": "v", "resources": {"requests": {"storage": 1024}}}});
    assert_eq!(decode::<Claim>(&claim).unwrap().volume_name(), "v");
}

#[test]
fn claims_of_a_pod_are_those_that_the_api_server_sees() {
    let json = json!({"metadata": {"name": "db"}, "spec": {"volumes": [
        {"name": "scratch", "ephemeral": {}},
        {"name": "cache", "emptyDir": {}},
        {"name": "files", "persistentVolumeClaim": {"claimName": "data"}},
    ]}});
    let pod: Pod = decode(&json).unwrap();
    assert_eq!(Vec::from_iter(pod.list_claims()), ["db-scratch", "data"]);
    assert_eq!(Vec::from_iter(pod.list_claims()), podium_types::storage::claims_of(&json));
    assert_eq!(Vec::from_iter(pod.spec.list_named_claims()), ["data"]);
}

/// A misspelled field of a view compiles, and reads as absent.
#[test]
fn every_field_of_a_view_is_in_a_schema() {
    let schemas = [
        include_str!("../../types/build/kubernetes.json"),
        include_str!("../../types/src/version_gate/table.txt"),
        include_str!("../../server/src/builtin_objects/gateway.networking.k8s.io.json"),
        include_str!("../../server/src/builtin_objects/snapshot.storage.k8s.io.json"),
    ];
    let words = schemas
        .iter()
        .flat_map(|schema| schema.split(|character: char| !character.is_alphanumeric()));
    let words: std::collections::BTreeSet<&str> = words.collect();
    let source = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let modules = std::fs::read_dir(source)
        .unwrap()
        .map(|entry| std::fs::read_to_string(entry.unwrap().path()).unwrap());
    let mut fields: Vec<String> = modules.flat_map(|module| list_view_fields(&module)).collect();
    assert!(fields.iter().any(|field| field == "podIP"));
    fields.retain(|field| field != "." && !words.contains(field.as_str()));
    fields.sort();
    assert_eq!(fields, EXPERIMENTAL_FIELDS);
}

/// Returns the JSON names of the fields in a file's `views!` block.
fn list_view_fields(source: &str) -> Vec<String> {
    let block =
        source.lines().skip_while(|line| *line != "views! {").take_while(|line| *line != "}");
    let lines = block.map(str::trim).filter(|line| !line.starts_with("//"));
    let names = lines.filter_map(|line| Some(line.split_once(": ")?.0));
    let to_json_name = |name: &str| match name.split_once(" as ") {
        Some((_, json_name)) => json_name.trim_matches('"').to_owned(),
        None => remove_padding(&to_camel_case::<64>(name)).to_owned(),
    };
    names.map(to_json_name).collect()
}

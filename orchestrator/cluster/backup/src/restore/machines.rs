//! The settings that a machine gets back if it has the name of one in the backup: labels, taints and config patches.

use podium_types::kinds::core::node::WITNESS;
use podium_types::kinds::podium::machine_config_patch::record_removal;
use podium_types::object::{self, list_at};
use serde_json::{Value, json};

/// The labels and taints with these prefixes describe the hardware or the state of one machine.
const REPORTED_PREFIXES: [&str; 9] = [
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "kubernetes.io/arch",
    "beta.kubernetes.io/",
    "feature.node.kubernetes.io/",
    "node.kubernetes.io/instance-type",
    "node.cloudprovider.kubernetes.io/",
    "node.podium.dev/",
    "podium.dev/",
];
/// A patch of these fields could give a new machine the address, the disks or the role of an old one.
const OWN_FIELDS: [&str; 16] = [
    "machine.network",
    "machine.hostname",
    "machine.install",
    "machine.disks",
    "machine.state",
    "machine.witness",
    "netboot",
    "cluster.name",
    "cluster.token",
    "cluster.voterToken",
    "cluster.joinToken",
    "cluster.adminKey",
    "cluster.expect",
    "cluster.peers",
    "cluster.voters",
    "cluster.manifests",
];

fn is_reported(key: &str) -> bool {
    // A CSI driver sets its own topology keys.
    let is_of_driver = key.starts_with("topology.") && !key.starts_with("topology.kubernetes.io/");
    is_of_driver || REPORTED_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// Returns the merge patch that adds the labels and taints of a saved Node which `live` lacks, if there are any.
#[must_use]
pub fn build_node_patch(saved: &Value, live: &Value) -> Option<Value> {
    let read_key = |taint: &Value| taint["key"].as_str().unwrap_or_default().to_owned();
    let saved_taints = list_at(saved, &["spec", "taints"]);
    if saved_taints.iter().any(|taint| taint["key"] == WITNESS) {
        return None;
    }
    let mut labels = saved["metadata"]["labels"].as_object().cloned().unwrap_or_default();
    labels.retain(|key, _| !is_reported(key) && object::label(live, key).is_none());
    let mut taints = list_at(live, &["spec", "taints"]).to_vec();
    let present: Vec<String> = taints.iter().map(read_key).collect();
    let is_missing = |key: String| {
        !is_reported(&key) && !key.starts_with("node.kubernetes.io/") && !present.contains(&key)
    };
    taints.extend(saved_taints.iter().filter(|taint| is_missing(read_key(taint))).cloned());
    let mut patch =
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": object::name(saved)}});
    let has_new_taints = taints.len() > present.len();
    if labels.is_empty() && !has_new_taints {
        return None;
    } else if has_new_taints {
        patch["spec"] = json!({"taints": taints});
    }
    patch["metadata"]["labels"] = labels.into();
    Some(patch)
}

/// Returns a saved MachineConfigPatch for the machines of the new cluster, or `None` if none that it names is there.
#[must_use]
pub fn adapt_patch(saved: &Value, machines: &[&str]) -> Option<Value> {
    let mut patch = saved.clone();
    let named: Vec<&str> =
        list_at(saved, &["spec", "machines"]).iter().filter_map(Value::as_str).collect();
    let mut applies = named.is_empty();
    for name in named {
        if machines.contains(&name) {
            applies |= record_removal(&mut saved.clone(), name);
        } else {
            record_removal(&mut patch, name);
        }
    }
    applies.then_some(patch)
}

/// Finds the first of a patch's fields that keeps it from being restored.
#[must_use]
pub fn find_own_field(fields: &[String]) -> Option<&'static str> {
    let is_below = |field: &String, own: &str| {
        field.strip_prefix(own).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
    };
    OWN_FIELDS.into_iter().find(|own| fields.iter().any(|field| is_below(field, own)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_gets_back_what_an_administrator_has_set_and_keeps_its_own() {
        let taint = |key: &str| json!({"key": key, "effect": "NoSchedule"});
        let saved = json!({
            "metadata": {"name": "n1", "labels": {
                "role": "db", "rack": "old", "kubernetes.io/arch": "arm64", "feature.node.kubernetes.io/storage-nvme": "true",
            }},
            "spec": {"taints": [taint("db"), taint("node.kubernetes.io/unreachable")]},
        });
        let live =
            json!({"metadata": {"labels": {"rack": "new"}}, "spec": {"taints": [taint("gpu")]}});
        let patch = build_node_patch(&saved, &live).unwrap();
        assert_eq!(patch["metadata"]["labels"], json!({"role": "db"}));
        assert_eq!(patch["spec"]["taints"], json!([taint("gpu"), taint("db")]));
        assert_eq!(build_node_patch(&saved, &saved), None);
    }

    #[test]
    fn patch_returns_only_for_the_machines_that_do() {
        let adapt = |names: &[&str], removed: &str| {
            let annotations = json!({"podium.dev/removed-machines": removed});
            let saved =
                json!({"metadata": {"annotations": annotations}, "spec": {"machines": names}});
            adapt_patch(&saved, &["n1"])
                .map(|it| it["metadata"]["annotations"]["podium.dev/removed-machines"].clone())
        };
        assert_eq!(adapt(&[], "x"), Some(json!("x")));
        assert_eq!(adapt(&["n1", "n2"], "x"), Some(json!("x,n2")));
        assert_eq!([adapt(&["n2"], "x"), adapt(&["n1"], "n1")], [None, None]);
        assert_eq!(find_own_field(&["machine.network.links".to_owned()]), Some("machine.network"));
        assert_eq!(
            find_own_field(&["machine.sysctls.a".to_owned(), "cluster.names".to_owned()]),
            None
        );
    }
}

use std::time::Duration;

use podium_types::kind::resources::CUSTOM_RESOURCE_DEFINITIONS;
use podium_types::{GroupResource, ObjectKey, Propagation, Step, object};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::objects::{self, namespace_key};
use crate::{assert_at_rest, cluster};

const GADGETS: GroupResource = GroupResource::new("example.org", "gadgets");

fn define(cluster: &mut Cluster, plural: &str, kind: &str, short: &[&str]) -> ObjectKey {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let name = format!("{plural}.example.org");
    cluster.put(json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": name},
        "spec": {
            "group": "example.org", "scope": "Namespaced", "names": {"plural": plural, "kind": kind, "shortNames": short},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    }));
    ObjectKey::new(CUSTOM_RESOURCE_DEFINITIONS, "", name)
}

fn make(cluster: &mut Cluster, metadata: &Value) -> Result<(), String> {
    let object = json!({"apiVersion": "example.org/v1", "kind": "Gadget", "metadata": metadata});
    cluster.call(Step::Create { resource: GADGETS, object })
}

fn condition(cluster: &Cluster, key: &ObjectKey, name: &str) -> Value {
    let status = cluster.status(key);
    let found = object::list_at(&status, &["conditions"]).iter().find(|it| it["type"] == name);
    found.cloned().unwrap_or_default()
}

#[test]
fn conflicting_crd_name_is_accepted_once_free() {
    let mut cluster = cluster(0);
    let first = define(&mut cluster, "gizmos", "Gizmo", &["g"]);
    let second = define(&mut cluster, "gadgets", "Gadget", &["gd", "g"]);
    cluster.settle();
    let names = condition(&cluster, &second, "NamesAccepted");
    assert_eq!(
        (&names["status"], &names["reason"]),
        (&json!("False"), &json!("ShortNamesConflict"))
    );
    assert_eq!(condition(&cluster, &second, "Established")["status"], "False");
    let one = json!({"name": "one", "namespace": "default"});
    assert!(make(&mut cluster, &one).is_err());

    cluster.patch(&first, None, json!({"spec": {"names": {"shortNames": null}}}));
    cluster.settle();
    assert_eq!(cluster.status(&second)["acceptedNames"]["shortNames"], json!(["gd", "g"]));
    assert_eq!(make(&mut cluster, &one), Ok(()));

    cluster.patch(&first, None, json!({"spec": {"names": {"shortNames": ["g"]}}}));
    cluster.settle();
    assert_eq!(condition(&cluster, &first, "NamesAccepted")["status"], "False");
    assert_eq!(
        condition(&cluster, &first, "Established")["status"],
        "True",
        "it goes on being served"
    );
    assert_at_rest(&cluster);
}

#[test]
fn crd_deletion_waits_for_and_reports_remaining_objects() {
    let mut cluster = cluster(0);
    let definition = define(&mut cluster, "gadgets", "Gadget", &[]);
    for number in 0..20 {
        make(&mut cluster, &json!({"name": format!("g{number}"), "namespace": "default"}))
            .expect("made");
    }
    let held = json!({"name": "held", "namespace": "default", "finalizers": ["example.org/hold"]});
    make(&mut cluster, &held).expect("made");
    let owner = json!({
        "apiVersion": "example.org/v1", "kind": "Gadget", "name": "g0",
        "uid": cluster.api.uid(&ObjectKey::new(GADGETS, "default", "g0")),
    });
    let owned = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "owned", "namespace": "default", "ownerReferences": [owner]},
    });
    cluster.put(owned.clone());
    cluster.delete(&definition, Propagation::Background);
    cluster.settle();
    assert_eq!(cluster.names(&GADGETS), ["held"]);
    assert!(cluster.api.get(&objects::key_of(&owned)).is_none());
    let waits = "deletion of gadgets.example.org default/held is waiting for the finalizers example.org/hold";
    assert_eq!(condition(&cluster, &definition, "Terminating")["message"], waits);
    let late = make(&mut cluster, &json!({"name": "late", "namespace": "default"}));
    assert!(late.is_err_and(|why| why.contains("terminating")));

    let release = json!({"metadata": {"finalizers": null}});
    let forced = cluster.call(Step::Patch {
        key: definition.clone(),
        subresource: None,
        patch: release.clone(),
    });
    assert!(forced.is_err_and(|why| why.contains("default/held")), "nobody could find it any more");
    cluster.patch(&ObjectKey::new(GADGETS, "default", "held"), None, release);
    cluster.settle();
    assert!(cluster.api.get(&definition).is_none());
    assert_at_rest(&cluster);
}

#[test]
fn namespace_deletion_succeeds_without_conversion_webhook() {
    let mut cluster = cluster(0);
    let definition = define(&mut cluster, "gadgets", "Gadget", &[]);
    cluster.put(objects::namespace("shop"));
    let waits = json!({"name": "old", "namespace": "shop", "finalizers": ["foregroundDeletion"]});
    make(&mut cluster, &waits).expect("made");
    let version = |name: &str| json!({"name": name, "served": name == "v2", "storage": name == "v2", "schema": {"openAPIV3Schema": {"type": "object"}}});
    let webhook = json!({"conversionReviewVersions": ["v1"], "clientConfig": {"url": "https://gone.example.org"}});
    let spec = json!({"versions": [version("v1"), version("v2")], "conversion": {"strategy": "Webhook", "webhook": webhook}});
    cluster.patch(&definition, None, json!({"spec": spec}));
    cluster.delete(&namespace_key("shop"), Propagation::Background);
    cluster.settle_for(Duration::from_secs(5));
    assert!(cluster.api.get(&namespace_key("shop")).is_none());
    assert_at_rest(&cluster);
}

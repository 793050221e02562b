//! Puts the objects of a backup on hold during a restore, or takes them off hold. The restore hold
//! ([`podium_types::restore_hold`]) keeps a restored cluster from using the external storage and addresses of the
//! original cluster, which may still be running.

use bytes::Bytes;
use podium_types::kind::resources;
use podium_types::reservation::{self, Reservations};
use podium_types::{ObjectKey, canonical, namespace, object, restore_hold, trash};
use serde_json::{Value, json};

/// Whether a record needs the restore hold, because it refers to storage or addresses that the original cluster may
/// still use.
#[must_use]
pub fn needs_hold((key, value): &(String, Bytes)) -> bool {
    parse(key, value).is_some_and(|(key, object)| restore_hold::is_external(&key.resource, &object))
}

/// Returns the record with the restore hold applied or removed. The hold keeps an object from using the original
/// cluster's storage or addresses. Removal is needed because the backup may come from a cluster that was itself on
/// hold.
#[must_use]
pub fn set_hold((key, value): (String, Bytes), is_held: bool) -> (String, Bytes) {
    let Some((ObjectKey { resource, name, .. }, original)) = parse(&key, &value) else {
        return (key, value);
    };
    let mut object = original.clone();
    if !is_held {
        restore_hold::release(&resource, &mut object);
    } else if resource == resources::NAMESPACES && name == namespace::SYSTEM {
        object::set_label(&mut object, restore_hold::LABEL, Some(""));
    } else if resource == resources::ANNOUNCEMENTS {
        // A new node with an old node's name would announce the address before any controller runs.
        object["spec"]["nodes"] = json!([]);
    } else {
        restore_hold::hold(&resource, &mut object);
    }
    (key, if object == original { value } else { canonical::encode(&object).into() })
}

/// Returns the record with its workload [paused](podium_types::pause).
#[must_use]
pub fn pause((key, value): (String, Bytes)) -> (String, Bytes) {
    let paused = parse(&key, &value).and_then(|(key, mut object)| {
        podium_types::pause::pause(&key.resource, &mut object).then_some(object)
    });
    (key, paused.map_or(value, |object| canonical::encode(&object).into()))
}

/// Returns the record with these claims [reserved](reservation), so that their pods do not start without their files.
#[must_use]
pub fn reserve_claims((key, value): (String, Bytes), claims: &Reservations) -> (String, Bytes) {
    let parsed = if claims.is_empty() { None } else { parse(&key, &value) };
    let Some((ObjectKey { resource, name, .. }, mut object)) = parsed else { return (key, value) };
    if resource == resources::NAMESPACES {
        let mut reserved = reservation::read(&object);
        reserved.extend(claims.clone().into_iter().filter(|(claim, _)| claim.namespace == name));
        object::set_annotation(
            &mut object,
            reservation::NAME,
            reservation::format(&reserved).as_deref(),
        );
    } else if resource == resources::PODS
        && !trash::has_finished(&resource, &object)
        && reservation::find_awaited(&object, claims).is_some()
    {
        reservation::gate(&mut object);
    } else {
        return (key, value);
    }
    (key, canonical::encode(&object).into())
}

fn parse(key: &str, value: &[u8]) -> Option<(ObjectKey, Value)> {
    Some((ObjectKey::parse(key)?, serde_json::from_slice(value).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: &str = "core/persistentvolumes/_/v";

    fn record(key: &str, object: &Value) -> (String, Bytes) {
        (format!("/registry/{key}"), object.to_string().into())
    }

    fn set(key: &str, object: &Value, is_held: bool) -> Value {
        serde_json::from_slice(&set_hold(record(key, object), is_held).1).expect("JSON")
    }

    #[test]
    fn restore_hold_applies_only_to_objects_with_external_storage_or_addresses() {
        let pod = json!({"volumes": [{"nfs": {"server": "s"}}]});
        let template = json!({"template": {"spec": pod}});
        for (key, spec, expected) in [
            (VOLUME, json!({"nfs": {}}), true),
            (VOLUME, json!({"csi": {"driver": "nfs.podium.dev"}}), true),
            (VOLUME, json!({"csi": {"driver": "local.podium.dev"}}), false),
            (VOLUME, json!({"csi": {"driver": "replicated.podium.dev"}}), false),
            ("podium.dev/allotments/_/a", json!({"nodeName": "n1"}), false),
            ("podium.dev/addresspools/_/lan", json!({}), true),
            ("core/pods/shop/a", pod, true),
            ("core/pods/shop/a", json!({"volumes": [{"csi": {"readOnly": true}}]}), false),
            ("batch/cronjobs/shop/a", json!({"jobTemplate": {"spec": template}}), true),
            ("apps/deployments/shop/a", template, true),
        ] {
            assert_eq!(needs_hold(&record(key, &json!({"spec": spec}))), expected, "{key} {spec}");
        }
    }

    #[test]
    fn deletion_policy_is_retain_until_the_restore_hold_is_released() {
        let content = "snapshot.storage.k8s.io/volumesnapshotcontents/_/c";
        for (key, field) in [(VOLUME, "persistentVolumeReclaimPolicy"), (content, "deletionPolicy")]
        {
            let object = json!({"spec": {"driver": "d", "csi": {"driver": "d"}, field: "Delete"}});
            let mut held = set(key, &set(key, &object, true), true);
            assert_eq!(held["spec"][field], "Retain");
            assert_eq!(set(key, &held, false)["spec"], object["spec"]);
            held["status"] = json!({"phase": "Released"});
            assert_eq!(set(key, &held, false)["spec"][field], "Retain");
        }
    }

    #[test]
    fn restore_hold_marks_the_cluster_and_stops_address_announcements() {
        assert!(restore_hold::is_held(&set("core/namespaces/_/kube-system", &json!({}), true)));
        let announcement = json!({"spec": {"nodes": ["n1"]}});
        let held = set("podium.dev/announcements/_/192.0.2.1", &announcement, true);
        assert_eq!(held["spec"]["nodes"], json!([]));
    }
}

//! Restores and imports of saved objects with a field of another type.

use podium_restore::{Options, Outcome, RestoreError, State};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use serde_json::{Value, json};

use crate::client::{Command, Saved};
use crate::cluster::{CLAIM, CLAIMS};
use crate::scenarios::{delete_namespace, expect, find, replace, start};

const SERVICES: &str = "[
    {apiVersion: v1, kind: Service, metadata: {name: broken, namespace: shop}, spec: {ports: [{port: 80}]}},
    {apiVersion: v1, kind: Service, metadata: {name: sound, namespace: shop}, spec: {ports: [{port: 80}]}}]";

/// Lists the names of the objects that have failed to decode, each with the path of its field.
fn list_undecodable(outcome: &Outcome) -> Vec<(&str, &str)> {
    let failures = outcome.items.iter().filter_map(|item| match &item.state {
        State::Failed(RestoreError::Unreadable { field, .. }) => {
            Some((&*item.key.name, field.path()))
        }
        _ => None,
    });
    failures.collect()
}

#[test]
fn restore_and_import_fail_only_for_the_object_and_name_its_field() {
    let commands: [fn(Saved) -> Command; 2] =
        [|saved| Command::Restore(saved, "namespace/shop"), Command::Import];
    for command in commands {
        let source = start();
        source.apply(SERVICES);
        let mut saved = Saved::take(&source);
        let broken = saved.objects.get_mut(&ObjectKey::new(resources::SERVICES, "shop", "broken"));
        broken.unwrap()["spec"]["ports"][0]["nodePort"] = json!("any");
        let cluster = start();
        delete_namespace(&cluster);

        let outcome = expect(false, &cluster, &command(saved), &Options::default());
        assert_eq!(list_undecodable(&outcome), [("broken", "spec.ports[0].nodePort")]);
        assert_eq!(outcome.items.iter().filter(|item| item.is_unresolved()).count(), 1);
        let State::Failed(error) = &find(&outcome, "Service", "broken").state else { panic!() };
        assert_eq!(
            error.to_string(),
            r#"the saved service/broken cannot be decoded (spec.ports[0].nodePort: invalid type: string "any", expected u16)"#
        );
        assert_eq!(find(&outcome, "Service", "sound").state, State::Restored);
        assert_eq!(cluster.get("Service", "broken"), Value::Null);
        assert!(cluster.is_running() && cluster.read(CLAIMS[0]) == Some(1));
    }
}

#[test]
fn nothing_is_replaced_if_a_saved_claim_or_its_volume_cannot_be_decoded() {
    for path in ["spec.volumeName", "spec.claimRef"] {
        let cluster = start();
        let mut saved = Saved::take(&cluster);
        let claim = cluster.get(CLAIM, CLAIMS[0]);
        let (key, field) = if path == "spec.volumeName" {
            (ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, "shop", CLAIMS[0]), "volumeName")
        } else {
            let name = claim["spec"]["volumeName"].as_str().unwrap();
            (ObjectKey::new(resources::PERSISTENT_VOLUMES, "", name), "claimRef")
        };
        saved.objects.get_mut(&key).unwrap()["spec"][field] = json!(7);
        cluster.write(2);

        let options = Options { empty_volumes: true, ..replace() };
        let outcome = expect(false, &cluster, &Command::Restore(saved, "namespace/shop"), &options);
        assert_eq!(list_undecodable(&outcome), [(CLAIMS[0], path)]);
        assert_eq!(outcome.replaced, None);
        assert_eq!(CLAIMS.map(|name| cluster.read(name)), [Some(2); 2]);
    }
}

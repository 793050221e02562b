//! Objects that servers of a later version have written, too.

use podium_store::{Operation, StoreHandle as _, Transaction, TransactionId};

use super::*;

#[test]
fn fields_of_a_later_version_outlive_what_clients_of_this_one_write() {
    block_on(async {
        let world = World::new().await;
        let kinds =
            [(resources::MACHINES, "podium.dev/v1", "Machine"), (resources::NODES, "v1", "Node")];
        for (number, (resource, version, kind)) in kinds.into_iter().enumerate() {
            let key = ObjectKey::new(resource, "", "n1");
            let stored = json!({
                "apiVersion": version, "kind": kind, "metadata": {"name": "n1", "uid": "u"},
                "spec": {"later": "x"},
            });
            let value = stored.to_string().into_bytes().into();
            let operations = vec![Operation::Put { key: key.storage_key().into(), value }];
            let id = TransactionId(1000 + number as u128);
            let transaction = Transaction { id, guards: Vec::new(), operations };
            world.store.transact(transaction).await.expect("committed");

            let mut object = world.get(&key).await.expect("an object");
            object::set_label(&mut object, "team", Some("a"));
            world.update(&key, object).await.expect("updated");
            let patch = json!({"spec": {"podCIDRs": ["10.244.1.0/24"]}});
            world.merge(&key, "", patch).await.expect("patched");
            let status = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
            world.merge(&key, "status", status).await.expect("patched");

            let object = world.get(&key).await.expect("an object");
            assert_eq!(object["spec"]["later"], "x", "{}", object["spec"]);
            assert_eq!(object::label(&object, "team"), Some("a"));
        }
    });
}

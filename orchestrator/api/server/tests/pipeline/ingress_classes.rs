//! Tests of IngressClass admission.

use super::*;

#[test]
fn private_class_on_the_node_addresses_gets_a_warning() {
    block_on(async {
        let world = Fixture::new().await;
        let create = async |name: &str, annotations: Value| {
            let metadata = json!({"name": name, "annotations": annotations});
            let class = json!({"metadata": metadata, "spec": {"controller": "podium.dev/gateway"}});
            world.create(resources::INGRESS_CLASSES, class).await.expect("created").warnings
        };
        assert_eq!(create("external", json!({})).await, [""; 0]);
        let warning = create("internal", json!({})).await.concat();
        let (_, advice) = warning.split_once("annotate it with ").expect("advice");
        let (name, value) = advice.split_once('=').expect("an annotation");
        assert_eq!(create("internal-2", json!({name: value})).await, [""; 0]);
    });
}

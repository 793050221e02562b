//! Tests for FlowSchemas and PriorityLevelConfigurations.

use podium_types::kind::resources::{FLOW_SCHEMAS, PRIORITY_LEVELS};
use podium_types::kinds::flowcontrol::builtin;
use podium_types::{ObjectKey, Propagation};
use serde_json::json;

use crate::{assert_at_rest, cluster};

#[test]
fn flow_schema_is_dangling_without_its_priority_level() {
    let mut cluster = cluster(0);
    let object = |kind, spec| json!({"apiVersion": "flowcontrol.apiserver.k8s.io/v1", "kind": kind, "metadata": {"name": "mine"}, "spec": spec});
    let dangles = |cluster: &mut crate::Cluster| {
        cluster.settle();
        assert_at_rest(cluster);
        let status = cluster.status(&ObjectKey::new(FLOW_SCHEMAS, "", "mine"));
        assert_eq!(status["conditions"][0]["type"], "Dangling");
        status["conditions"][0]["status"] == "True"
    };
    cluster.put(object("FlowSchema", json!({"priorityLevelConfiguration": {"name": "mine"}})));
    assert!(dangles(&mut cluster));
    let level = json!({"type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}});
    cluster.put(object("PriorityLevelConfiguration", level));
    assert!(!dangles(&mut cluster));
    cluster.delete(&ObjectKey::new(PRIORITY_LEVELS, "", "mine"), Propagation::Background);
    assert!(dangles(&mut cluster));
}

#[test]
fn built_in_flow_control_objects_are_recreated() {
    let mut cluster = cluster(0);
    for (key, object) in builtin::objects() {
        cluster.put(object.clone());
        cluster.settle();
        cluster.delete(&key, Propagation::Background);
        cluster.settle();
        assert_eq!(cluster.api.get(&key).expect("there again")["spec"], object["spec"]);
    }
    assert_at_rest(&cluster);
}

use serde_json::json;

use crate::cluster;
use crate::support::objects;

#[test]
fn resizing_pod_reserves_larger_size_unless_infeasible() {
    for (asks, has, reason, fits) in [
        (500, "1500m", "", false),
        (500, "500m", "", true),
        (1500, "500m", "Deferred", false),
        (9000, "500m", "Infeasible", true),
    ] {
        let mut cluster = cluster(1);
        let key = cluster.make_with(objects::pod("a", "a", 1800), json!({"nodeName": "n1"}));
        cluster.put(objects::pod("b", "b", 1000));
        cluster.settle_controllers();
        let spec = objects::pod_spec("image:1", asks);
        let (name, has) = (&spec["containers"][0]["name"], json!({"cpu": has}));
        let container =
            json!({"name": name, "resources": {"requests": has}, "allocatedResources": has});
        let pending = json!({"type": "PodResizePending", "status": "True", "reason": reason});
        let conditions = if reason.is_empty() { json!([]) } else { json!([pending]) };
        let status = json!({"containerStatuses": [container], "conditions": conditions});
        cluster.patch(&key, Some("status"), json!({"status": status}));
        cluster.patch(&key, Some("resize"), json!({"spec": spec}));
        cluster.settle_controllers();
        assert_eq!(cluster.pod("b")["spec"]["nodeName"] == "n1", fits, "{asks} {has}");
    }
}

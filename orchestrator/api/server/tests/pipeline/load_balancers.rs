//! Tests of AddressPool admission and cloud-controller-manager permissions.

use podium_api::step_executor;
use podium_types::Step;

use super::*;

fn pool(name: &str, addresses: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"addresses": [addresses]}})
}

#[test]
fn address_pool_cannot_overlap_pools_or_cluster_ranges() {
    block_on(async {
        let world = Fixture::new().await;
        let lan = pool("lan", "192.0.2.200-192.0.2.202");
        world.create(resources::ADDRESS_POOLS, lan).await.expect("created");
        let range = json!({"metadata": {"name": "more"}, "spec": {"cidrs": ["192.0.2.0/24"]}});
        for (resource, object, whose) in [
            (resources::ADDRESS_POOLS, pool("more", "192.0.2.0/24"), "the AddressPool lan"),
            (resources::ADDRESS_POOLS, pool("inner", "10.96.0.64/28"), "Services"),
            (resources::SERVICE_CIDRS, range, "the AddressPool lan"),
        ] {
            let (code, _, message) = error_of(world.create(resource, object).await);
            assert!(code == 422 && message.ends_with(whose), "{message}");
        }
        let holder = json!({"namespace": "default", "name": "web", "uid": "u"});
        let given = json!({"metadata": {"name": "192.0.2.200"}, "spec": {"service": holder}});
        world.create(resources::ANNOUNCEMENTS, given).await.expect("created");
        let lan = ObjectKey::new(resources::ADDRESS_POOLS, "", "lan");
        let api = |address: &str| json!({"spec": {"apiAddress": address}});
        let refusal = error_of(world.merge(&lan, "", api("192.0.2.200")).await).2;
        assert!(refusal.ends_with("already in use by Service default/web"), "{refusal}");
        world.merge(&lan, "", api("192.0.2.201")).await.expect("a pool does not overlap itself");
    });
}

#[test]
fn cloud_controllers_may_update_only_nodes_and_services() {
    block_on(async {
        let world = Fixture::new().await;
        let spec = podium_api::client::JoinRequest::node_spec("n1", true);
        let node = json!({"metadata": {"name": "n1"}, "spec": spec});
        world.create(resources::NODES, node).await.expect("created");
        let mut web = service("web");
        web["spec"]["type"] = json!("LoadBalancer");
        world.create(resources::SERVICES, web).await.expect("created");
        let patch = async |account: &str, key: &ObjectKey, subresource, patch: &Value| {
            let name = format!("system:serviceaccount:kube-system:{account}");
            let user = User::authenticated(name, []);
            let step = Step::Patch { key: key.clone(), subresource, patch: patch.clone() };
            step_executor::execute_step(&world.pipeline, &user, step)
                .await
                .map(drop)
                .map_err(|it| it.code)
        };
        let node = ObjectKey::new(resources::NODES, "", "n1");
        let known = json!({"spec": {"providerID": "example:///i-1", "taints": null}});
        assert_eq!(patch("service-controller", &node, None, &known).await, Err(403));
        assert_eq!(patch("node-controller", &node, None, &known).await, Ok(()));
        let web = ObjectKey::new(resources::SERVICES, "default", "web");
        let served = json!({
            "metadata": {"finalizers": ["service.kubernetes.io/load-balancer-cleanup"]},
            "status": {"loadBalancer": {"ingress": [{"hostname": "lb.example.com"}]}},
        });
        assert_eq!(patch("service-controller", &web, Some("status"), &served).await, Ok(()));
        let web = world.get(&web).await.expect("there");
        assert_eq!(web["status"], served["status"]);
        assert_eq!(web["metadata"]["finalizers"], served["metadata"]["finalizers"]);
    });
}

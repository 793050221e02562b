//! LoadBalancer workload with an oversubscribed AddressPool that changes during the run.

use podium_types::ObjectKey;
use podium_types::kind::resources;
use serde_json::json;

use super::Users;
use crate::api_client::Request;
use crate::executor;

const POOL: &str = "lan";

impl Users {
    /// Creates the AddressPool for LoadBalancer Services.
    pub async fn make_pool(&self) {
        let object = json!({
            "apiVersion": "podium.dev/v1", "kind": "AddressPool",
            "metadata": {"name": POOL}, "spec": {"addresses": [span()]},
        });
        self.access.insist(Request::Create { resource: resources::ADDRESS_POOLS, object }).await;
    }

    /// Changes the pool's addresses or a Service's type.
    pub(super) async fn unbalance(&self, namespace: &str) {
        let service = self.some(&resources::SERVICES, namespace);
        let (key, spec) = match service.filter(|_| executor::with(|core| core.one_in(2))) {
            Some((key, service)) if service["spec"]["type"] == "LoadBalancer" => {
                (key, json!({"type": "NodePort"}))
            }
            Some((key, _)) => (key, json!({"type": "LoadBalancer"})),
            None => {
                (ObjectKey::new(resources::ADDRESS_POOLS, "", POOL), json!({"addresses": [span()]}))
            }
        };
        self.access.call(Request::Patch { key, part: None, patch: json!({"spec": spec}) }).await;
    }
}

/// Generates a range of two or three addresses in the subnet to which all nodes are attached.
fn span() -> String {
    let (first, more) = executor::with(|core| (200 + core.below(3), 1 + core.below(2)));
    format!("192.0.2.{first}-192.0.2.{}", first + more)
}

//! ResourceQuota workload: quota changes and concurrent requests at the limit.
//!
//! The quotas are chosen so that they never block controllers, because that would prevent convergence. Tight limits apply only in the
//! namespace [`NARROW`], where users create all objects.

use podium_types::kind::resources;
use podium_types::{GroupResource, ObjectKey};
use serde_json::{Map, Value, json};

use super::{Users, generators};
use crate::api_client::Request;
use crate::executor::{self, Incarnation};
use crate::runtime::spawn_in;

/// A namespace without Deployments.
pub(super) const NARROW: &str = "narrow";

/// The resources that concurrent users create and delete.
const CROWDED: [GroupResource; 3] = [resources::PODS, resources::CONFIG_MAPS, resources::SERVICES];

impl Users {
    /// Makes, changes or deletes a quota.
    pub(super) async fn limit(&self, namespace: &str) {
        let (namespace, name, choice) = executor::with(|core| {
            let namespace = if core.one_in(2) { NARROW } else { namespace };
            (namespace, format!("quota-{}", core.below(2)), core.below(6))
        });
        let hard = limits(namespace);
        match choice {
            0..3 => {
                let object = json!({
                    "apiVersion": "v1", "kind": "ResourceQuota",
                    "metadata": { "name": name, "namespace": namespace }, "spec": { "hard": hard },
                });
                self.apply(resources::RESOURCE_QUOTAS, object).await;
            }
            3..5 => {
                let key = ObjectKey::new(resources::RESOURCE_QUOTAS, namespace, name);
                let patch = json!({ "spec": { "hard": hard } });
                self.access.call(Request::Patch { key, part: None, patch }).await;
            }
            _ => self.delete_some(resources::RESOURCE_QUOTAS, namespace).await,
        }
    }

    /// Sends concurrent requests against a tight quota.
    pub(super) fn crowd(&self) {
        for _ in 0..executor::with(|core| 2 + core.below(5)) {
            let users = self.clone();
            drop(spawn_in(Incarnation::HARNESS, async move { users.squeeze_in().await }));
        }
    }

    async fn squeeze_in(&self) {
        let (index, leaves) = executor::with(|core| (core.below(3), core.one_in(3)));
        let resource = CROWDED[usize::try_from(index).unwrap_or(0)].clone();
        if leaves {
            return self.delete_some(resource, NARROW).await;
        }
        let object = match index {
            0 => generators::pod(NARROW),
            1 => generators::config_map(NARROW),
            _ => generators::service(NARROW),
        };
        self.apply(resource, object).await;
    }
}

/// Some of the limits that make sense in a namespace.
fn limits(namespace: &str) -> Value {
    let few = |most| executor::with(|core| 1 + core.below(most));
    let hard = if namespace == NARROW {
        [("pods", few(4)), ("requests.cpu", few(2)), ("configmaps", few(4)), ("services", few(4))]
    } else {
        let deployments = ("count/deployments.apps", 2 + few(4));
        [("pods", 500), ("requests.cpu", 500), ("count/replicasets.apps", 500), deployments]
    };
    let some = hard.into_iter().filter(|_| executor::with(|core| !core.one_in(4)));
    Value::Object(
        some.map(|(name, most)| (name.to_owned(), json!(most.to_string()))).collect::<Map<_, _>>(),
    )
}

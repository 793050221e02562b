//! Reader for the objects that pods reference, backed by the local store.

use std::sync::Arc;

use podium_agent::{ObjectReader, ServiceAddress};
use podium_store::StoreHandle;
use podium_types::k8s::api::certificates::v1::ClusterTrustBundle;
use podium_types::k8s::api::core::v1::{ConfigMap, Secret, Service};
use podium_types::kind::resources;
use podium_types::version_gate::Version;
use podium_types::{GroupResource, ObjectKey};
use serde::de::DeserializeOwned;

/// Reads ConfigMaps, Secrets, ClusterTrustBundles and Services from this machine's copy of the cluster state.
pub(crate) struct Replica {
    store: Arc<dyn StoreHandle>,
}

impl Replica {
    pub(crate) fn new(store: Arc<dyn StoreHandle>) -> Self {
        Self { store }
    }

    fn get<T: DeserializeOwned>(
        &self,
        resource: GroupResource,
        namespace: &str,
        name: &str,
    ) -> Option<Arc<T>> {
        let key = ObjectKey::new(resource, namespace, name).storage_key();
        let record = self.store.local().get(&key)?.clone();
        podium_types::object::from_stored(&record.value).ok().map(Arc::new)
    }
}

impl ObjectReader for Replica {
    fn config_map(&self, namespace: &str, name: &str) -> Option<Arc<ConfigMap>> {
        self.get(resources::CONFIG_MAPS, namespace, name)
    }

    fn secret(&self, namespace: &str, name: &str) -> Option<Arc<Secret>> {
        self.get(resources::SECRETS, namespace, name)
    }

    fn trust_bundles(&self, prefix: &str) -> Vec<ClusterTrustBundle> {
        let prefix = ObjectKey::new(resources::CLUSTER_TRUST_BUNDLES, "", prefix).storage_key();
        let view = self.store.local();
        view.range(&prefix)
            .filter_map(|record| serde_json::from_slice(&record.value).ok())
            .collect()
    }

    /// Returns the handler of a RuntimeClass, or the built-in one if an older voter withholds the classes.
    fn runtime_handler(&self, class: &str) -> Option<String> {
        if let Some(class) = self.get::<serde_json::Value>(resources::RUNTIME_CLASSES, "", class) {
            return class["handler"].as_str().map(str::to_owned);
        }
        // An older voter sends no RuntimeClasses to workers. While the cluster has one, admission allows only the
        // built-in runtime.
        let view = self.store.local();
        let classes = ObjectKey::prefix(&resources::RUNTIME_CLASSES, None);
        let machines = ObjectKey::prefix(&resources::MACHINES, None);
        let mut versions = view.range(&machines).filter_map(|record| {
            let machine: serde_json::Value = serde_json::from_slice(&record.value).ok()?;
            Version::parse(machine["status"]["os"]["running"]["version"].as_str()?)
        });
        let is_withheld = view.range(&classes).next().is_none()
            && versions.any(|version| version < Version::RUNTIME_HANDLERS);
        is_withheld.then(|| "podium".to_owned())
    }

    /// Returns the Services for a pod's environment variables: those of its namespace, and `default/kubernetes`.
    fn services(&self, namespace: &str) -> Vec<ServiceAddress> {
        let prefix = ObjectKey::prefix(&resources::SERVICES, Some(namespace));
        let view = self.store.local();
        let mut services: Vec<ServiceAddress> = view
            .range(&prefix)
            .filter_map(|record| {
                podium_types::object::from_stored(&record.value)
                    .ok()
                    .and_then(|service| address(&service))
            })
            .collect();
        if namespace != "default" {
            let kubernetes = self.get::<Service>(resources::SERVICES, "default", "kubernetes");
            services.extend(kubernetes.and_then(|service| address(&service)));
        }
        services
    }
}

fn address(service: &Service) -> Option<ServiceAddress> {
    let spec = service.spec.as_ref()?;
    let cluster_ip = spec.cluster_ip.clone().filter(|ip| !ip.is_empty() && ip != "None")?;
    let ports = spec.ports.iter().flatten().filter_map(|port| {
        let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
        Some((port.name.clone().unwrap_or_default(), protocol, u16::try_from(port.port).ok()?))
    });
    Some(ServiceAddress {
        name: service.metadata.name.clone()?,
        cluster_ip,
        ports: ports.collect(),
    })
}

#[cfg(test)]
mod tests {
    use podium_store::{EphemeralStore, Operation, Transaction, TransactionId};
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn missing_runtime_class_uses_built_in_handler_only_if_an_older_version_runs() {
        let replica = Replica::new(Arc::new(EphemeralStore::default()));
        let machine = |version: &str| json!({"status": {"os": {"running": {"version": version}}}});
        for (id, resource, name, object, expected) in [
            (1, resources::MACHINES, "n1", machine("0.2.0"), None),
            (2, resources::MACHINES, "n2", machine("0.1.0"), Some("podium")),
            (3, resources::RUNTIME_CLASSES, "other", json!({"handler": "runc"}), None),
            (4, resources::RUNTIME_CLASSES, "class", json!({"handler": "runsc"}), Some("runsc")),
        ] {
            let key = ObjectKey::new(resource, "", name).storage_key().into();
            let operations =
                vec![Operation::Put { key, value: object.to_string().into_bytes().into() }];
            let transaction = Transaction { id: TransactionId(id), guards: Vec::new(), operations };
            replica.store.transact(transaction).await.expect("committed");
            assert_eq!(replica.runtime_handler("class").as_deref(), expected);
        }
    }

    #[tokio::test]
    async fn trust_bundles_are_found_by_name_prefix() {
        let put = |name: &str| {
            let key = ObjectKey::new(resources::CLUSTER_TRUST_BUNDLES, "", name).storage_key();
            let bundle = json!({"metadata": {"name": name}, "spec": {"trustBundle": name}});
            Operation::Put { key: key.into(), value: bundle.to_string().into_bytes().into() }
        };
        let operations = ["a.b:c:1", "a.b:c:2", "a.b:cd:1", "roots"].map(put).to_vec();
        let store = EphemeralStore::default();
        let transaction = Transaction { id: TransactionId(1), guards: Vec::new(), operations };
        store.transact(transaction).await.expect("committed");
        let found = Replica::new(Arc::new(store)).trust_bundles("a.b:c:");
        let found: Vec<String> = found.into_iter().map(|it| it.spec.trust_bundle).collect();
        assert_eq!(found, ["a.b:c:1", "a.b:c:2"]);
    }
}

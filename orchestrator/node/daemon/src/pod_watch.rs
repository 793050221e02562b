//! Informers for this node's pods and the objects that they reference (the kubelet's API server pod source).

use std::sync::Arc;

use futures::future::select_all;
use podium_agent::{Agent, Change};
use podium_store::{Record, StoreHandle, WatchEvent};
use podium_types::k8s::api::core::v1::Pod;
use podium_types::kind::resources;
use podium_types::{GroupResource, ObjectKey};
use podium_uplink::informer::{Informer, InformerEvent};

/// The API resources that PVC volumes depend on, besides Secrets and the Node itself.
const STORAGE: [GroupResource; 4] = [
    resources::PERSISTENT_VOLUME_CLAIMS,
    resources::PERSISTENT_VOLUMES,
    resources::VOLUME_ATTACHMENTS,
    resources::CSI_DRIVERS,
];

/// Forwards changes to pods and their referenced objects to the agent.
pub(crate) async fn run(store: Arc<dyn StoreHandle>, agent: Agent, node: String) -> ! {
    let follow = |resource| Informer::new(Arc::clone(&store), ObjectKey::prefix(&resource, None));
    let mut pods = follow(resources::PODS);
    let mut config_maps = follow(resources::CONFIG_MAPS);
    let mut secrets = follow(resources::SECRETS);
    let mut trust_bundles = follow(resources::CLUSTER_TRUST_BUNDLES);
    let mut storage = STORAGE.map(follow);
    let node_key = ObjectKey::new(resources::NODES, "", &node).storage_key();
    let mut own_node = Informer::new(Arc::clone(&store), node_key);
    loop {
        let storage_events =
            storage.iter_mut().chain([&mut own_node]).map(|informer| Box::pin(informer.next()));
        let changes = tokio::select! {
            event = pods.next() => to_pod_changes(&node, &event),
            event = config_maps.next() => to_named_changes(&event, |namespace, name| Change::ConfigMap { namespace, name }),
            event = secrets.next() => to_named_changes(&event, |namespace, name| Change::Secret { namespace, name }),
            (event, ..) = select_all(storage_events) => keys(&event).map(Change::Storage).collect(),
            _ = trust_bundles.next() => vec![Change::TrustBundles],
        };
        for change in changes {
            agent.take(change).await;
        }
    }
}

/// Converts an informer event to changes of this node's pods.
fn to_pod_changes(node: &str, update: &InformerEvent) -> Vec<Change> {
    match update {
        InformerEvent::All(records) => {
            let decoded: Vec<_> =
                records.iter().map(|record| decode_if_bound(node, record)).collect();
            let is_complete = decoded.iter().all(Result::is_ok);
            let own_pods = decoded.into_iter().flatten().flatten();
            // A list without the undecodable pod would stop that pod.
            if is_complete {
                vec![Change::AllPods(own_pods.collect())]
            } else {
                own_pods.map(Change::Pod).collect()
            }
        }
        InformerEvent::Changes(events) => {
            events.iter().filter_map(|event| to_pod_change(node, event)).collect()
        }
    }
}

/// Converts a watch event. Both a deleted pod and a pod on another node count as removed. An undecodable version is
/// skipped.
fn to_pod_change(node: &str, event: &WatchEvent) -> Option<Change> {
    if let Some(record) = &event.record
        && let Some(pod) = decode_if_bound(node, record).ok()?
    {
        return Some(Change::Pod(pod));
    }
    let ObjectKey { namespace, name, .. } = ObjectKey::parse(&event.key)?;
    Some(Change::PodRemoved { namespace, name })
}

/// Decodes a pod, if it is bound to this node.
fn decode_if_bound(node: &str, record: &Record) -> Result<Option<Arc<Pod>>, serde_json::Error> {
    // A voter sees all pods of the cluster. A substring search is much cheaper than decoding them.
    if str::from_utf8(&record.value).is_ok_and(|json| !json.contains(&format!("\"{node}\""))) {
        return Ok(None);
    }
    let mut pod: Pod = serde_json::from_slice(&record.value)
        .inspect_err(|error| tracing::error!(key = %record.key, %error, "cannot decode a Pod"))?;
    if pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) != Some(node) {
        return Ok(None);
    }
    pod.metadata.resource_version = Some(record.mod_revision.0.to_string());
    Ok(Some(Arc::new(pod)))
}

/// Converts an informer event to changes that carry only names. The agent reads the objects itself.
fn to_named_changes(
    update: &InformerEvent,
    change: impl Fn(String, String) -> Change,
) -> Vec<Change> {
    keys(update).map(|key| change(key.namespace, key.name)).collect()
}

fn keys(update: &InformerEvent) -> impl Iterator<Item = ObjectKey> {
    let keys: Vec<&str> = match update {
        InformerEvent::All(records) => records.iter().map(|record| &*record.key).collect(),
        InformerEvent::Changes(events) => events.iter().map(|event| &*event.key).collect(),
    };
    keys.into_iter().filter_map(ObjectKey::parse)
}

#[cfg(test)]
mod tests {
    use podium_store::Revision;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_node_name_field_binds_a_pod() {
        let is_bound = |node: Option<&str>, label: &str| {
            let pod = json!({"metadata": {"labels": {"a": label}}, "spec": {"nodeName": node, "containers": []}});
            let record = Record {
                key: "/registry/core/pods/default/web".into(),
                value: pod.to_string().into(),
                create_revision: Revision(1),
                mod_revision: Revision(1),
                version: 1,
            };
            decode_if_bound("n1", &record).unwrap().is_some()
        };
        assert!(is_bound(Some("n1"), "b"));
        assert!(!is_bound(Some("n10"), "b"));
        assert!(!is_bound(Some("n2"), "n1"));
        assert!(!is_bound(None, "n1"));
    }
}

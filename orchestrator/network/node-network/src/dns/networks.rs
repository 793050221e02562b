//! Finds the networks on which namespaces share DNS aliases, from Services and the labels of Namespaces. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use podium_dns::Membership;
use podium_dns::process::Update;
use podium_types::stack_annotations::{NETWORK_LABEL_PREFIX, NETWORK_PREFIX};
use podium_uplink::informer::{Id, InformerEvent, with_deletions};
use serde::Deserialize;

/// Limits the memory that one Service takes on every node.
const PEERS_MAX: usize = 256;
const NAMESPACE_BYTES_MAX: usize = 63;

#[derive(Default)]
pub(super) struct NetworkIndex {
    /// The namespaces that each network's Service names.
    peers: BTreeMap<Id, BTreeSet<String>>,
    /// The names of the networks' Services to which each Namespace with such labels is admitted.
    admitted: BTreeMap<Id, BTreeSet<String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Namespace {
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    labels: BTreeMap<String, String>,
}

impl NetworkIndex {
    /// Records a Service's annotation `podium.dev/dns-peers`, or its absence.
    pub(super) fn set_peers(&mut self, id: &Id, list: Option<&str>) -> Option<Update> {
        let Some(list) = list else {
            return self.peers.remove(id).map(|_| self.describe(id));
        };
        let names = list.split(',').map(str::trim);
        let usable = names.filter(|name| (1..=NAMESPACE_BYTES_MAX).contains(&name.len()));
        self.peers.insert(id.clone(), usable.take(PEERS_MAX).map(str::to_owned).collect());
        Some(self.describe(id))
    }

    pub(super) fn observe_namespaces(&mut self, event: &InformerEvent) -> Vec<Update> {
        let mut updates = Vec::new();
        for (id, namespace) in with_deletions::<Namespace>(event, self.admitted.keys()) {
            let labels = namespace.unwrap_or_default().metadata.labels;
            let set_labels = labels.iter().filter(|(_, value)| *value == "true");
            let networks = set_labels.filter_map(|(key, _)| key.strip_prefix(NETWORK_LABEL_PREFIX));
            let current: BTreeSet<String> =
                networks.map(|network| format!("{NETWORK_PREFIX}{network}")).collect();
            let earlier = self.admitted.remove(&id).unwrap_or_default();
            let changed = &earlier ^ &current;
            let (_, name) = id.clone();
            if !current.is_empty() {
                self.admitted.insert(id, current);
            }
            updates
                .extend(changed.into_iter().map(|service| self.describe(&(name.clone(), service))));
        }
        updates
    }

    fn describe(&self, id: &Id) -> Update {
        let (namespace, network) = id.clone();
        let admitted = self.admitted.get(&(String::new(), namespace.clone()));
        let is_admitted = admitted.is_some_and(|networks| networks.contains(&network));
        let membership =
            self.peers.get(id).map(|peers| Membership { peers: peers.clone(), is_admitted });
        Update::Membership { namespace, network, membership }
    }
}

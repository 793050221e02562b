//! The ConfigMap in which the leader records what a node cannot derive from the objects that it receives.

use podium_types::gateway::STATE;
use podium_types::gateway::foreign_policy::ForeignPolicy;
use podium_types::kind::resources::CONFIG_MAPS;
use podium_types::{ObjectKey, Step, namespace, object};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::Cluster;
use crate::builder::read_data;
use crate::host_ownership::ClaimRecord;

const FOREIGN_POLICIES: &str = "foreignPolicies";
const HOST_OWNERS: &str = "hostOwners";

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct State {
    /// Workers do not receive the objects of other controllers' kinds.
    pub(crate) foreign_policies: Vec<ForeignPolicy>,
    /// They outlast the objects that made the claims.
    pub(crate) host_owners: Vec<ClaimRecord>,
}

fn key() -> ObjectKey {
    ObjectKey::new(CONFIG_MAPS, namespace::SYSTEM, STATE)
}

impl State {
    pub(crate) fn read(cluster: &dyn Cluster) -> Self {
        let config_map = cluster.get(&key()).unwrap_or_default();
        // A damaged list of policies closes every route, until the leader has rewritten it.
        let foreign_policies = parse_list(&config_map, FOREIGN_POLICIES)
            .unwrap_or_else(|_| vec![ForeignPolicy::for_all("", format!("ConfigMap/{STATE}"))]);
        Self {
            foreign_policies,
            host_owners: parse_list(&config_map, HOST_OWNERS).unwrap_or_default(),
        }
    }

    /// Returns the API write that stores this state, unless it is stored.
    pub(crate) fn write(&self, cluster: &dyn Cluster) -> Option<Step> {
        let data = json!({
            FOREIGN_POLICIES: format_list(&self.foreign_policies),
            HOST_OWNERS: format_list(&self.host_owners),
        });
        let Some(present) = cluster.get(&key()) else {
            let metadata = json!({"name": STATE, "namespace": namespace::SYSTEM});
            let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
            return (*self != Self::default())
                .then_some(Step::Create { resource: CONFIG_MAPS, object });
        };
        let is_current =
            [FOREIGN_POLICIES, HOST_OWNERS].iter().all(|name| present["data"][name] == data[name]);
        let metadata = json!({"uid": object::uid(&present), "resourceVersion": object::resource_version(&present)});
        let patch = json!({"metadata": metadata, "data": data});
        (!is_current).then(|| Step::Patch { key: key(), subresource: None, patch })
    }
}

fn parse_list<T: DeserializeOwned>(config_map: &Value, name: &str) -> serde_json::Result<Vec<T>> {
    match read_data(config_map, name) {
        "" => Ok(Vec::new()),
        text => serde_json::from_str(text),
    }
}

fn format_list(items: &[impl Serialize]) -> String {
    json!(items).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_state_format_matches_its_fixtures() {
        podium_formats::Format::new("gateway-state", 1)
            .json::<ClaimRecord>("host-owner")
            .json::<crate::dedicated::writes::Managed>("managed")
            .check();
    }
}

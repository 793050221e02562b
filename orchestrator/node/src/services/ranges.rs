//! The ranges that services have their addresses from, as the kernel of this node knows them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, PoisonError};

use podium_link::Cidr;
use podium_store::StoreHandle;
use podium_types::kind::resources;
use podium_types::kinds::networking::service_cidr;
use podium_types::{ObjectKey, cidr};
use serde_json::Value;

use super::RETRY;
use crate::follow::{Follower, Id, objects, stale};
use crate::network::SharedDataplane;

/// Keeps the kernel's ranges as the store says; never returns. The node's own rules have the config's range from the start.
pub(crate) async fn run(store: Arc<dyn StoreHandle>, dataplane: SharedDataplane, own: Cidr) -> ! {
    let mut follower = Follower::new(store, ObjectKey::prefix(&resources::SERVICE_CIDRS, None));
    let mut known: BTreeMap<Id, Value> = BTreeMap::new();
    let mut due = false;
    loop {
        tokio::select! {
            news = follower.next() => {
                for id in stale(&news, known.keys()) {
                    known.remove(&id);
                }
                for (id, object) in objects::<Value>(&news) {
                    match object {
                        Some(object) => drop(known.insert(id, object)),
                        None => drop(known.remove(&id)),
                    }
                }
            }
            () = tokio::time::sleep(RETRY), if due => {}
        }
        // A worker that no voter has told anything yet knows of none, and keeps what the kernel has.
        if known.is_empty() {
            continue;
        }
        due = !program(&dataplane, beside(own, known.values())).await;
    }
}

/// All ranges but the node's own.
fn beside<'a>(own: Cidr, objects: impl Iterator<Item = &'a Value>) -> BTreeSet<Cidr> {
    let ranges = objects.flat_map(service_cidr::ranges);
    let as_link = |range: cidr::Cidr| Cidr {
        address: IpAddr::V4(range.base()),
        prefix_length: range.prefix(),
    };
    ranges.map(as_link).filter(|range| *range != own.network()).collect()
}

/// `false`: to be tried again.
async fn program(dataplane: &SharedDataplane, ranges: BTreeSet<Cidr>) -> bool {
    let dataplane = Arc::clone(dataplane);
    let done = tokio::task::spawn_blocking(move || {
        dataplane.lock().unwrap_or_else(PoisonError::into_inner).apply_ranges(&ranges)
    });
    match done.await {
        Ok(Ok(())) => true,
        Ok(Err(error)) => {
            tracing::error!("cannot route services: {:#}", anyhow::Error::from(error));
            false
        }
        Err(error) => {
            tracing::error!(%error, "cannot route services");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_others_have_added_is_beside_the_nodes_own() {
        let range = |cidr: &str| json!({"spec": {"cidrs": [cidr]}});
        let objects = [range("10.96.0.0/16"), range("203.0.113.0/24")];
        let own: Cidr = "10.96.0.0/16".parse().expect("a range");
        let beside = beside(own, objects.iter());
        assert_eq!(beside, BTreeSet::from(["203.0.113.0/24".parse().expect("a range")]));
    }
}

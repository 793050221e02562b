//! Uncordons a node that was cordoned for a reboot or shutdown, once it has booted again.

use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::machine::CORDONED_IN_BOOT;
use podium_types::{Now, ObjectKey};
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::plan::Plan;

#[derive(Debug, Clone, Copy, Default)]
pub struct RebootCordon;

impl Controller for RebootCordon {
    fn name(&self) -> &'static str {
        "reboot-cordon-controller"
    }

    fn keys_for(&self, _: &Cache, change: &Change) -> Vec<ObjectKey> {
        change
            .after::<Node>()
            .filter(|node| has_ended(node))
            .map(|_| (*change.key).clone())
            .into_iter()
            .collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let node = cache.get_with_object::<Node>(key).filter(|(_, node)| has_ended(node));
        let patch = json!({"metadata": {"annotations": {CORDONED_IN_BOOT: null}}, "spec": {"unschedulable": null}});
        Plan::from_steps(node.map(|(object, _)| object.patch(None, patch)).into_iter().collect())
    }
}

/// Whether the node has booted again, or an administrator has uncordoned it.
fn has_ended(node: &Node) -> bool {
    let Some(boot_id) = node
        .metadata
        .annotations
        .as_ref()
        .and_then(|annotations| annotations.get(CORDONED_IN_BOOT))
    else {
        return false;
    };
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    info.is_some_and(|info| info.boot_id != *boot_id)
        || node.spec.as_ref().is_none_or(|spec| spec.unschedulable != Some(true))
}

//! PVC binder (the claim side of Kubernetes' PersistentVolume controller).
//!
//! A PVC without `volumeName` gets, in order: a PV pre-bound to it; the smallest suitable available PV, unless its
//! class is WaitForFirstConsumer; the default StorageClass, if it specifies none; a dynamically provisioned PV. A pod
//! that bypassed the scheduler also counts as a first consumer. (In Kubernetes it waits forever.)
//!
//! Each reconcile makes one conditional write: the PV's `claimRef`, then the PVC's `volumeName`, then the PVC's status.
//! A new leader can resume from any step.

use std::cmp::Reverse;
use std::time::Duration;

use podium_types::k8s::api::core::v1::Node;
use podium_types::storage::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, PROVISIONER, PROVISIONER_BETA, SELECTED_NODE,
};
use podium_types::{Now, ObjectKey, Severity, Step};
use serde_json::json;

use super::{
    Claim, Class, EventMessage, IndexKey, Volume, claims_of, emit_once, is_out_of_service, users,
};
use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::Typed;
use crate::plan::Plan;
use crate::pod::Pod;
use crate::volumes::volume_drivers;

pub(super) const COMPONENT: &str = "persistentvolume-controller";

/// The PVC binder, keyed by PVC.
#[derive(Debug, Clone, Copy, Default)]
pub struct Binder;

impl Controller for Binder {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    /// Enqueues the PVCs whose binding a change of a PVC, pod, StorageClass, Node or PV may advance.
    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let ObjectKey { resource, name, .. } = &*change.key;
        if *resource == Claim::RESOURCE {
            return vec![(*change.key).clone()];
        }
        if let Some(pod) = change.after::<Pod>().filter(|pod| pod.bound()) {
            let unbound = claims_of(cache, pod).filter(|claim| claim.volume.is_none());
            return unbound.map(|claim| (*claim.identity.key).clone()).collect();
        }
        let mut keys = Vec::new();
        let mut index_keys = Vec::new();
        if *resource == Class::RESOURCE {
            index_keys = vec![IndexKey::Unbound(name.clone()), IndexKey::Unbound(String::new())];
        } else if *resource == Node::RESOURCE
            && is_out_of_service(change.after::<Node>().map(|node| &**node))
        {
            index_keys.push(IndexKey::Selected(name.clone()));
        } else if *resource == Volume::RESOURCE {
            index_keys.push(IndexKey::ReferencesVolume(name.clone()));
            let available = change.after::<Volume>().filter(|volume| volume.claim_ref.is_none());
            index_keys
                .extend(available.map(|volume| IndexKey::Unbound(volume.properties.class.clone())));
            keys.extend(
                change
                    .versions_of::<Volume>()
                    .filter_map(|volume| Some(volume.claim_ref.clone()?.0)),
            );
        }
        let claims =
            index_keys.iter().flat_map(|index_key| cache.by_storage_key::<Claim>(index_key));
        keys.extend(claims.map(|claim| (*claim.identity.key).clone()));
        keys
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let Some(claim) = cache.get::<Claim>(key) else { return Plan::nothing() };
        let next = match &claim.volume {
            None if claim.identity.terminating => BindAction::Idle,
            None => find_volume(cache, claim, now),
            Some(name) => verify_binding(cache, claim, name),
        };
        match next {
            BindAction::Write(step) => Plan::from_steps(vec![step]),
            BindAction::Report(event) => emit_once(cache, key, COMPONENT, event),
            BindAction::Wait(time) => Plan::wait(time),
            BindAction::Idle => Plan::nothing(),
        }
    }

    /// Serializes PVCs that compete for the same PVs: concurrent plans would all choose the same one.
    fn family(&self, cache: &Cache, key: &ObjectKey) -> ObjectKey {
        if let Some(claim) = cache.get::<Claim>(key)
            && claim.volume.is_none()
            && cache
                .by_storage_key::<Volume>(&IndexKey::Free(claim.properties.class.clone()))
                .next()
                .is_some()
        {
            return ObjectKey::new(Class::RESOURCE, "", &claim.properties.class);
        }
        key.clone()
    }
}

enum BindAction {
    Write(Step),
    Report(EventMessage),
    Wait(Duration),
    Idle,
}

/// Reconciles a PVC without `volumeName`: binds it to a reserved or available PV, gives it the default StorageClass, or
/// hands it to its class's provisioner.
fn find_volume(cache: &Cache, claim: &Claim, now: Now) -> BindAction {
    let class = claim.class(cache);
    if let Some(volume) =
        claim.reserved(cache).or_else(|| find_available_volume(cache, claim, class))
    {
        if !volume.is_bound_to(claim) {
            return BindAction::Write(volume.bind_to(claim));
        }
        return BindAction::Write(claim.identity.patch(
            None,
            json!({
                "metadata": {"annotations": {BIND_COMPLETED: "yes", BOUND_BY_CONTROLLER: "yes"}},
                "spec": {"volumeName": volume.identity.key.name},
            }),
        ));
    }
    if !claim.has_class_name
        && let Some(default) = default_class(cache)
    {
        return BindAction::Write(
            claim.identity.patch(None, json!({"spec": {"storageClassName": default}})),
        );
    }
    match (class, claim.properties.class.as_str()) {
        (Some(class), _) => provision(cache, claim, class, now),
        (None, "") => {
            let message =
                "no persistent volumes available for this claim and no storage class is set";
            BindAction::Report((Severity::Normal, "FailedBinding", message.to_owned()))
        }
        (None, name) => {
            let message = format!("storageclass.storage.k8s.io {name:?} not found");
            BindAction::Report((Severity::Warning, "ProvisioningFailed", message))
        }
    }
}

/// The smallest suitable available PV. With WaitForFirstConsumer, it must be accessible from the consumer's node.
fn find_available_volume<'a>(
    cache: &'a Cache,
    claim: &'a Claim,
    class: Option<&Class>,
) -> Option<&'a Volume> {
    if class.is_none_or(|class| !class.waits_for_consumer) {
        return claim.list_available_volumes(cache).first().copied();
    }
    let (_, node) = find_consumer_node(cache, claim)?;
    claim.list_available_volumes(cache).into_iter().find(|volume| volume.is_accessible_from(node))
}

/// The name and Node of a pod that was bound before its PVC.
fn find_consumer_node<'a>(cache: &'a Cache, claim: &'a Claim) -> Option<(&'a str, &'a Node)> {
    let pods = users(cache, claim).filter(|pod| pod.active());
    let mut nodes = pods.filter_map(|pod| Some((&*pod.node, &**cache.node(&pod.node)?)));
    nodes.find(|(_, node)| !is_out_of_service(Some(node)))
}

/// The newest StorageClass that is marked as the default.
fn default_class(cache: &Cache) -> Option<&str> {
    let marked = cache
        .all::<Class>()
        .filter_map(|(_, class)| Some((Reverse(class.default_since?), &class.name)));
    marked.min().map(|(_, name)| name.as_str())
}

/// Hands a PVC to its class's provisioner through annotations, after selecting a node if the class needs one.
fn provision(cache: &Cache, claim: &Claim, class: &Class, now: Now) -> BindAction {
    let annotate = |annotations| {
        BindAction::Write(
            claim.identity.patch(None, json!({"metadata": {"annotations": annotations}})),
        )
    };
    match &claim.provisioning.node {
        // The provisioner that would clear the selection may have run on that node.
        Some(node) if is_out_of_service(cache.node(node).map(|node| &**node)) => {
            return annotate(json!({SELECTED_NODE: null}));
        }
        // The driver reports the error.
        None if class.waits_for_consumer
            && volume_drivers::check_supported(claim, class).is_err() =>
        {
            return BindAction::Idle;
        }
        None if class.waits_for_consumer => {
            let is_served =
                |(_, node): &(&str, &Node)| class.provisioner.is_some() && class.allows(node);
            if let Some((node, _)) = find_consumer_node(cache, claim).filter(is_served) {
                return match claim.selection_backoff(now) {
                    Some(delay) => BindAction::Wait(delay),
                    None => BindAction::Write(claim.select(node, now)),
                };
            }
            let message = "waiting for first consumer to be created before binding";
            return BindAction::Report((
                Severity::Normal,
                "WaitForFirstConsumer",
                message.to_owned(),
            ));
        }
        Some(_) | None => {}
    }
    match &class.provisioner {
        None => {
            let message = format!(
                "no available volume of class {} matches, and the class has no provisioner",
                class.name
            );
            BindAction::Report((Severity::Warning, "FailedBinding", message))
        }
        Some(name) if claim.provisioning.provisioner.as_ref() != Some(name) => {
            annotate(json!({PROVISIONER: name, PROVISIONER_BETA: name}))
        }
        Some(name) => {
            let message = format!("Waiting for a volume to be created by the provisioner '{name}'");
            BindAction::Report((Severity::Normal, "ExternalProvisioning", message))
        }
    }
}

/// Reconciles a PVC with `volumeName`, whether pre-bound or bound.
fn verify_binding(cache: &Cache, claim: &Claim, name: &str) -> BindAction {
    // A PVC that was never bound stays Pending. One that was becomes Lost, and then gets the Event.
    let fail = |reason_if_lost: &'static str, message: String| match claim.phase.as_str() {
        _ if !claim.completed => BindAction::Report((Severity::Warning, "FailedBinding", message)),
        "Lost" => BindAction::Report((Severity::Warning, reason_if_lost, message)),
        _ => BindAction::Write(
            claim.identity.patch(Some("status"), json!({"status": {"phase": "Lost"}})),
        ),
    };
    let Some(volume) = cache.named::<Volume>("", name) else {
        return fail("ClaimLost", format!("the claim's PersistentVolume {name:?} does not exist"));
    };
    if volume.is_bound_to(claim) {
        return complete(claim, volume);
    }
    if volume.claim_ref.is_some() && !volume.is_prebound_to(claim) {
        return fail(
            "ClaimMisbound",
            format!("volume {name:?} already bound to a different claim"),
        );
    }
    match volume.mismatch(claim) {
        Some(message) => {
            fail("ClaimLost", format!("Cannot bind to requested volume {name:?}: {message}"))
        }
        None if claim.identity.terminating => BindAction::Idle,
        None => BindAction::Write(volume.bind_to(claim)),
    }
}

/// Completes a mutual binding. Later size and attribute changes are written to the status by the component that makes
/// them.
fn complete(claim: &Claim, volume: &Volume) -> BindAction {
    if !claim.completed {
        let patch = json!({"metadata": {"annotations": {BIND_COMPLETED: "yes"}}});
        return BindAction::Write(claim.identity.patch(None, patch));
    }
    if claim.phase != "Bound" {
        let shape = &volume.properties;
        return BindAction::Write(claim.identity.patch(Some("status"), json!({"status": {
            "phase": "Bound", "accessModes": shape.modes, "capacity": {"storage": shape.size.to_string()},
            "currentVolumeAttributesClassName": shape.attributes_class,
        }})));
    }
    if claim.properties.size > claim.capacity.max(volume.properties.size) {
        let message =
            format!("waiting for the driver to grow the volume to {}", claim.properties.size);
        return BindAction::Report((Severity::Normal, "ExternalExpanding", message));
    }
    BindAction::Idle
}

//! NodeRestriction admission plugin, which limits the fields that a node may write. Podium extends it to Machine
//! objects, which hold each machine's identity.
//!
//! A compromised node must not gain privileges. It cannot update other nodes' pods, attract pods through its Node
//! (labels, removed taints, pod CIDRs), or change its identity in its Machine (identity key, voter status or
//! eligibility, another machine's tunnel key or address).
//!
//! IP addresses can legitimately move between machines, and the machines' objects are then updated in any order. A node
//! may therefore claim another machine's address, but only if it connects from that address ([`User::address`]). To
//! take over a secondary address, it must wait until the previous owner releases the address or is removed.
//!
//! The pod network uses a node's reported address only after a control-plane machine has verified that the node is at
//! that address (`machine::PROVEN_ADDRESSES`).
//!
//! The authorizer has already limited each node to the objects with its name. Components that run on control-plane
//! machines are exempt.

mod error;
mod storage;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use futures::future::BoxFuture;
use podium_store::View;
use podium_types::kind::resources;
use podium_types::kinds::podium::replicated_volume::{MIN_IN_SYNC, ReplicatedVolume, transition};
use podium_types::kinds::podium::{join_token, machine};
use podium_types::node_scope::is_bound_to;
use podium_types::{ObjectKey, object};
use serde::Deserialize as _;
use serde_json::Value;

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::authentication::User;
use crate::status::Status;
use error::NodeWriteError;

/// Label domains reserved for administrators, because they affect scheduling.
const RESERVED_DOMAINS: [&str; 2] = ["kubernetes.io", "k8s.io"];
/// Labels in reserved domains that a node may still set on its Node, as the kubelet does.
const OWN_LABELS: [&str; 11] = [
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "beta.kubernetes.io/os",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "kubernetes.io/arch",
    "node.kubernetes.io/instance-type",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
];
const OWN_LABEL_DOMAINS: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];
/// The fields of its own pods that a node cannot change, because they select Services, policies and devices.
const POD_FIELDS: [[&str; 2]; 4] = [
    ["metadata", "labels"],
    ["status", "resourceClaimStatuses"],
    ["status", "extendedResourceClaimStatus"],
    ["status", "nodeAllocatableResourceClaimStatuses"],
];

#[derive(Debug)]
pub struct NodeRestriction;

impl ValidatingPlugin for NodeRestriction {
    /// Applies the restrictions of the written resource if the user is a node.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let Some(node) = review.user.as_node() else { return Ok(()) };
            let resource = review.resource.storage_resource();
            let checked = if *resource == resources::PODS {
                check_pod(node, review, object)
            } else if *resource == resources::NODES {
                check_node(review.old, object)
            } else if *resource == resources::MACHINES {
                check_machine(node, review, object)
            } else if *resource == resources::ALLOTMENTS {
                check_allotment(node, review.old, object)
            } else if *resource == resources::REPLICATED_VOLUMES {
                check_replicated_volume(node, review.old, object)
            } else if *resource == resources::RESOURCE_SLICES {
                check_slice(node, review.old)
            } else if *resource == resources::LEASES {
                check_lease(node, object)
            } else if *resource == resources::SERVICE_ACCOUNTS {
                check_token(node, review, object)
            } else if *resource == resources::PERSISTENT_VOLUME_CLAIMS {
                storage::check_claim(review.old, object)
            } else if *resource == resources::CSI_NODES {
                storage::check_drivers(node, review.old, object)
            } else {
                Ok(())
            };
            checked.map_err(|error| {
                let detail = format!("node {node:?} {error}");
                Status::forbidden(&review.resource.names, object::name(object), &detail)
            })
        })
    }
}

/// Checks a node's write to a pod. A node may only delete its own pods or update their status.
fn check_pod(node: &str, review: AdmissionRequest<'_>, new: &Value) -> Result<(), NodeWriteError> {
    let is_own_pod =
        review.old.is_some_and(|pod| object::str_at(pod, &["spec", "nodeName"]) == Some(node));
    match (review.operation, is_own_pod) {
        (Operation::Create, _) => Err(NodeWriteError::Creation("pods")),
        (Operation::Connect, _) => Err(NodeWriteError::PodConnection),
        (Operation::Delete, true) => Ok(()),
        (Operation::Update, true) => POD_FIELDS.iter().try_for_each(|path| {
            check_unchanged(review.old.unwrap_or(new), new, path, &path.join("."))
        }),
        (Operation::Update, false) => Err(NodeWriteError::OtherNode("update pod status for pods")),
        (Operation::Delete, false) => Err(NodeWriteError::OtherNode("delete pods")),
    }
}

/// Checks a node's deletion of a ResourceSlice, which the authorizer may not have seen yet.
fn check_slice(node: &str, old: Option<&Value>) -> Result<(), NodeWriteError> {
    if old.is_some_and(|slice| is_bound_to(slice, node)) {
        return Ok(());
    }
    Err(NodeWriteError::OtherNode("delete ResourceSlices"))
}

/// Checks a node's TokenRequest. A node may request only the tokens that its own pods declare, so a compromised node
/// gains no more than those pods' privileges.
fn check_token(
    node: &str,
    review: AdmissionRequest<'_>,
    request: &Value,
) -> Result<(), NodeWriteError> {
    let bound = |field| object::str_at(request, &["spec", "boundObjectRef", field]);
    let name = bound("name").unwrap_or_default();
    let uid = bound("uid").unwrap_or_default();
    if bound("kind") != Some("Pod") || name.is_empty() {
        return Err(NodeWriteError::TokenWithoutPod);
    }
    if uid.is_empty() {
        return Err(NodeWriteError::TokenWithoutUid);
    }
    let key = ObjectKey::new(resources::PODS, review.namespace, name);
    let pod = review.state.get(&key.storage_key());
    let pod: Value = pod
        .and_then(|record| serde_json::from_slice(&record.value).ok())
        .filter(|pod| object::uid(pod) == uid)
        .unwrap_or_default();
    if !is_bound_to(&pod, node) {
        return Err(NodeWriteError::TokenForOtherNode);
    }
    let volumes = object::list_at(&pod, &["spec", "volumes"]).iter();
    let sources = volumes.flat_map(|volume| object::list_at(volume, &["projected", "sources"]));
    let mut tokens = sources.filter_map(|source| source.get("serviceAccountToken"));
    // The empty audience means the API server.
    let requested = match object::list_at(request, &["spec", "audiences"]) {
        [] => "",
        [only] => only.as_str().unwrap_or_default(),
        _ => return Err(NodeWriteError::SeveralAudiences),
    };
    let audience = |token| object::str_at(token, &["audience"]).unwrap_or_default();
    let in_volume = tokens.any(|token| audience(token) == requested);
    if in_volume || storage::driver_wants_token(&pod, requested, review.state) {
        return Ok(());
    }
    Err(NodeWriteError::UndeclaredAudience(requested.to_owned()))
}

/// Checks a node's update of its own Node.
fn check_node(old: Option<&Value>, new: &Value) -> Result<(), NodeWriteError> {
    let Some(old) = old else { return Err(NodeWriteError::Creation("nodes")) };
    // Adding a taint only repels pods, and the machine config may require it. Removing one would attract pods meant for
    // other nodes.
    let taints = |node| object::list_at(node, &["spec", "taints"]);
    if !taints(old).iter().all(|taint| taints(new).contains(taint)) {
        return Err(NodeWriteError::TaintRemoved);
    }
    // This taint makes controllers detach volumes that may be in use.
    if taints(new).iter().any(|taint| {
        taint["key"] == "node.kubernetes.io/out-of-service" && !taints(old).contains(taint)
    }) {
        return Err(NodeWriteError::OutOfService);
    }
    for (path, description) in [
        (["spec", "podCIDR"], "pod addresses"),
        (["spec", "podCIDRs"], "pod addresses"),
        (["metadata", "ownerReferences"], "ownerReferences"),
    ] {
        check_unchanged(old, new, &path, description)?;
    }
    storage::check_attached(old, new)?;
    storage::check_hostname(old, new)?;
    let before = object::at(old, &["metadata", "labels"]);
    let after = object::at(new, &["metadata", "labels"]);
    let names: BTreeSet<&String> = [before, after]
        .into_iter()
        .filter_map(Value::as_object)
        .flat_map(|labels| labels.keys())
        .collect();
    let changed = names.into_iter().filter(|name| before.get(name) != after.get(name));
    let refused: Vec<&str> =
        changed.map(String::as_str).filter(|name| !is_own_label(name)).collect();
    match refused.as_slice() {
        [] => Ok(()),
        refused => Err(NodeWriteError::ReservedLabels(refused.join(", "))),
    }
}

fn is_own_label(label: &str) -> bool {
    let Some((domain, _)) = label.split_once('/') else { return true };
    let is_within = |parent: &&str| {
        domain.strip_suffix(*parent).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    OWN_LABELS.contains(&label)
        || OWN_LABEL_DOMAINS.iter().any(is_within)
        || !RESERVED_DOMAINS.iter().any(is_within)
}

fn check_allotment(node: &str, old: Option<&Value>, new: &Value) -> Result<(), NodeWriteError> {
    let Some(old) = old.filter(|allotment| is_bound_to(allotment, node)) else {
        return Err(NodeWriteError::OtherNode("update allotments"));
    };
    // A dangling owner reference would get the Allotment garbage-collected and its data erased.
    let fixed = ["finalizers", "ownerReferences"];
    fixed.into_iter().try_for_each(|field| check_unchanged(old, new, &["metadata", field], field))
}

/// Checks a node's write to a ReplicatedVolume. Allows only the changes that the replication protocol permits this node
/// to make.
fn check_replicated_volume(
    node: &str,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), NodeWriteError> {
    let Some(old) = old else { return Err(NodeWriteError::Creation("replicated volumes")) };
    for field in ["finalizers", "ownerReferences"] {
        check_unchanged(old, new, &["metadata", field], field)?;
    }
    check_unchanged(old, new, &["metadata", "annotations", MIN_IN_SYNC], MIN_IN_SYNC)?;
    let read = |volume: &Value| {
        ReplicatedVolume::deserialize(volume).map_err(NodeWriteError::MalformedVolume)
    };
    transition::check_status(&read(old)?, node, &read(new)?.status)
        .map_err(NodeWriteError::VolumeTransition)
}

fn check_lease(node: &str, lease: &Value) -> Result<(), NodeWriteError> {
    if object::name(lease) == node {
        return Ok(());
    }
    Err(NodeWriteError::OtherName("node lease"))
}

/// Checks a node's update of its own Machine.
fn check_machine(
    node: &str,
    review: AdmissionRequest<'_>,
    new: &Value,
) -> Result<(), NodeWriteError> {
    let Some(old) = review.old else { return Err(NodeWriteError::Creation("machines")) };
    for (path, description) in [
        (["spec", "identityKey"], "its identity"),
        (["spec", "podCIDRs"], "pod addresses"),
        (["spec", "voting"], "its voter eligibility"),
        (["spec", "os"], "its desired OS version"),
        (["spec", "newcomer"], "its join details (spec.newcomer)"),
        // A finalizer would block removal of the Machine.
        (["metadata", "finalizers"], "finalizers"),
        (["metadata", "ownerReferences"], "ownerReferences"),
    ] {
        check_unchanged(old, new, &path, description)?;
    }
    check_unchanged(old, new, &["metadata", "labels", join_token::LABEL], "its join token label")?;
    let proven = ["metadata", "annotations", machine::PROVEN_ADDRESSES];
    check_unchanged(old, new, &proven, "its proven addresses")?;
    let has_role = |machine, role| object::at(machine, &["status", role]).as_bool() == Some(true);
    if ["voter", "learner"].into_iter().any(|role| has_role(new, role) && !has_role(old, role)) {
        return Err(NodeWriteError::ClaimsToVote);
    }
    check_addresses_and_key(node, review.user, review.state, old, new)
}

fn check_unchanged(
    old: &Value,
    new: &Value,
    path: &[&str],
    description: &str,
) -> Result<(), NodeWriteError> {
    if object::at(old, path) == object::at(new, path) {
        return Ok(());
    }
    Err(NodeWriteError::Modified(description.to_owned()))
}

/// Rejects a node's attempt to claim another Machine's tunnel key or addresses, which determine routing.
fn check_addresses_and_key(
    node: &str,
    user: &User,
    state: &View,
    old: &Value,
    new: &Value,
) -> Result<(), NodeWriteError> {
    let new_key = tunnel_key(new).filter(|new_key| tunnel_key(old) != Some(*new_key));
    let mut claimed = addresses(new);
    let old_addresses = addresses(old);
    // The node may keep its addresses, and may take the one from which it connects.
    claimed.retain(|address| !old_addresses.contains(address) && user.address != Some(*address));
    if new_key.is_none() && claimed.is_empty() {
        return Ok(());
    }
    for record in state.range(&ObjectKey::prefix(&resources::MACHINES, None)) {
        let Ok(other) = serde_json::from_slice::<Value>(&record.value) else { continue };
        let name = object::name(&other);
        if name == node {
            continue;
        }
        if new_key.is_some() && tunnel_key(&other) == new_key {
            return Err(NodeWriteError::KeyTaken { machine: name.to_owned() });
        }
        if let Some(address) = addresses(&other).intersection(&claimed).next() {
            return Err(NodeWriteError::AddressTaken {
                address: *address,
                machine: name.to_owned(),
            });
        }
    }
    Ok(())
}

fn tunnel_key(machine: &Value) -> Option<&str> {
    object::str_at(machine, &["spec", "publicKey"])
}

/// Returns all addresses that a Machine advertises.
fn addresses(machine: &Value) -> BTreeSet<IpAddr> {
    let endpoint = object::str_at(machine, &["spec", "endpoint"]);
    let endpoint = endpoint.and_then(|text| text.parse::<SocketAddr>().ok());
    let listed = object::list_at(machine, &["status", "addresses"]).iter();
    let listed = listed.filter_map(|entry| entry.get("address")?.as_str()?.parse().ok());
    listed.chain(endpoint.map(|endpoint| endpoint.ip())).collect()
}

#[cfg(test)]
mod tests;

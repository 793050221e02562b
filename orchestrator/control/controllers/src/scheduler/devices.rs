//! Device allocation for ResourceClaims (the counterpart of kube-scheduler's DynamicResources plugin).
//!
//! A pod is bound only once the cache shows all its claims as allocated and reserved for it. Before that, one cycle adds the claim's
//! finalizer and the next writes the allocation. Each write is conditional on the claim's resourceVersion and each cycle sees the writes of
//! the previous one, so no device is allocated twice. A pod that no longer fits gives up its reservations, which frees the devices.

mod allocator;
mod capacity;
mod inventory;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use podium_types::ObjectKey;
use podium_types::kind::resources::{DEVICE_CLASSES, RESOURCE_CLAIM_TEMPLATES, RESOURCE_CLAIMS};
use podium_types::object::list_at;
use serde_json::{Value, json};

use super::candidates::Candidates;
use super::device_selectors::{RETRY_DELAY, Selectors};
use super::filter::Reason;
use crate::cache::Cache;
use crate::object::Object;
use crate::plan::Plan;
use crate::pod::{Pod, ResourceClaimUse, Spec};
use crate::workloads::resource_claim::{
    FINALIZER, RESERVATIONS_MAX, includes, json_of, references, reservation, reservations,
};

use allocator::{Alternative, Failure, Request};
use inventory::Inventory;

/// The device state of one scheduling cycle. It costs nothing unless a pending pod has claims.
#[derive(Default)]
pub(super) struct AssumedClaims<'a> {
    inventory: OnceCell<Inventory<'a>>,
    updates: BTreeMap<&'a ObjectKey, ClaimUpdate<'a>>,
    selectors: RefCell<BTreeSet<Selectors>>,
}

/// The status that a claim should have after this cycle.
struct ClaimUpdate<'a> {
    claim: &'a Object,
    allocation: Value,
    reserved: Vec<Value>,
}

impl<'a> AssumedClaims<'a> {
    /// Returns the number of claims that this cycle writes.
    pub(super) fn count(&self) -> usize {
        self.updates.len()
    }

    /// Adds the claim writes and the selectors in use to the cycle's plan.
    pub(super) fn finish(self, cache: &Cache, plan: &mut Plan) {
        for ClaimUpdate { claim, allocation, reserved } in self.updates.into_values() {
            let is_new = json_of(claim)["status"]["allocation"].is_null();
            plan.push(match is_new && !claim.metadata.has_finalizer(FINALIZER) {
                true => claim.add_finalizer(FINALIZER),
                false => claim.patch(
                    Some("status"),
                    json!({"status": {"allocation": allocation, "reservedFor": reserved}}),
                ),
            });
        }
        plan.device_selectors = self.selectors.into_inner();
        let mut results =
            plan.device_selectors.iter().filter_map(|selectors| cache.selectors.get(selectors));
        if results.any(|results| results.aborted.is_some()) {
            plan.wake(RETRY_DELAY);
        }
    }

    /// Removes an unschedulable pod from the `reservedFor` lists of its ResourceClaims.
    pub(super) fn unreserve(&mut self, cache: &'a Cache, pod: &Pod) {
        for claim in references(pod).filter_map(|key| cache.object(&key)) {
            if includes(reservations(claim), pod) {
                self.update(claim).reserved.retain(|consumer| consumer["uid"] != *pod.metadata.uid);
            }
        }
    }

    fn allocation<'s>(&'s self, claim: &'s Object) -> &'s Value {
        self.updates
            .get(&*claim.key)
            .map_or(&json_of(claim)["status"]["allocation"], |update| &update.allocation)
    }

    fn update(&mut self, claim: &'a Object) -> &mut ClaimUpdate<'a> {
        self.updates.entry(&claim.key).or_insert_with(|| {
            let allocation = json_of(claim)["status"]["allocation"].clone();
            ClaimUpdate { claim, allocation, reserved: reservations(claim).to_vec() }
        })
    }
}

/// A problem with a pod's ResourceClaims that rules out every node.
#[derive(Debug, thiserror::Error)]
enum ClaimError<'a> {
    #[error("resourceclaimtemplate {0:?} not found")]
    TemplateNotFound(&'a str),
    #[error("resourceclaim {0:?} not found")]
    NotFound(&'a str),
    #[error("resourceclaim {0:?} is being deleted")]
    Terminating(&'a str),
    #[error("request {request}: device class {class} does not exist")]
    DeviceClassNotFound { request: String, class: &'a str },
}

/// The ResourceClaims of a group of equivalent pods.
#[derive(Default)]
pub(super) struct Claims<'a> {
    claims: Vec<&'a Object>,
    /// The requests of the claims that are not allocated.
    requests: Vec<Request<'a>>,
    /// The reason why the pods can run on no node, if there is one.
    pub(super) obstacle: Option<String>,
    /// Whether a ResourceClaim or a selector result is about to arrive, so that a scheduling failure is not worth reporting.
    pub(super) is_undecided: Cell<bool>,
}

impl<'a> Claims<'a> {
    pub(super) fn new(candidates: &Candidates<'a>, namespace: &str, spec: &Spec) -> Self {
        let mut claims = Self::default();
        let added = spec
            .resource_claims
            .iter()
            .try_for_each(|entry| claims.add(candidates, namespace, entry));
        claims.obstacle = added.err().map(|error| error.to_string());
        claims
    }

    fn add<'e>(
        &mut self,
        candidates: &Candidates<'a>,
        namespace: &str,
        entry: &'e ResourceClaimUse,
    ) -> Result<(), ClaimError<'e>>
    where
        'a: 'e,
    {
        let get = |resource, name: &str| {
            candidates.cache.object(&ObjectKey::new(resource, namespace, name))
        };
        let Some(name) = &entry.claim else {
            let template = entry.template.as_deref().unwrap_or_default();
            self.is_undecided.set(get(RESOURCE_CLAIM_TEMPLATES, template).is_some());
            return Err(ClaimError::TemplateNotFound(template));
        };
        let claim = get(RESOURCE_CLAIMS, name).ok_or(ClaimError::NotFound(name))?;
        if claim.terminating() {
            return Err(ClaimError::Terminating(name));
        }
        if self.claims.iter().any(|added| added.key == claim.key) {
            return Ok(());
        }
        self.claims.push(claim);
        if candidates.devices.allocation(claim).is_null() {
            for request in list_at(json_of(claim), &["spec", "devices", "requests"]) {
                let alternatives = resolve_alternatives(candidates, request)?;
                self.requests.push(Request { claim, alternatives });
            }
        }
        Ok(())
    }

    /// Returns the reason why the claims cannot be satisfied on a node, if there is one.
    pub(super) fn objection(&self, candidates: &Candidates<'_>, node: usize) -> Option<Reason> {
        if self.claims.is_empty() && self.obstacle.is_none() {
            return None;
        }
        Some(match self.allocate(candidates, node).err()? {
            Failure::Rejected(reason) => reason,
            Failure::SelectorsPending => {
                self.is_undecided.set(true);
                "node(s) have devices that are still being evaluated".into()
            }
        })
    }

    /// Returns true if the pod can be bound.
    pub(super) fn are_reserved_for(&self, pod: &Pod) -> bool {
        self.obstacle.is_none()
            && self.claims.iter().all(|claim| includes(reservations(claim), pod))
    }

    /// Allocates the claims for a node and reserves them for the pod. Returns false if a claim has no room for another pod.
    pub(super) fn reserve(&self, candidates: &mut Candidates<'a>, pod: &Pod, node: usize) -> bool {
        let unreserved = self.claims.iter().filter(|claim| !includes(reservations(claim), pod));
        let is_full = |claim: &&Object| {
            let update = candidates.devices.updates.get(&*claim.key);
            update.map_or(reservations(claim), |update| &update.reserved).len() >= RESERVATIONS_MAX
        };
        if unreserved.clone().any(is_full) {
            return false;
        }
        let Ok(allocations) = self.allocate(candidates, node) else { return false };
        for (claim, allocation) in allocations {
            if let Some(inventory) = candidates.devices.inventory.get_mut() {
                inventory.add_allocation(&allocation);
            }
            candidates.devices.update(claim).allocation = allocation;
        }
        for claim in unreserved {
            candidates.devices.update(claim).reserved.push(reservation(pod));
        }
        true
    }

    /// Returns an allocation on this node for each claim that has none.
    fn allocate(
        &self,
        candidates: &Candidates<'_>,
        node: usize,
    ) -> Result<Vec<(&'a Object, Value)>, Failure> {
        let unavailable = || Failure::Rejected("resourceclaim not available on the node".into());
        if self.obstacle.is_some() {
            return Err(unavailable());
        }
        let node = candidates.nodes[node].node_info.node.as_ref().ok_or_else(unavailable)?;
        let assumed = &candidates.devices;
        let mut selectors =
            self.claims.iter().filter_map(|claim| assumed.allocation(claim).get("nodeSelector"));
        if !selectors.all(|selector| inventory::selects(selector, node)) {
            return Err(unavailable());
        }
        let is_pending = |claim: &Object| assumed.allocation(claim).is_null();
        let requests: Vec<_> =
            self.requests.iter().filter(|request| is_pending(request.claim)).collect();
        let inventory = assumed.inventory.get_or_init(|| Inventory::new(candidates.cache));
        let picks = allocator::search(inventory, &requests, node, &|work| candidates.count(work))?;
        let pending = self.claims.iter().filter(|claim| is_pending(claim));
        Ok(pending
            .map(|claim| (*claim, allocator::build_allocation(claim, &picks, node)))
            .collect())
    }
}

/// Resolves a request's `exactly` or `firstAvailable`.
fn resolve_alternatives<'a>(
    candidates: &Candidates<'a>,
    request: &'a Value,
) -> Result<Vec<Alternative<'a>>, ClaimError<'a>> {
    let request_name = text(&request["name"]);
    let exact = request.get("exactly").map(|spec| (request_name.to_owned(), spec));
    let subrequests = list_at(request, &["firstAvailable"])
        .iter()
        .map(|spec| (format!("{request_name}/{}", text(&spec["name"])), spec));
    let alternatives = exact.into_iter().chain(subrequests);
    alternatives.map(|(name, spec)| resolve_alternative(candidates, name, spec)).collect()
}

/// Looks up the DeviceClass and the selector results of an exact request or a subrequest, and records that its selectors are in use.
fn resolve_alternative<'a>(
    candidates: &Candidates<'a>,
    name: String,
    spec: &'a Value,
) -> Result<Alternative<'a>, ClaimError<'a>> {
    let cache = candidates.cache;
    let class_name = text(&spec["deviceClassName"]);
    let Some(class) = cache.object(&ObjectKey::new(DEVICE_CLASSES, "", class_name)) else {
        return Err(ClaimError::DeviceClassNotFound { request: name, class: class_name });
    };
    let class = &json_of(class)["spec"];
    let selectors: Selectors = [class, spec]
        .into_iter()
        .flat_map(|owner| list_at(owner, &["selectors"]))
        .map(|selector| text(&selector["cel"]["expression"]).to_owned())
        .collect();
    let selects_all = selectors.is_empty();
    let results = cache.selectors.get(&selectors);
    if !selects_all {
        candidates.devices.selectors.borrow_mut().insert(selectors);
    }
    Ok(Alternative { name, spec, class, selects_all, results })
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn entries(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().into_iter().flatten()
}

//! Backtracking search for devices that satisfy all requests of a pod on one node (structured parameters, KEP-4381).

use podium_types::k8s::api::core::v1::{
    Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm,
};
use podium_types::k8s::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceClassSpec,
    DeviceConstraint, DeviceRequestAllocationResult, DeviceTaint, DeviceToleration,
    ExactDeviceRequest,
};

use super::Claim;
use super::capacity::{self, Share};
use super::inventory::{Device, Inventory};
use crate::scheduler::device_selectors::{Abort, Results};
use crate::scheduler::filter::Reason;

/// The API's limit on the devices in one claim's allocation.
const DEVICES_PER_CLAIM_MAX: usize = 32;
/// The most devices allocated to one pod. The search recurses once per device, so this limit bounds its stack.
const DEVICES_PER_POD_MAX: usize = 256;
/// The limit on search attempts, since the search is exponential in the worst case. It covers all subsets of twelve
/// devices.
const ATTEMPTS_MAX: usize = 5000;

/// One entry of a claim's `spec.devices.requests`.
pub(super) struct Request<'a> {
    pub(super) claim: Claim<'a>,
    /// The ways to satisfy the request, the preferred one first.
    pub(super) alternatives: Vec<Alternative<'a>>,
}

/// An exact request or a subrequest.
pub(super) struct Alternative<'a> {
    /// The request's name, as `request` or `request/subrequest`.
    pub(super) name: &'a str,
    pub(super) spec: &'a ExactDeviceRequest,
    pub(super) class: &'a DeviceClassSpec,
    /// Whether every device matches, because neither the DeviceClass nor the request has selectors.
    pub(super) selects_all: bool,
    pub(super) results: Option<&'a Results>,
}

pub(super) enum Failure {
    /// The selectors have not been evaluated on all of the node's slices yet.
    SelectorsPending,
    Rejected(Reason),
}

/// A device chosen for a request.
#[derive(Clone)]
pub(super) struct Pick<'a> {
    claim: Claim<'a>,
    request: &'a Alternative<'a>,
    device: Device<'a>,
    /// The consumed capacity, if the device allows multiple allocations.
    share: Option<Share>,
}

/// The candidate devices for one request or subrequest, of which `count` must be allocated.
struct Choice<'a> {
    devices: Vec<Pick<'a>>,
    count: usize,
}

struct Search<'a> {
    inventory: &'a Inventory<'a>,
    picks: Vec<Pick<'a>>,
    attempts: usize,
}

/// Finds the first combination of devices that satisfies the requests, and reports the work done to `count_work`.
pub(super) fn search<'a>(
    inventory: &'a Inventory<'a>,
    requests: &[&'a Request<'a>],
    node: &Node,
    count_work: &dyn Fn(usize),
) -> Result<Vec<Pick<'a>>, Failure> {
    let mut search = Search { inventory, picks: Vec::new(), attempts: 0 };
    let devices = inventory.devices_on(node);
    let mut choices = Vec::new();
    for request in requests {
        count_work(devices.len());
        let alternatives = request
            .alternatives
            .iter()
            .map(|alternative| search.find_candidates(request.claim, alternative, &devices));
        choices.push(alternatives.collect::<Result<Vec<_>, _>>()?);
    }
    let is_possible = choices
        .iter()
        .all(|alternatives| alternatives.iter().any(|choice| choice.devices.len() >= choice.count));
    let is_found = is_possible && search.satisfy(&choices);
    count_work(search.attempts);
    match (is_found, search.attempts < ATTEMPTS_MAX) {
        (true, _) => Ok(search.picks),
        (false, true) => Err(Failure::Rejected("cannot allocate all claims".into())),
        (false, false) => {
            Err(Failure::Rejected("cannot allocate all claims within the search limit".into()))
        }
    }
}

impl<'a> Search<'a> {
    /// Finds the devices of a node that could serve a request, regardless of the other requests.
    fn find_candidates(
        &self,
        claim: Claim<'a>,
        request: &'a Alternative<'a>,
        node_devices: &[Device<'a>],
    ) -> Result<Choice<'a>, Failure> {
        let mut devices = Vec::new();
        for device in node_devices {
            if request.selects(device)?
                && let Some(consumed) = capacity::compute_consumption(device, request.spec)
            {
                let share =
                    (device.spec.allow_multiple_allocations == Some(true)).then_some(consumed);
                devices.push(Pick { claim, request, device: *device, share });
            }
        }
        let count = match request.spec.allocation_mode.as_deref() {
            Some("All") => devices.len().max(1),
            _ => request.spec.count.and_then(|count| usize::try_from(count).ok()).unwrap_or(1),
        };
        devices.retain(|pick| {
            pick.device.is_allocatable()
                && request.tolerates(&pick.device)
                && self.is_available(pick)
        });
        Ok(Choice { devices, count })
    }

    fn satisfy(&mut self, requests: &[Vec<Choice<'a>>]) -> bool {
        let Some((alternatives, later_requests)) = requests.split_first() else { return true };
        alternatives.iter().any(|choice| self.take(&choice.devices, choice.count, later_requests))
    }

    /// Takes `count` of the devices such that the later requests can be satisfied too. On failure the picks are
    /// unchanged.
    fn take(
        &mut self,
        mut devices: &[Pick<'a>],
        count: usize,
        later_requests: &[Vec<Choice<'a>>],
    ) -> bool {
        let Some(remaining) = count.checked_sub(1) else { return self.satisfy(later_requests) };
        while let Some((pick, rest)) = devices.split_first()
            && rest.len() >= remaining
            && self.attempts < ATTEMPTS_MAX
        {
            self.attempts = self.attempts.saturating_add(1);
            if self.is_available(pick) && self.meets_constraints(pick) {
                self.picks.push(pick.clone());
                if self.take(rest, remaining, later_requests) {
                    return true;
                }
                self.picks.pop();
            }
            devices = rest;
        }
        false
    }

    /// Returns true if the device has room for the pick, given the existing allocations and the earlier picks. A
    /// `share` of `None` is an exclusive use.
    fn is_available(&self, pick: &Pick<'_>) -> bool {
        let is_same_device = |other: &&Pick<'_>| other.device.id == pick.device.id;
        // Admin access consumes nothing, but a claim cannot list a device twice.
        if pick.request.is_admin() {
            return !self
                .picks
                .iter()
                .filter(is_same_device)
                .any(|other| other.claim == pick.claim);
        }
        let consuming_picks = self.picks.iter().filter(|other| !other.request.is_admin());
        let picked_uses = consuming_picks.clone().filter(is_same_device).map(|other| &other.share);
        let uses: Vec<_> = self
            .inventory
            .uses(&pick.device)
            .iter()
            .chain(picked_uses)
            .chain([&pick.share])
            .collect();
        let shares: Option<Vec<_>> = uses.iter().map(|share| share.as_ref()).collect();
        let has_capacity = match shares {
            Some(shares) => capacity::shares_fit(&pick.device, &shares),
            // An exclusive use must be the only one.
            None => uses.len() == 1,
        };
        has_capacity
            && capacity::counters_fit(&pick.device, |device| {
                !self.inventory.uses(device).is_empty()
                    || consuming_picks.clone().any(|other| other.device.id == device.id)
            })
    }

    /// Returns true if the pick keeps its claim and pod within the device limits, and meets the claim's constraints.
    fn meets_constraints(&self, pick: &Pick<'a>) -> bool {
        let claim_picks = self.picks.iter().filter(|other| other.claim == pick.claim);
        if claim_picks.clone().count() >= DEVICES_PER_CLAIM_MAX
            || self.picks.len() >= DEVICES_PER_POD_MAX
        {
            return false;
        }
        let constraints = pick.claim.view.constraints.iter();
        let mut applicable = constraints.filter(|constraint| pick.request.is_bound_by(constraint));
        applicable.all(|constraint| {
            let must_be_equal = constraint.match_attribute.is_some();
            let name = constraint
                .match_attribute
                .as_deref()
                .or(constraint.distinct_attribute.as_deref())
                .unwrap_or_default();
            let Some(value) = pick.device.find_attribute(name) else { return false };
            let mut others =
                claim_picks.clone().filter(|other| other.request.is_bound_by(constraint));
            others.all(|other| (other.device.find_attribute(name) == Some(value)) == must_be_equal)
        })
    }
}

impl Alternative<'_> {
    fn is_admin(&self) -> bool {
        self.spec.admin_access == Some(true)
    }

    fn selects(&self, device: &Device<'_>) -> Result<bool, Failure> {
        if self.selects_all {
            return Ok(true);
        }
        let results = self.results.ok_or(Failure::SelectorsPending)?;
        match (results.find_matches(device.slice.object), &results.aborted) {
            (Some(Ok(indexes)), _) => Ok(indexes.contains(&device.index)),
            (Some(Err(cause)), _) | (None, Some(Abort { cause, .. })) => Err(Failure::Rejected(
                format!("cannot evaluate the CEL selectors of request {}: {cause:.200}", self.name)
                    .into(),
            )),
            (None, None) => Err(Failure::SelectorsPending),
        }
    }

    fn tolerates(&self, device: &Device<'_>) -> bool {
        let tolerations = self.spec.tolerations.as_deref().unwrap_or_default();
        let taints = device.spec.taints.iter().flatten();
        taints
            .filter(|taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute"))
            .all(|taint| tolerations.iter().any(|toleration| matches_taint(toleration, taint)))
    }

    fn is_bound_by(&self, constraint: &DeviceConstraint) -> bool {
        self.is_among(constraint.requests.as_deref().unwrap_or_default())
    }

    /// Returns true if the `requests` of a constraint or a configuration cover this one. An empty list covers all.
    fn is_among(&self, names: &[String]) -> bool {
        let parent_name = self.name.split_once('/').map_or(self.name, |(parent, _)| parent);
        names.is_empty() || names.iter().any(|name| name == self.name || name == parent_name)
    }
}

fn matches_taint(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let key = toleration.key.as_deref().unwrap_or_default();
    let effect = toleration.effect.as_deref().unwrap_or_default();
    let has_same_value = toleration.value.as_deref().unwrap_or_default()
        == taint.value.as_deref().unwrap_or_default();
    (key.is_empty() || key == taint.key)
        && (effect.is_empty() || effect == taint.effect)
        && (toleration.operator.as_deref() == Some("Exists") || has_same_value)
}

/// Builds a claim's `status.allocation`.
pub(super) fn build_allocation(
    claim: Claim<'_>,
    picks: &[Pick<'_>],
    node: &Node,
) -> AllocationResult {
    let picks: Vec<_> = picks.iter().filter(|pick| pick.claim == claim).collect();
    let results = picks.iter().enumerate().map(|(index, pick)| build_result(index, pick)).collect();
    let term = build_node_selector_term(&picks, node);
    AllocationResult {
        devices: Some(DeviceAllocationResult {
            results: Some(results),
            config: Some(collect_config(claim, &picks)),
        }),
        node_selector: term.map(|term| NodeSelector { node_selector_terms: vec![term] }),
        allocation_timestamp: None,
    }
}

/// Collects the driver configuration for the requests of a claim's picks: that of their classes, then the claim's own.
fn collect_config(claim: Claim<'_>, picks: &[&Pick<'_>]) -> Vec<DeviceAllocationConfiguration> {
    let mut requests: Vec<_> = picks.iter().map(|pick| pick.request).collect();
    requests.dedup_by(|first, second| first.name == second.name);
    let mut config = Vec::new();
    for request in &requests {
        for entry in request.class.config.iter().flatten() {
            config.push(DeviceAllocationConfiguration {
                source: "FromClass".to_owned(),
                requests: Some(vec![request.name.to_owned()]),
                opaque: entry.opaque.clone(),
            });
        }
    }
    for entry in &claim.view.config {
        let names = entry.requests.as_deref().unwrap_or_default();
        if requests.iter().any(|request| request.is_among(names)) {
            config.push(DeviceAllocationConfiguration {
                source: "FromClaim".to_owned(),
                requests: Some(names.to_vec()),
                opaque: entry.opaque.clone(),
            });
        }
    }
    config
}

/// Builds one entry of `status.allocation.devices.results`.
fn build_result(index: usize, pick: &Pick<'_>) -> DeviceRequestAllocationResult {
    let [driver, pool, device] = pick.device.id.map(str::to_owned);
    // A plan has no randomness, so the UUID of a share is derived from that of the claim.
    let uid_suffix = pick.claim.object.uid().get(2..).unwrap_or_default();
    DeviceRequestAllocationResult {
        request: pick.request.name.to_owned(),
        driver,
        pool,
        device,
        admin_access: pick.request.spec.admin_access,
        tolerations: pick.request.spec.tolerations.clone(),
        share_id: pick.share.is_some().then(|| format!("{index:02x}{uid_suffix}")),
        consumed_capacity: pick.share.clone(),
        ..DeviceRequestAllocationResult::default()
    }
}

/// Returns the node selector term for the nodes that can reach all devices, or `None` if every node can.
fn build_node_selector_term(picks: &[&Pick<'_>], node: &Node) -> Option<NodeSelectorTerm> {
    if picks.iter().any(|pick| pick.device.is_node_local()) {
        let has_name = NodeSelectorRequirement {
            key: "metadata.name".to_owned(),
            operator: "In".to_owned(),
            values: Some(vec![node.metadata.name.clone().unwrap_or_default()]),
        };
        return Some(NodeSelectorTerm {
            match_expressions: None,
            match_fields: Some(vec![has_name]),
        });
    }
    // The API allows only one term in the selector of a device.
    let selectors = picks.iter().filter_map(|pick| pick.device.node_scope().selector);
    let mut terms: Vec<_> = selectors.flat_map(|selector| &selector.node_selector_terms).collect();
    terms.dedup();
    if terms.is_empty() {
        return None;
    }
    let expressions = terms.iter().flat_map(|term| term.match_expressions.iter().flatten());
    let fields = terms.iter().flat_map(|term| term.match_fields.iter().flatten());
    Some(NodeSelectorTerm {
        match_expressions: Some(expressions.cloned().collect()),
        match_fields: Some(fields.cloned().collect()),
    })
}

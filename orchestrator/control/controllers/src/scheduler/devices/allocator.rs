//! Backtracking search for devices that satisfy all requests of a pod on one node (structured parameters, KEP-4381).

use podium_types::k8s::api::core::v1::Node;
use podium_types::object::list_at;
use serde_json::{Value, json};

use super::inventory::{Device, Inventory};
use super::{capacity, text};
use crate::object::Object;
use crate::scheduler::device_selectors::{Abort, Results};
use crate::scheduler::filter::Reason;
use crate::workloads::resource_claim::json_of;

/// The API's limit on the devices in one claim's allocation.
const DEVICES_PER_CLAIM_MAX: usize = 32;
/// The most devices allocated to one pod. The search recurses once per device, so this limit bounds its stack.
const DEVICES_PER_POD_MAX: usize = 256;
/// The limit on search attempts, since the search is exponential in the worst case. It covers all subsets of twelve devices.
const ATTEMPTS_MAX: usize = 5000;

/// One entry of a claim's `spec.devices.requests`.
pub(super) struct Request<'a> {
    pub(super) claim: &'a Object,
    /// The ways to satisfy the request, the preferred one first.
    pub(super) alternatives: Vec<Alternative<'a>>,
}

/// An exact request or a subrequest.
pub(super) struct Alternative<'a> {
    /// The request's name, as `request` or `request/subrequest`.
    pub(super) name: String,
    pub(super) spec: &'a Value,
    /// The spec of the DeviceClass.
    pub(super) class: &'a Value,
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
    claim: &'a Object,
    request: &'a Alternative<'a>,
    device: Device<'a>,
    /// The consumed capacity, if the device allows multiple allocations.
    share: Option<Value>,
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
        claim: &'a Object,
        request: &'a Alternative<'a>,
        node_devices: &[Device<'a>],
    ) -> Result<Choice<'a>, Failure> {
        let mut devices = Vec::new();
        for device in node_devices {
            if request.selects(device)?
                && let Some(consumed) = capacity::compute_consumption(device, request.spec)
            {
                let share = (device.json["allowMultipleAllocations"] == true).then_some(consumed);
                devices.push(Pick { claim, request, device: *device, share });
            }
        }
        let count = match text(&request.spec["allocationMode"]) {
            "All" => devices.len().max(1),
            _ => request.spec["count"].as_u64().map_or(1, |count| count as usize),
        };
        devices.retain(|pick| {
            pick.device.is_allocatable()
                && request.tolerates(&pick.device)
                && self.is_available(pick)
        });
        Ok(Choice { devices, count })
    }

    fn satisfy(&mut self, requests: &[Vec<Choice<'a>>]) -> bool {
        let Some((alternatives, later)) = requests.split_first() else { return true };
        alternatives.iter().any(|choice| self.take(&choice.devices, choice.count, later))
    }

    /// Takes `count` of the devices such that the later requests can be satisfied too. On failure the picks are unchanged.
    fn take(&mut self, mut devices: &[Pick<'a>], count: usize, later: &[Vec<Choice<'a>>]) -> bool {
        let Some(remaining) = count.checked_sub(1) else { return self.satisfy(later) };
        while let Some((pick, rest)) = devices.split_first()
            && rest.len() >= remaining
            && self.attempts < ATTEMPTS_MAX
        {
            self.attempts = self.attempts.saturating_add(1);
            if self.is_available(pick) && self.meets_constraints(pick) {
                self.picks.push(pick.clone());
                if self.take(rest, remaining, later) {
                    return true;
                }
                self.picks.pop();
            }
            devices = rest;
        }
        false
    }

    /// Returns true if the device has room for the pick, given the existing allocations and the earlier picks.
    fn is_available(&self, pick: &Pick<'_>) -> bool {
        let is_same_device = |other: &&Pick<'_>| other.device.id == pick.device.id;
        // Admin access consumes nothing, but a claim cannot list a device twice.
        if pick.request.is_admin() {
            return !self
                .picks
                .iter()
                .filter(is_same_device)
                .any(|other| other.claim.key == pick.claim.key);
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
        let has_room = match shares {
            Some(shares) => capacity::shares_fit(&pick.device, &shares),
            // An exclusive use must be the only one.
            None => uses.len() == 1,
        };
        has_room
            && capacity::counters_fit(&pick.device, |device| {
                !self.inventory.uses(device).is_empty()
                    || consuming_picks.clone().any(|other| other.device.id == device.id)
            })
    }

    fn meets_constraints(&self, pick: &Pick<'a>) -> bool {
        let claim_picks = self.picks.iter().filter(|other| other.claim.key == pick.claim.key);
        if claim_picks.clone().count() >= DEVICES_PER_CLAIM_MAX
            || self.picks.len() >= DEVICES_PER_POD_MAX
        {
            return false;
        }
        let constraints = list_at(json_of(pick.claim), &["spec", "devices", "constraints"]);
        let mut applicable =
            constraints.iter().filter(|constraint| pick.request.is_named_by(constraint));
        applicable.all(|constraint| {
            let match_attribute = constraint.get("matchAttribute");
            let must_be_equal = match_attribute.is_some();
            let name = text(match_attribute.unwrap_or(&constraint["distinctAttribute"]));
            let Some(value) = pick.device.find_attribute(name) else { return false };
            let mut others =
                claim_picks.clone().filter(|other| other.request.is_named_by(constraint));
            others.all(|other| (other.device.find_attribute(name) == Some(value)) == must_be_equal)
        })
    }
}

impl Alternative<'_> {
    fn is_admin(&self) -> bool {
        self.spec["adminAccess"] == true
    }

    fn selects(&self, device: &Device<'_>) -> Result<bool, Failure> {
        if self.selects_all {
            return Ok(true);
        }
        let results = self.results.ok_or(Failure::SelectorsPending)?;
        match (results.find_matches(device.slice), &results.aborted) {
            (Some(Ok(indexes)), _) => Ok(indexes.contains(&device.index)),
            (Some(Err(cause)), _) | (None, Some(Abort { cause, .. })) => Err(Failure::Rejected(
                format!("cannot evaluate the CEL selectors of request {}: {cause:.200}", self.name)
                    .into(),
            )),
            (None, None) => Err(Failure::SelectorsPending),
        }
    }

    fn tolerates(&self, device: &Device<'_>) -> bool {
        let tolerations = list_at(self.spec, &["tolerations"]);
        list_at(device.json, &["taints"])
            .iter()
            .filter(|taint| matches!(text(&taint["effect"]), "NoSchedule" | "NoExecute"))
            .all(|taint| tolerations.iter().any(|toleration| matches_taint(toleration, taint)))
    }

    /// Returns true if a constraint or a configuration applies to this request.
    fn is_named_by(&self, entry: &Value) -> bool {
        let names = list_at(entry, &["requests"]);
        names.is_empty()
            || names
                .iter()
                .any(|name| *name == *self.name || name.as_str() == self.name.split('/').next())
    }
}

fn matches_taint(toleration: &Value, taint: &Value) -> bool {
    let covers =
        |field: &str| text(&toleration[field]).is_empty() || toleration[field] == taint[field];
    covers("key")
        && covers("effect")
        && (toleration["operator"] == "Exists"
            || text(&toleration["value"]) == text(&taint["value"]))
}

/// Builds a claim's `status.allocation`.
pub(super) fn build_allocation(claim: &Object, picks: &[Pick<'_>], node: &Node) -> Value {
    let picks: Vec<_> = picks.iter().filter(|pick| pick.claim.key == claim.key).collect();
    let mut requests: Vec<_> = picks.iter().map(|pick| pick.request).collect();
    requests.dedup_by(|first, second| first.name == second.name);
    let mut config = Vec::new();
    for request in &requests {
        let entries = list_at(request.class, &["config"]).iter();
        config.extend(entries.map(
            |entry| json!({"source": "FromClass", "requests": [request.name], "opaque": entry["opaque"]}),
        ));
    }
    for entry in list_at(json_of(claim), &["spec", "devices", "config"]) {
        if requests.iter().any(|request| request.is_named_by(entry)) {
            config.push(json!({"source": "FromClaim", "requests": list_at(entry, &["requests"]), "opaque": entry["opaque"]}));
        }
    }
    let results: Vec<_> =
        picks.iter().enumerate().map(|(index, pick)| build_result(index, pick)).collect();
    let mut allocation = json!({"devices": {"results": results, "config": config}});
    if let Some(term) = build_node_selector_term(&picks, node) {
        allocation["nodeSelector"] = json!({"nodeSelectorTerms": [term]});
    }
    allocation
}

/// Builds one entry of `status.allocation.devices.results`.
fn build_result(index: usize, pick: &Pick<'_>) -> Value {
    let [driver, pool, device] = pick.device.id;
    let mut result =
        json!({"request": pick.request.name, "driver": driver, "pool": pool, "device": device});
    for field in ["adminAccess", "tolerations"] {
        if let Some(value) = pick.request.spec.get(field) {
            result[field] = value.clone();
        }
    }
    if let Some(consumed) = &pick.share {
        // A plan has no randomness, so the UUID is derived from that of the claim.
        result["shareID"] =
            json!(format!("{index:02x}{}", pick.claim.uid().get(2..).unwrap_or_default()));
        result["consumedCapacity"] = consumed.clone();
    }
    result
}

/// Returns the node selector term for the nodes that can reach all devices, or `None` if every node can.
fn build_node_selector_term(picks: &[&Pick<'_>], node: &Node) -> Option<Value> {
    if picks.iter().any(|pick| pick.device.is_node_local()) {
        return Some(
            json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node.metadata.name]}]}),
        );
    }
    // The API allows only one term in the selector of a device.
    let mut terms: Vec<_> = picks
        .iter()
        .flat_map(|pick| list_at(pick.device.node_scope(), &["nodeSelector", "nodeSelectorTerms"]))
        .collect();
    terms.dedup();
    if terms.is_empty() {
        return None;
    }
    let merge =
        |field: &str| terms.iter().flat_map(|term| list_at(term, &[field])).collect::<Vec<_>>();
    Some(
        json!({"matchExpressions": merge("matchExpressions"), "matchFields": merge("matchFields")}),
    )
}

//! Machine, our own kind: `podium.dev/v1`, cluster-scoped.
//!
//! A Machine is the computer under a Node of the same name. Its spec is what other machines need in order to reach it, its
//! status is what the machine tells about itself. Who runs pods, and how full it is, stands in the Node.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::NodeAddress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::allotment::DiskCapacity;
use super::os::{OsOrder, OsStatus};
use crate::GroupResource;
use crate::object::{at, bool_at, i64_at, list_at, str_at};
use crate::resource::{Action, ResourceDefinition, Rules, Scope, Subresource, Verb};
use crate::schema::{MergeMarker, by};
use crate::table::{
    AGE, Column, NAME, UNKNOWN, condition, name, or_none, since, since_creation, string,
    text as text_cell,
};
use crate::time;
use crate::validation::{Path, Report, range, text};

/// `machines.podium.dev`
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "machines");

/// On a Machine: those of its addresses at which a voter has met its key, with commas between them. No node writes it.
pub const PROVEN_ADDRESSES: &str = "podium.dev/proven-addresses";

/// An annotation: the key of the machine's store is to have at least this number.
pub const STORE_KEY: &str = "podium.dev/store-key";

const MERGE: &[MergeMarker] = &[("MachineStatus", "conditions", by("type"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: subresources(),
        counts_generations: true,
        merge_marks: MERGE,
        ..ResourceDefinition::new(RESOURCE, "Machine", MachineRules)
    }
}

fn subresources() -> Vec<Subresource> {
    let part = |name, verbs, action| Subresource { name, kind: None, verbs, action };
    vec![
        part("audit", &[Verb::Get], Action::MachineAudit),
        part("config", &[Verb::Create, Verb::Get, Verb::Update], Action::MachineConfig),
        part(
            "containerimages",
            &[Verb::Create, Verb::Delete, Verb::Get],
            Action::MachineContainerImages,
        ),
        part("drops", &[Verb::Get], Action::MachineDrops),
        part("image", &[Verb::Create], Action::MachineImage),
        part("log", &[Verb::Get], Action::MachineLog),
        part("report", &[Verb::Get], Action::MachineReport),
        part("reset", &[Verb::Create], Action::MachineReset),
        Subresource::status(),
    ]
}

struct MachineRules;

impl Rules for MachineRules {
    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let root = Path::Root;
        let path = root.child("spec");
        let spec = at(object, &["spec"]);
        let endpoint = text(spec, "endpoint");
        if !endpoint.is_empty() && endpoint.parse::<SocketAddr>().is_err() {
            report.invalid(
                &path.child("endpoint"),
                endpoint,
                "must be an address and a port, (e.g. 10.9.8.7:51820)",
            );
        }
        range::pod_ranges(report, object);
        if let Some(voting) = spec.get("voting") {
            report.one_of(&path.child("voting"), voting, &VoterEligibility::NAMES);
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        let root = Path::Root;
        let status = root.child("status");
        let path = status.child("room");
        for (index, room) in list_at(object, &["status", "room"]).iter().enumerate() {
            report.not_negative(&path.index(index).child("bytes"), &room["bytes"]);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Ready", "Whether the machine says that it serves."),
            Column::new("boolean", "Voter", "Whether the machine votes in the store."),
            string("Version", "The version that the machine runs."),
            string("Address", "Its preferred address."),
            string("Uptime", "The time since it booted."),
            AGE,
            string("Boot-Time", "How long its last boot took.").wide(),
            string("Kernel", "The release of its kernel.").wide(),
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        cells(object, now)
    }
}

fn cells(object: &Value, now: Timestamp) -> Vec<Value> {
    let is_new = at(object, &["spec", "newcomer"]).is_object();
    let ready = match condition(object, "Ready") {
        Some(true) => "True",
        Some(false) => "False",
        None if !is_new => "Unknown",
        None if bool_at(object, &["spec", "newcomer", "approved"]) => "Approved",
        None => "WaitsForApproval",
    };
    let first = list_at(object, &["status", "addresses"])
        .first()
        .and_then(|address| str_at(address, &["address"]))
        .or_else(|| str_at(object, &["spec", "newcomer", "address"]));
    let phases = list_at(object, &["status", "phases"]);
    let milliseconds: i64 = phases
        .iter()
        .filter_map(|phase| i64_at(phase, &["durationMilliseconds"]))
        .fold(0, i64::saturating_add);
    let boot = if phases.is_empty() { UNKNOWN.to_owned() } else { format!("{milliseconds}ms") };
    let booted = str_at(object, &["status", "bootedAt"]).and_then(time::parse_time);
    vec![
        name(object),
        Value::from(ready),
        Value::from(bool_at(object, &["status", "voter"])),
        text_cell(object, &["status", "version"], UNKNOWN),
        Value::from(or_none(first.unwrap_or_default())),
        Value::from(since(booted, now)),
        since_creation(object, now),
        Value::from(boot),
        text_cell(object, &["status", "kernel"], UNKNOWN),
    ]
}

/// A computer of the cluster.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Machine {
    /// Standard metadata; the name is that of the machine's Node.
    pub metadata: ObjectMeta,
    /// How others reach it.
    pub spec: MachineSpec,
    /// What it reports.
    pub status: Option<MachineStatus>,
}

impl Machine {
    /// The addresses that it says it has.
    #[must_use]
    pub fn claimed_addresses(&self) -> BTreeSet<IpAddr> {
        let listed = self.status.iter().flat_map(|status| &status.addresses);
        let endpoint = self.spec.endpoint.iter().filter_map(|it| it.parse::<SocketAddr>().ok());
        let listed = listed.filter_map(|it| it.address.parse().ok());
        listed.chain(endpoint.map(|it| it.ip())).collect()
    }

    /// See [`PROVEN_ADDRESSES`]; `None` of one that nobody has looked at, as versions before did not.
    #[must_use]
    pub fn proven_addresses(&self) -> Option<BTreeSet<IpAddr>> {
        let text = self.metadata.annotations.as_ref()?.get(PROVEN_ADDRESSES)?;
        Some(text.split(',').filter_map(|address| address.trim().parse().ok()).collect())
    }

    /// Whether it says that it votes, which no other machine can begin to say.
    #[must_use]
    pub fn votes(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.voter == Some(true))
    }

    /// Whether an address that it claims counts as its own. A voter is believed: it could write the proof itself.
    #[must_use]
    pub fn has_proven(&self, address: IpAddr) -> bool {
        self.votes() || self.proven_addresses().is_none_or(|proven| proven.contains(&address))
    }
}

/// How other machines reach this one.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MachineSpec {
    /// The public half of its identity key (SubjectPublicKeyInfo in DER, base64): whoever proves it is this machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identity_key: Option<String>,
    /// The public key of its overlay link (WireGuard, base64).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
    /// `address:port` at which its overlay link receives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The largest packet that passes between it and other machines, in bytes, while that is less than its link claims.
    #[serde(skip_serializing_if = "Option::is_none", rename = "pathMTU")]
    pub path_mtu: Option<i32>,
    /// The ranges of pod addresses that are on this machine.
    #[serde(skip_serializing_if = "Vec::is_empty", rename = "podCIDRs")]
    pub pod_cidrs: Vec<String>,
    /// Whether it may vote in the store. The word of an administrator, or of the token that it joined with; never its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub voting: Option<VoterEligibility>,
    /// Which version it should run. The leader's word, never its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub os: Option<OsOrder>,
    /// How it came, if the cluster has booted it over the network.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub newcomer: Option<PendingMachine>,
}

impl MachineSpec {
    /// Whether it has only asked to be let in: until it has joined, it is no machine of the cluster.
    #[must_use]
    pub fn waits(&self) -> bool {
        self.newcomer.is_some() && self.identity_key.is_none()
    }
}

/// A blank machine that the cluster has booted, or one whose token asks for approval. All but `approved` is the word of a stranger.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PendingMachine {
    /// Where it waits.
    pub address: String,
    /// Of the key that it has until it is switched off; its console shows the same.
    pub fingerprint: String,
    /// What it says it is made of.
    pub hardware: String,
    /// Whether it shall be given the cluster's secrets. Holds for this fingerprint alone.
    pub approved: bool,
    /// Why it did not take them, if it was approved before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
}

/// Whether a machine may vote, and how much it is wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VoterEligibility {
    /// It gets a seat before others.
    Preferred,
    /// It gets one where one is free.
    Allowed,
    /// It gets one only where nobody else can have it, and gives it away as soon as somebody can.
    Reserve,
    /// It gets none.
    Denied,
    /// It was stolen or taken over: it gets none, and no machine of the cluster speaks to it.
    Expelled,
}

impl VoterEligibility {
    const NAMES: [&str; 5] = ["Preferred", "Allowed", "Reserve", "Denied", "Expelled"];
}

/// What a machine reports about itself.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MachineStatus {
    /// Its own addresses, the preferred one first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<NodeAddress>,
    /// Changes with every boot.
    #[serde(skip_serializing_if = "Option::is_none", rename = "bootID")]
    pub boot_id: Option<String>,
    /// When it booted, by its own clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub booted_at: Option<Time>,
    /// The version of Podium that it runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The release of its kernel.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kernel: Option<String>,
    /// Its processor architecture, by Kubernetes' name (`amd64`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub architecture: Option<String>,
    /// Whether it votes in the store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub voter: Option<bool>,
    /// The phases of its last boot, in order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub phases: Vec<BootPhase>,
    /// What its slots hold, and how far it is with what it should run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub os: Option<OsStatus>,
    /// What is left for new volumes of the class `local`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub room: Vec<DiskCapacity>,
    /// With what its log and snapshots are encrypted, if it has some and they are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store_key: Option<StoreKey>,
    /// `Ready` and others.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
}

/// The key of one machine's copy of the store.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StoreKey {
    /// Each is higher than the one before.
    pub number: i64,
    /// When it was made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub made_at: Option<Time>,
    /// Whether the one before it is still on the disk, or files that are in the clear.
    pub rotating: bool,
    /// Whether it lies on an encrypted STATE; if not, who has the disk has the key.
    pub sealed: bool,
}

/// One step of a boot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BootPhase {
    /// What it did.
    pub name: String,
    /// How long it took.
    pub duration_milliseconds: i64,
}

impl k8s_openapi::Resource for Machine {
    const API_VERSION: &'static str = "podium.dev/v1";
    const GROUP: &'static str = "podium.dev";
    const KIND: &'static str = "Machine";
    const VERSION: &'static str = "v1";
    const URL_PATH_SEGMENT: &'static str = "machines";
    type Scope = k8s_openapi::ClusterResourceScope;
}

impl k8s_openapi::Metadata for Machine {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// The wire form, with the two fields that every object carries.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SerializedMachine {
    #[serde(default)]
    api_version: String,
    #[serde(default)]
    kind: String,
    #[serde(default)]
    metadata: ObjectMeta,
    #[serde(default)]
    spec: MachineSpec,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    status: Option<MachineStatus>,
}

impl Serialize for Machine {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let wire = SerializedMachine {
            api_version: <Self as k8s_openapi::Resource>::API_VERSION.to_owned(),
            kind: <Self as k8s_openapi::Resource>::KIND.to_owned(),
            metadata: self.metadata.clone(),
            spec: self.spec.clone(),
            status: self.status.clone(),
        };
        wire.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Machine {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let SerializedMachine { api_version, kind, metadata, spec, status } = SerializedMachine::deserialize(deserializer)?;
        let expected = |found: &str, ours: &str| found.is_empty() || found == ours;
        if !expected(&api_version, <Self as k8s_openapi::Resource>::API_VERSION)
            || !expected(&kind, <Self as k8s_openapi::Resource>::KIND)
        {
            return Err(serde::de::Error::custom(format_args!(
                "expected podium.dev/v1 Machine, found {api_version} {kind}"
            )));
        }
        Ok(Self { metadata, spec, status })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Machine;
    use crate::object::{from_value, to_value};

    #[test]
    fn machine_survives_the_wire() {
        let object = json!({
            "apiVersion": "podium.dev/v1", "kind": "Machine", "metadata": {"name": "m1"},
            "spec": {"identityKey": "i", "publicKey": "k", "endpoint": "10.0.2.15:51820", "podCIDRs": ["10.244.0.0/24"]},
            "status": {"bootID": "b", "addresses": [{"type": "InternalIP", "address": "10.0.2.15"}],
                "phases": [{"name": "mounts", "durationMilliseconds": 12}]},
        });
        let machine: Machine = from_value(&object).expect("a machine");
        assert_eq!(
            machine.status.as_ref().map(|status| status.phases[0].duration_milliseconds),
            Some(12)
        );
        assert_eq!(to_value(&machine).expect("JSON"), object);
        assert!(from_value::<Machine>(&json!({"kind": "Pod", "metadata": {}})).is_err());
    }
}

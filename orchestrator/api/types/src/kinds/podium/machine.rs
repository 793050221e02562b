//! Machine (`podium.dev/v1`, cluster-scoped): the host behind the Node of the same name.
//!
//! The spec holds the connection details that other machines need, and the status is self-reported. Pod scheduling and
//! capacity are described by the Node.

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
use crate::resource::{Action, ResourceDefinition, Rules, Scope, Subresource, SystemWrites, Verb};
use crate::schema::{MergeMarker, by};
use crate::table::{
    AGE, Column, NAME, UNKNOWN, age_cell, condition, name, or_none, since, string,
    text as text_cell,
};
use crate::time;
use crate::validation::{Path, Report, range, text};

/// The API resource `machines.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "machines");

/// The annotation with which an administrator gives up the rollback in exchange for a store feature level.
pub const STORE_LEVEL: &str = "podium.dev/store-level";

/// Machine annotation with the comma-separated addresses at which a voter has verified the machine's key. Nodes do not
/// write it.
pub const PROVEN_ADDRESSES: &str = "podium.dev/proven-addresses";

/// Machine annotation that requests a store encryption key with at least this key number.
pub const STORE_KEY: &str = "podium.dev/store-key";

/// Annotation of a Node that was cordoned for a reboot. Its value is a boot ID; the Node is uncordoned once it reports
/// another.
pub const CORDONED_IN_BOOT: &str = "podium.dev/cordoned-in-boot";

/// The name prefix of the Events in `kube-system` about machines that may not join. The machine's name follows.
pub const JOIN_REFUSED: &str = "join-refused.";

const MERGE: &[MergeMarker] = &[("MachineStatus", "conditions", by("type"))];

/// The annotation that the API server keeps on a Machine whose `spec.voting` was unset, because it may have had the
/// store.
pub const WAS_ELIGIBLE: &str = "podium.dev/was-eligible";

/// The annotation of a dead voter that is expelled only to be reinstalled. Its join tokens can be renewed, as after a
/// deletion.
pub const REINSTALL: &str = "podium.dev/reinstall";

/// Whether a Machine is permanently banned.
#[must_use]
pub fn is_expelled(machine: &Value) -> bool {
    machine["spec"]["voting"] == "Expelled"
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: subresources(),
        has_generation: true,
        merge_markers: MERGE,
        system_writes: Some(SystemWrites::Exempt),
        ..ResourceDefinition::new(RESOURCE, "Machine", MachineRules)
    }
}

fn subresources() -> Vec<Subresource> {
    let subresource = |name, verbs, action| Subresource { name, kind: None, verbs, action };
    vec![
        subresource("audit", &[Verb::Get], Action::MachineAudit),
        subresource("capture", &[Verb::Get], Action::MachineCapture),
        subresource("config", &[Verb::Create, Verb::Get, Verb::Update], Action::MachineConfig),
        subresource(
            "containerimages",
            &[Verb::Create, Verb::Delete, Verb::Get],
            Action::MachineContainerImages,
        ),
        subresource("drops", &[Verb::Get], Action::MachineDrops),
        subresource("image", &[Verb::Create], Action::MachineImage),
        subresource("inspect", &[Verb::Get], Action::MachineInspect),
        subresource("log", &[Verb::Get], Action::MachineLog),
        subresource("power", &[Verb::Create], Action::MachinePower),
        subresource("report", &[Verb::Get], Action::MachineReport),
        subresource("reset", &[Verb::Create], Action::MachineReset),
        Subresource::status(),
    ]
}

struct MachineRules;

impl Rules for MachineRules {
    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let root = Path::Root;
        let old_level = old.and_then(|old| crate::object::annotation(old, STORE_LEVEL));
        if let Some(level) = crate::object::annotation(object, STORE_LEVEL)
            && old_level != Some(level)
            && level.trim().parse::<u32>().is_err()
        {
            report.invalid(
                &root.child("metadata").child("annotations").key(STORE_LEVEL),
                level,
                "must be a whole number",
            );
        }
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
        range::validate_pod_ranges(report, object);
        if let Some(voting) = spec.get("voting") {
            report.one_of(&path.child("voting"), voting, &VoterEligibility::NAMES);
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        let root = Path::Root;
        let status = root.child("status");
        report.not_negative(&status.child("keyRevision"), at(object, &["status", "keyRevision"]));
        let path = status.child("room");
        for (index, room) in list_at(object, &["status", "room"]).iter().enumerate() {
            report.not_negative(&path.index(index).child("bytes"), &room["bytes"]);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Ready", "Whether the machine reports that it is ready."),
            Column::new("boolean", "Voter", "Whether the machine is a Raft voter."),
            string("Version", "The version that the machine runs."),
            string("Address", "Preferred address of the machine."),
            string("Uptime", "Time since the last boot."),
            AGE,
            string("Boot-Time", "Duration of the last boot.").wide(),
            string("Kernel", "Kernel release.").wide(),
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        cells(object, now)
    }
}

fn cells(object: &Value, now: Timestamp) -> Vec<Value> {
    let is_pending = at(object, &["spec", "newcomer"]).is_object();
    let ready = match condition(object, "Ready") {
        Some(true) => "True",
        Some(false) => "False",
        None if !is_pending => "Unknown",
        None if bool_at(object, &["spec", "newcomer", "approved"]) => "Approved",
        None => "WaitsForApproval",
    };
    let address = list_at(object, &["status", "addresses"])
        .first()
        .and_then(|address| str_at(address, &["address"]))
        .or_else(|| str_at(object, &["spec", "newcomer", "address"]));
    let phases = list_at(object, &["status", "phases"]);
    let milliseconds: i64 = phases
        .iter()
        .filter_map(|phase| i64_at(phase, &["durationMilliseconds"]))
        .fold(0, i64::saturating_add);
    let boot_time =
        if phases.is_empty() { UNKNOWN.to_owned() } else { format!("{milliseconds}ms") };
    let booted_at = str_at(object, &["status", "bootedAt"]).and_then(time::parse_time);
    vec![
        name(object),
        Value::from(ready),
        Value::from(bool_at(object, &["status", "voter"])),
        text_cell(object, &["status", "version"], UNKNOWN),
        Value::from(or_none(address.unwrap_or_default())),
        Value::from(since(booted_at, now)),
        age_cell(object, now),
        Value::from(boot_time),
        text_cell(object, &["status", "kernel"], UNKNOWN),
    ]
}

/// A host in the cluster.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Machine {
    /// Standard metadata; the name is that of the machine's Node.
    pub metadata: ObjectMeta,
    pub spec: MachineSpec,
    pub status: Option<MachineStatus>,
}

impl Machine {
    /// The machine's self-reported addresses.
    #[must_use]
    pub fn claimed_addresses(&self) -> BTreeSet<IpAddr> {
        let listed = self.status.iter().flat_map(|status| &status.addresses);
        let endpoint =
            self.spec.endpoint.iter().filter_map(|endpoint| endpoint.parse::<SocketAddr>().ok());
        let listed = listed.filter_map(|entry| entry.address.parse().ok());
        listed.chain(endpoint.map(|socket| socket.ip())).collect()
    }

    /// The addresses at which a voter has verified the machine's key ([`PROVEN_ADDRESSES`]). `None` if it has never
    /// been verified; earlier releases did not verify addresses.
    #[must_use]
    pub fn proven_addresses(&self) -> Option<BTreeSet<IpAddr>> {
        let text = self.metadata.annotations.as_ref()?.get(PROVEN_ADDRESSES)?;
        Some(text.split(',').filter_map(|address| address.trim().parse().ok()).collect())
    }

    /// Whether the machine reports that it is a voter. A non-voter cannot set this.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.voter == Some(true))
    }

    /// Whether an address that the machine reports counts as verified. A voter's addresses always do, since it could
    /// write the annotation itself.
    #[must_use]
    pub fn has_proven(&self, address: IpAddr) -> bool {
        self.is_voter() || self.proven_addresses().is_none_or(|proven| proven.contains(&address))
    }
}

/// A machine's connection details and desired state.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MachineSpec {
    /// Public identity key (SubjectPublicKeyInfo in DER, base64). The holder of the private key authenticates as this
    /// machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identity_key: Option<String>,
    /// WireGuard public key of the overlay interface (base64).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
    /// The `address:port` on which the overlay interface listens.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// Path MTU to other machines, in bytes. Set only while it is below the interface's MTU.
    #[serde(skip_serializing_if = "Option::is_none", rename = "pathMTU")]
    pub path_mtu: Option<i32>,
    /// Pod CIDRs assigned to this machine.
    #[serde(skip_serializing_if = "Vec::is_empty", rename = "podCIDRs")]
    pub pod_cidrs: Vec<String>,
    /// Eligibility as a Raft voter. Set by an administrator or from the join token, never by the machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub voting: Option<VoterEligibility>,
    /// The desired OS version. Set by the leader, never by the machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub os: Option<OsOrder>,
    /// Provisioning details, if the cluster booted the machine over the network.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub newcomer: Option<PendingMachine>,
}

impl MachineSpec {
    /// Whether the machine has requested to join but is not yet a cluster member.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.newcomer.is_some() && self.identity_key.is_none()
    }
}

/// A machine that is waiting for approval to join: the cluster booted it over the network, or its join token requires
/// approval. All fields except `approved` are untrusted input.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PendingMachine {
    /// The machine's address while it waits for approval.
    pub address: String,
    /// Fingerprint of the machine's temporary key, which lasts until power-off. The console shows it too.
    pub fingerprint: String,
    /// Self-reported hardware description.
    pub hardware: String,
    /// Whether the machine may receive the cluster's secrets. The approval applies only to the key with the recorded
    /// fingerprint.
    pub approved: bool,
    /// Why the machine rejected the secrets after an earlier approval.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
}

/// A machine's eligibility and priority as a Raft voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VoterEligibility {
    /// Promoted before other machines.
    Preferred,
    /// Promoted when a voter is needed.
    Allowed,
    /// Promoted only if no other machine is eligible, and replaced as soon as one is.
    Reserve,
    /// Never promoted.
    Denied,
    /// Stolen or compromised: never promoted, and no cluster member communicates with it.
    Expelled,
}

impl VoterEligibility {
    const NAMES: [&str; 5] = ["Preferred", "Allowed", "Reserve", "Denied", "Expelled"];
}

/// A machine's self-reported status.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MachineStatus {
    /// The machine's addresses, preferred first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<NodeAddress>,
    /// The boot ID, which changes with every boot.
    #[serde(skip_serializing_if = "Option::is_none", rename = "bootID")]
    pub boot_id: Option<String>,
    /// Boot time, by the machine's own clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub booted_at: Option<Time>,
    /// The running Podium version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The Cargo profile of the running binaries. `dist` is the production build.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub build_profile: Option<String>,
    /// True from the start of a shutdown or reboot until the next boot. The Node stays Ready while its pods stop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shutting_down: Option<bool>,
    /// A short digest of the active machine config.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config_digest: Option<String>,
    /// `FIELD=VALUE` for each setting that other machines must have too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shared_settings: Vec<String>,
    /// The fingerprints of the current `cluster.adminKey` and of earlier ones, newest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub admin_keys: Vec<String>,
    /// On a voter, the store revision of the last key rotation that it enforces.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_revision: Option<u64>,
    /// The kernel release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kernel: Option<String>,
    /// The CPU architecture, as Kubernetes names it (`amd64`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub architecture: Option<String>,
    /// Whether the machine is a Raft voter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub voter: Option<bool>,
    /// Whether the machine has a copy of the store, but no vote.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub learner: bool,
    /// The phases of the last boot, in order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub phases: Vec<BootPhase>,
    /// Boot slot contents and upgrade progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub os: Option<OsStatus>,
    /// Free capacity for new volumes of the StorageClass `local`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub room: Vec<DiskCapacity>,
    /// The key that encrypts the Raft log and snapshots, if the machine has them and they are encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store_key: Option<StoreKey>,
    /// The machine's conditions, such as `Ready`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
}

/// The encryption key of one machine's replica of the store.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StoreKey {
    /// The key's sequence number, which increases with each rotation.
    pub number: i64,
    /// When the key was generated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub made_at: Option<Time>,
    /// Whether the previous key or unencrypted files are still on disk.
    pub rotating: bool,
    /// Whether the key is stored on an encrypted data partition (STATE). Otherwise anyone with the disk can read it.
    pub sealed: bool,
}

/// One step of a boot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BootPhase {
    pub name: String,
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

/// The serialized form, which adds apiVersion and kind.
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
        let SerializedMachine { api_version, kind, metadata, spec, status } =
            SerializedMachine::deserialize(deserializer)?;
        let is_expected = |actual: &str, supported: &str| actual.is_empty() || actual == supported;
        if !is_expected(&api_version, <Self as k8s_openapi::Resource>::API_VERSION)
            || !is_expected(&kind, <Self as k8s_openapi::Resource>::KIND)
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
    fn machine_serialization_round_trips() {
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

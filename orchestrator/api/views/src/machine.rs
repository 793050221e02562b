//! Machines and Nodes, their join tokens and their config patches.

use podium_types::k8s::api::core::v1::Taint;
use podium_types::kinds::core::node::WITNESS;
use podium_types::kinds::podium::allotment::DiskCapacity;
use podium_types::kinds::podium::machine::PendingMachine;
use podium_types::version_gate::Version;
use podium_types::{OsRefusal, StoreKey, VoterEligibility};
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::{Conditions, Named, Object};

pub type Machine = Object<MachineSpec, MachineStatus>;
pub type Node = Object<NodeSpec, NodeStatus>;
pub type JoinToken = Object<JoinTokenSpec, IgnoredAny>;
pub type MachineConfigPatch = Object<PatchSpec, IgnoredAny>;

serde_fields!(DiskCapacity, OsRefusal, PendingMachine, StoreKey, Taint);

views! {
    struct JoinTokenSpec {
        right: String,
        expires: Option<String>,
        uses: Option<i64>,
        approval: bool,
        /// The reason for the revocation.
        revoked: Option<String>,
    }

    struct PatchSpec {
        machines: Vec<String>,
        selector: Option<String>,
        patch: Option<String>,
    }

    struct MachineSpec {
        /// Set once the machine has joined.
        identity_key: Option<String>,
        /// The eligibility to vote.
        voting: Option<String>,
        /// Set for a machine that needs approval.
        newcomer: Option<PendingMachine>,
    }

    struct MachineStatus {
        addresses: Vec<Address>,
        boot_id as "bootID": String,
        version: String,
        build_profile: String,
        kernel: String,
        architecture: String,
        config_digest: String,
        shutting_down: bool,
        /// Absent until the machine has reported its role.
        voter: Option<bool>,
        /// Whether the machine has a copy of the store, but no vote.
        learner: bool,
        os: OsStatus,
        /// The free space of each disk.
        room: Vec<DiskCapacity>,
        /// Set while the machine has an encrypted store.
        store_key: Option<StoreKey>,
        /// Each has the form `field=value`.
        shared_settings: Vec<String>,
        conditions: Conditions,
    }

    struct Address {
        r#type: String,
        address: String,
    }

    struct OsStatus {
        running: BootSlot,
        other: BootSlot,
        phase: String,
        message: String,
        generation: i64,
        refusals: Vec<OsRefusal>,
        /// This field and `warnings` are stale unless [`Machine::has_build_record`].
        build_options: Vec<String>,
        warnings: Vec<String>,
    }

    /// The OS image in one of the two boot slots. The fields of an empty slot are empty.
    struct BootSlot {
        version: String,
        digest: String,
        blessed: Option<bool>,
    }

    struct NodeSpec {
        unschedulable: bool,
        pod_cidr as "podCIDR": String,
        pod_cidrs as "podCIDRs": Vec<String>,
        taints: Vec<Taint>,
    }

    struct NodeStatus {
        capacity: Resources,
        allocatable: Resources,
        addresses: Vec<Address>,
        node_info: NodeInfo,
        volumes_attached: Vec<Named>,
        conditions: Conditions,
    }

    struct NodeInfo {
        boot_id as "bootID": String,
    }

    /// Quantities, each a string or a number.
    struct Resources {
        cpu: Value,
        memory: Value,
    }
}

impl Machine {
    /// Stands in for a Machine of which only the name is known.
    pub fn with_name(name: &str) -> Self {
        let mut machine = Self::default();
        name.clone_into(&mut machine.metadata.name);
        machine
    }

    pub fn is_shutting_down(&self) -> bool {
        self.status.shutting_down && Version::has_shutdown_and_key_status(&self.status.version)
    }

    /// Whether the machine's version records its build options, and checks an upgrade for losses.
    pub fn has_build_record(&self) -> bool {
        Version::has_build_record(&self.status.version)
    }

    /// Whether the machine runs Debian's full kernel, which only images for bare metal have.
    pub fn has_metal_kernel(&self) -> bool {
        !self.status.kernel.is_empty() && !self.status.kernel.contains("-cloud-")
    }

    /// Whether the machine itself reports that it is ready. Its Node shows whether the cluster hears from it.
    pub fn is_ready(&self) -> bool {
        self.status.conditions.ready().is_true()
    }

    pub fn is_voter(&self) -> bool {
        self.status.voter == Some(true)
    }

    /// Whether the machine is a voter or a learner, and so has an API server of its own.
    pub fn has_store(&self) -> bool {
        self.is_voter() || self.status.learner
    }

    /// Returns the role that the machine reports.
    pub fn role(&self) -> &'static str {
        match (self.is_voter(), self.status.learner) {
            (true, _) => "voter",
            (false, true) => "learner",
            (false, false) => "worker",
        }
    }

    /// Returns the eligibility to vote, unless it is unset or unknown to this release.
    pub fn eligibility(&self) -> Option<VoterEligibility> {
        crate::deserialize(&self.spec.voting.as_deref()?.into()).ok()
    }

    pub fn is_expelled(&self) -> bool {
        self.eligibility() == Some(VoterEligibility::Expelled)
    }

    pub fn is_pending_approval(&self) -> bool {
        self.spec.newcomer.is_some() && self.spec.identity_key.is_none()
    }

    /// Returns the first internal IP address, or an empty string if the machine has not reported one.
    pub fn address(&self) -> &str {
        let internal = self.status.addresses.iter().find(|entry| entry.r#type == "InternalIP");
        internal.map_or("", |entry| &entry.address)
    }
}

impl OsStatus {
    pub fn find_slot(&self, digest: &str) -> Option<&BootSlot> {
        [&self.other, &self.running]
            .into_iter()
            .find(|slot| !slot.digest.is_empty() && slot.digest == digest)
    }
}

impl BootSlot {
    /// Whether the machine reports that the image has not passed its boot assessment yet.
    pub fn is_unconfirmed(&self) -> bool {
        self.blessed == Some(false)
    }
}

impl Node {
    pub fn is_witness(&self) -> bool {
        self.spec.taints.iter().any(|taint| taint.key == WITNESS)
    }

    pub fn is_ready(&self) -> bool {
        self.status.conditions.ready().is_true()
    }

    /// Whether the cluster no longer hears from the node.
    pub fn is_unreachable(&self) -> bool {
        self.status.conditions.ready().is_unknown()
    }
}

//! A Machine, as commands read it.

use podium_types::kinds::podium::allotment::DiskCapacity;
use podium_types::kinds::podium::machine::PendingMachine;
use podium_types::version_gate::Version;
use podium_types::{OsRefusal, StoreKey};
use serde::Deserialize;

use super::{Conditions, Metadata};

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Machine {
    pub(crate) metadata: Metadata,
    pub(crate) spec: MachineSpec,
    pub(crate) status: MachineStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct MachineSpec {
    /// Set once the machine has joined.
    pub(crate) identity_key: Option<String>,
    /// The eligibility to vote.
    pub(crate) voting: Option<String>,
    /// Set for a machine that needs approval.
    pub(crate) newcomer: Option<PendingMachine>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct MachineStatus {
    pub(crate) addresses: Vec<Address>,
    #[serde(rename = "bootID")]
    pub(crate) boot_id: String,
    pub(crate) version: String,
    pub(crate) build_profile: String,
    pub(crate) kernel: String,
    pub(crate) architecture: String,
    pub(crate) config_digest: String,
    shutting_down: bool,
    /// Absent until the machine has reported its role.
    pub(crate) voter: Option<bool>,
    /// Whether the machine has a copy of the store, but no vote.
    pub(crate) learner: bool,
    pub(crate) os: OsStatus,
    /// The free space of each disk.
    pub(crate) room: Vec<DiskCapacity>,
    /// Set while the machine has an encrypted store.
    pub(crate) store_key: Option<StoreKey>,
    conditions: Conditions,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Address {
    r#type: String,
    pub(crate) address: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct OsStatus {
    pub(crate) running: BootSlot,
    pub(crate) other: BootSlot,
    pub(crate) phase: String,
    pub(crate) message: String,
    pub(crate) generation: i64,
    pub(crate) refusals: Vec<OsRefusal>,
    /// This field and `warnings` are stale unless [`Machine::has_build_record`].
    pub(crate) build_options: Vec<String>,
    pub(crate) warnings: Vec<String>,
}

/// The OS image in one of the two boot slots. The fields of an empty slot are empty.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct BootSlot {
    pub(crate) version: String,
    pub(crate) digest: String,
    blessed: Option<bool>,
}

impl Machine {
    /// Stands in for a Machine of which only the name is known.
    pub(crate) fn with_name(name: &str) -> Self {
        let mut machine = Self::default();
        name.clone_into(&mut machine.metadata.name);
        machine
    }

    pub(crate) fn name(&self) -> &str {
        &self.metadata.name
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        self.status.shutting_down && Version::has_shutdown_and_key_status(&self.status.version)
    }

    /// Whether the machine's version records its build options, and checks an upgrade for losses.
    pub(crate) fn has_build_record(&self) -> bool {
        Version::has_build_record(&self.status.version)
    }

    /// Whether the machine runs Debian's full kernel, which only images for bare metal have.
    pub(crate) fn has_metal_kernel(&self) -> bool {
        !self.status.kernel.is_empty() && !self.status.kernel.contains("-cloud-")
    }

    /// Whether the machine itself reports that it is ready. Its Node shows whether the cluster hears from it.
    pub(crate) fn is_ready(&self) -> bool {
        self.status.conditions.is_true("Ready")
    }

    pub(crate) fn is_voter(&self) -> bool {
        self.status.voter == Some(true)
    }

    /// Whether the machine is a voter or a learner, and so has an API server of its own.
    pub(crate) fn has_store(&self) -> bool {
        self.is_voter() || self.status.learner
    }

    /// Returns the role that the machine reports.
    pub(crate) fn role(&self) -> &'static str {
        match (self.is_voter(), self.status.learner) {
            (true, _) => "voter",
            (false, true) => "learner",
            (false, false) => "worker",
        }
    }

    pub(crate) fn is_expelled(&self) -> bool {
        self.spec.voting.as_deref() == Some("Expelled")
    }

    pub(crate) fn is_pending_approval(&self) -> bool {
        self.spec.newcomer.is_some() && self.spec.identity_key.is_none()
    }

    /// Returns the first internal IP address, or an empty string if the machine has not reported one.
    pub(crate) fn address(&self) -> &str {
        let internal = self.status.addresses.iter().find(|entry| entry.r#type == "InternalIP");
        internal.map_or("", |entry| &entry.address)
    }
}

impl OsStatus {
    pub(crate) fn find_slot(&self, digest: &str) -> Option<&BootSlot> {
        [&self.other, &self.running]
            .into_iter()
            .find(|slot| !slot.digest.is_empty() && slot.digest == digest)
    }
}

impl BootSlot {
    /// Whether the machine reports that the image has not passed its boot assessment yet.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.blessed == Some(false)
    }
}

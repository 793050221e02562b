//! Maintenance mode protocol, for a machine that cannot run as a node yet because it has no config, cannot install
//! itself or cannot unlock STATE.
//!
//! A session (`podium_peer::maintenance`) is one postcard-encoded [`MaintenanceRequest`] and one
//! [`MaintenanceResponse`]. A machine without a config trusts the first client to connect. One with a config accepts
//! changes only from a client whose TLS key is that config's admin key. The client verifies the machine by the
//! fingerprint on its console. Variant and field order is part of the wire format. A machine of 0.4.0 closes the
//! connection on the requests that follow [`MaintenanceRequest::Unlock`].

use serde::{Deserialize, Serialize};

use crate::hardware::{Drive, NetworkPort};

/// Announcement that an unconfigured machine sends on its network, so that the cluster that network-booted it can find
/// it.
pub const ANNOUNCEMENT: &[u8] = b"podium: a machine waits";
/// Kernel parameter with the URL from which an unconfigured machine fetches its config.
pub const CONFIG_URL: &str = "podium.config";
/// Path at which an uploaded image is stored until it is installed.
pub const IMAGE: &str = "/run/podium/podium.efi";
/// Maximum frame size, enough for a config.
pub const FRAME_BYTES: usize = 1 << 20;

/// A request to a machine in maintenance mode.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MaintenanceRequest {
    /// Answered by [`MaintenanceResponse::Description`].
    Describe,
    /// Uploads the running OS image for installation, because firmware keeps no copy of it. The image data follows the
    /// request.
    Image {
        /// Image size.
        bytes: u64,
    },
    /// Applies a config, installing to disk first if the config requests it.
    Config {
        /// YAML.
        text: String,
        /// Only report what would happen.
        dry_run: bool,
    },
    /// Unlocks STATE.
    Unlock {
        /// The secret that [`crate::sealing::recover`] derived from the machine's challenge.
        secret: [u8; 32],
    },
    /// Answered by [`MaintenanceResponse::Explanation`].
    Explain,
    /// Like [`MaintenanceRequest::Config`], and permits erasing a disk that holds Podium's data.
    ConfigWithOverwrite {
        /// YAML.
        text: String,
        /// The disk, as the machine's refusal has named it.
        disk: String,
        /// Only report what would happen.
        dry_run: bool,
    },
    /// Starts a repair session (`podium_peer::repair`) with a machine that runs as a node. Answered by
    /// [`MaintenanceResponse::TokenProof`].
    Repair,
}

/// A response from a machine in maintenance mode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MaintenanceResponse {
    Description(MachineDescription),
    /// Success, with a description of the action taken or planned.
    Done(String),
    /// The request was rejected for this reason.
    Refused(String),
    /// The machine has already been configured. A node sends only this to a client without an admin key.
    Taken,
    Explanation(WaitExplanation),
    /// The client's key is accepted. The proof shows that the machine has the cluster token.
    TokenProof([u8; 32]),
}

/// The reason why a machine is in maintenance mode, and the clients that may set it up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitExplanation {
    /// The reason why the machine has not installed itself with the config that it has. If this is set, only that
    /// config's admin key may replace the config.
    pub refusal: Option<String>,
    /// Whether the machine accepts a config from the key that sent the request.
    pub accepts_client: bool,
}

/// Description of a machine in maintenance mode.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineDescription {
    pub hostname: String,
    /// Version of the running OS image.
    pub version: String,
    /// Vendor, model, CPUs and memory.
    pub hardware: String,
    pub drives: Vec<Drive>,
    /// NICs.
    pub ports: Vec<NetworkPort>,
    /// The recovery challenge, if the machine is waiting for the STATE key rather than a config.
    pub challenge: Option<[u8; 32]>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_setup_format_matches_its_fixtures() {
        podium_formats::Format::new("peer-setup", 2)
            .postcard::<MaintenanceRequest>("request")
            .postcard::<MaintenanceResponse>("response")
            .check();
    }
}

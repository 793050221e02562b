//! What is said to a machine that cannot be a node yet: it has no config at all, or cannot open its STATE.
//!
//! A session (`podium_peer::maintenance`) is one [`MaintenanceRequest`] and one [`MaintenanceResponse`], in postcard. Such a machine does what the first one says who
//! comes; who comes knows it by the fingerprint on its console. The order of variants and fields is the format.

use serde::{Deserialize, Serialize};

use crate::hardware::{Drive, NetworkPort};

/// What a machine that waits for a config calls to its network, so that a cluster which has booted it finds it.
pub const CALL: &[u8] = b"podium: a machine waits";
/// On the kernel's command line: the URL that a machine without a config fetches one from.
pub const CONFIG_URL: &str = "podium.config";
/// Where the image that it was sent is kept until it is installed.
pub const IMAGE: &str = "/run/podium/podium.efi";
/// The largest frame: a config, and little more.
pub const FRAME_BYTES: usize = 1 << 20;

/// What is wanted of the machine.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MaintenanceRequest {
    /// Answered by [`MaintenanceResponse::Description`].
    Describe,
    /// So many bytes follow: the image that it runs, for its disk. Firmware keeps none of what it has loaded.
    Image {
        /// Their number.
        bytes: u64,
    },
    /// To run with this config, after it has installed itself if that says so.
    Config {
        /// YAML.
        text: String,
        /// Only to say what it would do.
        dry_run: bool,
    },
    /// To open its STATE.
    Unlock {
        /// What [`crate::sealing::recover`] has made of its challenge.
        secret: [u8; 32],
    },
}

/// What the machine says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MaintenanceResponse {
    /// What it is.
    Description(MachineDescription),
    /// What it does now, or would.
    Done(String),
    /// Why it does not.
    Refused(String),
    /// It waits for no config: somebody has given it one.
    Taken,
}

/// A machine that waits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineDescription {
    /// What it calls itself.
    pub hostname: String,
    /// Of the image that it runs.
    pub version: String,
    /// Maker, model, processors and memory.
    pub hardware: String,
    /// Its disks.
    pub drives: Vec<Drive>,
    /// Its network cards.
    pub ports: Vec<NetworkPort>,
    /// If it waits for the key of its STATE, and not for a config: what that is made from.
    pub challenge: Option<[u8; 32]>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_setup_format_matches_its_fixtures() {
        podium_formats::Format::new("peer-setup", 1)
            .postcard::<MaintenanceRequest>("request")
            .postcard::<MaintenanceResponse>("response")
            .check();
    }
}

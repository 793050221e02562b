//! Repair sessions, in which an administrator manages one machine without its cluster.
//!
//! ```text
//!  client                                              node
//!    │── TLS on the maintenance port, with an admin key ─►│  checks the key before it reads anything
//!    │── MaintenanceRequest::Repair ─────────────────────►│
//!    │◄─ MaintenanceResponse::TokenProof ─────────────────│
//!    │   checks the proof, or the machine's fingerprint   │
//!    │── RepairRequest ──────────────────────────────────►│
//!    │◄─ RepairResponse::Data …, then End or Failed ──────│
//! ```
//!
//! The node's TLS key is its identity key. Variant and field order is part of the wire format.

use podium_bootstrap::Fingerprint;
use ring::hmac;
use serde::{Deserialize, Serialize};

/// Maximum size of the data in one [`RepairResponse`].
pub const DATA_BYTES_MAX: usize = 32 * 1024;
/// Maximum frame size of a [`RepairResponse`]. An error may list many problems of a config.
pub const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// An administrator's request. Except for the status, the response data is that of the Machine's API subresource.
#[derive(Clone, Serialize, Deserialize)]
pub enum RepairRequest {
    /// Answered by a [`RepairStatus`] in JSON.
    Status,
    Log {
        /// 0 is the current boot, -1 the previous one, and so on.
        boot: i32,
        follow: bool,
        tail_lines: Option<u64>,
    },
    ShowConfig,
    /// Applies a config, which the machine reverts unless [`RepairRequest::KeepConfig`] confirms it within `seconds`.
    TryConfig {
        text: String,
        seconds: u32,
        dry_run: bool,
    },
    KeepConfig {
        digest: String,
    },
    Reset(ResetScope),
}

/// The data that a reset erases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResetScope {
    Images,
    State,
    All,
}

impl ResetScope {
    /// Returns the scope's name in the API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Images => "images",
            Self::State => "state",
            Self::All => "all",
        }
    }
}

/// One frame of a response.
#[derive(Serialize, Deserialize)]
pub enum RepairResponse {
    Data(Vec<u8>),
    End,
    /// The request has failed for this reason.
    Failed(String),
}

/// A machine's report on itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RepairStatus {
    pub name: String,
    /// Version of the running OS image.
    pub version: String,
    /// Whether the node is Ready in a working cluster.
    pub ready: bool,
    /// The node's line on the console, such as the missing voters.
    pub message: String,
    /// `voter` or `worker`. Empty until the node has started in a cluster.
    pub role: String,
    pub uptime_seconds: u64,
    pub addresses: Vec<String>,
    /// Identifies the active config.
    pub config_digest: String,
    /// Failed boot phases, rejected configs and exits of the node process.
    pub problems: Vec<String>,
    /// How the previous boot ended, if that is known.
    pub previous_boot: String,
}

/// Returns proof that the machine with this key has the cluster token. It is useless with any other key.
#[must_use]
pub fn prove_token(token: &[u8], machine: Fingerprint) -> [u8; 32] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, token), &build_statement(machine));
    tag.as_ref().try_into().unwrap_or([0; 32])
}

/// Verifies the result of [`prove_token`]. `machine` must be the key that the machine has proven in the TLS handshake.
#[must_use]
pub fn verify_token(token: &[u8], machine: Fingerprint, proof: &[u8; 32]) -> bool {
    hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, token), &build_statement(machine), proof)
        .is_ok()
}

fn build_statement(machine: Fingerprint) -> Vec<u8> {
    [b"podium peer 1: repair".as_slice(), &machine.0].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_proof_holds_for_one_token_and_one_machine() {
        let [machine, other] = [1, 2].map(|byte| Fingerprint([byte; 32]));
        let proof = prove_token(b"token", machine);
        assert!(verify_token(b"token", machine, &proof));
        assert!(!verify_token(b"token", other, &proof));
        assert!(!verify_token(b"other", machine, &proof));
    }

    #[test]
    fn peer_repair_format_matches_its_fixtures() {
        podium_formats::Format::new("peer-repair", 1)
            .postcard::<RepairRequest>("request")
            .postcard::<RepairResponse>("response")
            .json::<RepairStatus>("status")
            .bytes("proof", prove_token(b"token", Fingerprint([1; 32])))
            .check();
    }
}

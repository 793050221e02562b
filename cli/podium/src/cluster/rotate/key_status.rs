//! The cluster's description of its keys, as `/podium/v1/rotation` returns it. Earlier releases omit some fields.

use serde::Deserialize;
use serde_json::Value;

use crate::connect::api;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct KeyStatus {
    pub(super) authority: KeyRing,
    pub(super) front_proxy: KeyRing,
    pub(super) tokens: KeyRing,
    /// The fingerprints of the valid admin keys.
    pub(super) administrators: Vec<String>,
    /// Whether the request was authenticated with an admin key.
    pub(super) by_administrator_key: bool,
    pub(super) expulsions: Option<u64>,
    /// Absent before 0.4.0.
    pub(crate) unreached: Option<Unreached>,
    /// The whole response, for structured output.
    #[serde(skip)]
    pub(super) document: Value,
}

/// The old and new keys for one purpose.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct KeyRing {
    pub(super) keys: Vec<Key>,
    /// The object that must get an announced key before that signs.
    pub(super) waits_for: String,
    /// The objects that have an outdated CA bundle.
    pub(super) stale: Vec<String>,
    /// Whether each CA can cross-sign its successor.
    #[serde(rename = "leadsOn")]
    pub(super) can_cross_sign: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Key {
    pub(super) id: String,
    pub(super) stage: String,
    /// The time until which a retired key is trusted.
    pub(super) until: String,
}

/// The machines that the latest revocation has not reached.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Unreached {
    pub(super) voters: Vec<String>,
    pub(super) workers: Vec<String>,
    /// Expelled machines that are still members of Raft.
    pub(crate) expelled: Option<Vec<String>>,
}

impl KeyStatus {
    pub(crate) fn decode(document: Value) -> anyhow::Result<Self> {
        let status: Self = api::decode(&document)?;
        Ok(Self { document, ..status })
    }
}

impl KeyRing {
    pub(super) fn has_stage(&self, stage: &str) -> bool {
        self.keys.iter().any(|key| key.stage == stage)
    }
}

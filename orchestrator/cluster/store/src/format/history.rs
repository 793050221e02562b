//! Serialization types for [comparing histories](crate::divergence). As in [`super::v1`], they must never change.

use serde::{Deserialize, Serialize};

use super::{Kind, StableFormat, v1};

/// Log indices, each with the hash of the state after that entry.
pub(crate) type Samples = Vec<(u64, u64)>;

/// The value of [`SummaryRequest::applied`] that asks for all samples.
pub(crate) const ALL_SAMPLES: u64 = u64::MAX;

/// It has the kind of a vote request, which earlier releases answer with an error instead of closing the connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SummaryRequest {
    pub(crate) applied: u64,
    pub(crate) last: u64,
    /// Whether the sender has found that its history conflicts with the receiver's.
    pub(crate) has_conflict: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) term: u64,
    pub(crate) leads: bool,
    pub(crate) last: u64,
    pub(crate) samples: Samples,
    /// Log positions, each with the ID of its transaction, or 0.
    pub(crate) entries: Vec<(v1::Position, u128)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedSamples {
    /// The recovery epoch.
    pub(crate) epoch: u64,
    pub(crate) samples: Samples,
}

impl StableFormat for SummaryRequest {
    const KIND: Kind = Kind::VoteRequest;
    const VERSION: u8 = 2;
}

impl StableFormat for Summary {
    const KIND: Kind = Kind::Reply;
    const VERSION: u8 = 2;
}

impl StableFormat for SavedSamples {
    const KIND: Kind = Kind::StateHashes;
    const VERSION: u8 = 1;
}

#[cfg(test)]
mod tests {
    #[test]
    fn store_history_format_matches_its_fixtures() {
        podium_formats::Format::new("store-history", 1)
            .postcard::<super::SummaryRequest>("summary-request")
            .postcard::<super::Summary>("summary")
            .postcard::<super::SavedSamples>("saved-samples")
            .check();
    }
}

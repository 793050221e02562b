//! An Event as controllers see it: how often it was told, and when last. There are more of them than of anything else.

use jiff::Timestamp;
use serde::Deserialize;

use super::{Metadata, StoredMetadata};
use crate::cache::Interner;

/// See the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Event {
    /// How often it occurred.
    pub count: i64,
    /// When it last did; the epoch if nothing says so.
    pub last: Timestamp,
}

impl Event {
    pub(super) fn decode(
        json: &[u8],
        shared: &mut Interner,
    ) -> Result<(Self, Metadata), serde_json::Error> {
        let text: StoredEvent = serde_json::from_slice(json)?;
        let metadata = Metadata::new(text.metadata, shared);
        let times = [
            text.series.and_then(|series| series.last_observed_time),
            text.last_timestamp,
            text.event_time,
            text.first_timestamp,
            Some(metadata.created),
        ];
        let last = times.into_iter().flatten().max().unwrap_or_default();
        Ok((Self { count: text.count.unwrap_or(1), last }, metadata))
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct StoredEvent {
    metadata: StoredMetadata,
    count: Option<i64>,
    series: Option<StoredSeries>,
    event_time: Option<Timestamp>,
    first_timestamp: Option<Timestamp>,
    last_timestamp: Option<Timestamp>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct StoredSeries {
    last_observed_time: Option<Timestamp>,
}

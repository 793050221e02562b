//! Decides when an entry expires. Does no I/O.
//!
//! An entry without a volume expires by the wall clock. One with a volume counts only the time that a leader measures
//! on its monotonic clock after the deletion has finished, against the longest retention since the deletion. So no
//! clock step and no edit can erase a volume.

use std::collections::BTreeMap;
use std::time::Duration;

use podium_store::View;
use podium_types::{Now, trash};

use super::{Entry, EntryHeader, find_terminating};

/// The most time that a leader counts before it records it. A new leader loses the rest, and keeps the volume that much
/// longer.
const RECORD_SECONDS: u64 = 600;

/// One leader's measurement of the time in the trash.
#[derive(Debug, Default)]
pub struct TrashTimers {
    /// By entry ID: the monotonic time at which the measurement began, and the seconds that the header had then.
    starts: BTreeMap<String, (Duration, u64)>,
}

pub(super) enum Verdict {
    Keep,
    Update(EntryHeader),
    Remove,
}

impl TrashTimers {
    /// Stops the timers of entries that are gone.
    pub(super) fn retain(&mut self, entries: &[Entry<'_>]) {
        self.starts =
            entries.iter().filter_map(|entry| self.starts.remove_entry(entry.id)).collect();
    }

    /// Decides whether an entry has expired, or needs its header updated. `retention` is the current setting, in
    /// seconds. An entry without a volume expires by the wall clock. One with a volume expires when `kept`, the seconds
    /// that leaders have measured, reaches the longest retention since its deletion.
    pub(super) fn check_expiry(
        &mut self,
        view: &View,
        entry: &Entry<'_>,
        retention: u64,
        now: Now,
    ) -> Verdict {
        let stored = entry.read_header();
        if !entry.has_volume {
            let cutoff = now.wall.as_second().saturating_sub_unsigned(retention);
            let is_expired = retention == 0
                || entry.header.is_none()
                || stored.is_some_and(|header| header.time <= cutoff);
            return if is_expired { Verdict::Remove } else { Verdict::Keep };
        }
        // A claim can join an entry while that is being evicted.
        let Some(stored) = stored else {
            return Verdict::Update(EntryHeader {
                time: now.wall.as_second(),
                partial: true,
                ..EntryHeader::default()
            });
        };
        // Release 0.3.0 recorded no retention.
        let recorded_retention = match stored.retention {
            0 => {
                trash::parse_retention(trash::DEFAULT_RETENTION).unwrap_or(Duration::MAX).as_secs()
            }
            seconds => seconds,
        };
        let header = EntryHeader {
            retention: recorded_retention.max(retention),
            kept: self.measure(view, entry, stored.kept, now),
            ..stored.clone()
        };
        if header.kept >= header.retention {
            Verdict::Remove
        } else if header.retention != stored.retention
            || header.kept.abs_diff(stored.kept) >= RECORD_SECONDS
        {
            Verdict::Update(header)
        } else {
            Verdict::Keep
        }
    }

    /// Returns the seconds for which an entry has been kept since its deletion finished. `recorded` is the count in its
    /// header.
    fn measure(&mut self, view: &View, entry: &Entry<'_>, recorded: u64, now: Now) -> u64 {
        if find_terminating(view, entry).is_some() {
            self.starts.remove(entry.id);
            return 0;
        }
        let (started, before) =
            *self.starts.entry(entry.id.to_owned()).or_insert((now.monotonic, recorded));
        before.saturating_add(now.monotonic.saturating_sub(started).as_secs())
    }
}

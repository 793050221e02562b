//! Image garbage collection policy, as pure functions.
//!
//! The rules and defaults are the kubelet's: above the high threshold, unused images are deleted down to the low
//! threshold, least recently used first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::reference::{Digest, Reference};
use crate::store::StoredImage;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thresholds {
    /// The disk usage at which image garbage collection starts.
    pub high_percent: u64,
    /// The disk usage at which image garbage collection stops.
    pub low_percent: u64,
    /// The minimum age of an image that may be deleted. A younger one was probably pulled for a pod that is starting.
    pub age_min: Duration,
}

impl Default for Thresholds {
    fn default() -> Self {
        Self { high_percent: 85, low_percent: 80, age_min: Duration::from_secs(120) }
    }
}

/// The size and free space of the image file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    pub total_bytes: u64,
    pub free_bytes: u64,
}

impl DiskSpace {
    #[must_use]
    pub fn used_percent(&self) -> u64 {
        let free = self.free_bytes.saturating_mul(100).checked_div(self.total_bytes);
        100_u64.saturating_sub(free.unwrap_or(100).min(100))
    }
}

impl Thresholds {
    /// The number of bytes to free. Zero while disk usage is below the high threshold.
    #[must_use]
    pub fn excess_bytes(&self, disk: DiskSpace) -> u64 {
        if disk.used_percent() < self.high_percent {
            return 0;
        }
        let free =
            (disk.total_bytes / 100).saturating_mul(100_u64.saturating_sub(self.low_percent));
        free.saturating_sub(disk.free_bytes)
    }
}

/// The times at which this process saw images in use.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    seen: BTreeMap<Digest, UsageTimes>,
}

#[derive(Clone, Copy, Debug)]
struct UsageTimes {
    first: Duration,
    used: Option<Duration>,
}

impl Usage {
    /// Records the stored images and which of them are in use.
    pub fn note(&mut self, images: &[StoredImage], in_use: &BTreeSet<Reference>, now: Duration) {
        let before = std::mem::take(&mut self.seen);
        let digests: BTreeSet<&Digest> = in_use.iter().filter_map(Reference::digest).collect();
        for image in images {
            let known = before.get(&image.digest).copied();
            let mut seen = known.unwrap_or(UsageTimes { first: now, used: None });
            let is_used = digests.contains(&image.digest) || !image.names.is_disjoint(in_use);
            if is_used || image.is_loaded {
                seen.used = Some(now);
            }
            self.seen.insert(image.digest.clone(), seen);
        }
    }

    /// Returns the deletable images, in deletion order. Image use must have been recorded with the same `now`.
    #[must_use]
    pub fn unused<'a>(
        &self,
        images: &'a [StoredImage],
        age_min: Duration,
        now: Duration,
    ) -> Vec<&'a StoredImage> {
        let seen = |image: &&'a StoredImage| self.seen.get(&image.digest).copied();
        let is_deletable =
            |seen: UsageTimes| seen.used != Some(now) && now.saturating_sub(seen.first) >= age_min;
        let mut unused: Vec<_> =
            images.iter().filter(|image| seen(image).is_some_and(is_deletable)).collect();
        unused.sort_by_key(|image| seen(image).map(|seen| (seen.used, seen.first)));
        unused
    }
}

/// Selects `unused` images in order until `wanted_bytes` are freed, and returns them with the freed size. A shared
/// layer is freed only with its last image.
#[must_use]
pub(crate) fn choose(
    images: &[StoredImage],
    unused: &[&StoredImage],
    layer_bytes: &BTreeMap<Digest, u64>,
    wanted_bytes: u64,
) -> (BTreeSet<Digest>, u64) {
    let mut user_counts: BTreeMap<&Digest, usize> = BTreeMap::new();
    for layer in images.iter().flat_map(|image| &image.layers) {
        *user_counts.entry(layer).or_default() += 1;
    }
    let mut chosen = BTreeSet::new();
    let mut freed_bytes = 0_u64;
    for image in unused {
        if freed_bytes >= wanted_bytes {
            break;
        }
        for layer in &image.layers {
            let remaining_users = user_counts.get_mut(layer).map_or(0, |count| {
                *count -= 1;
                *count
            });
            if remaining_users == 0 {
                freed_bytes =
                    freed_bytes.saturating_add(layer_bytes.get(layer).copied().unwrap_or(0));
            }
        }
        chosen.insert(image.digest.clone());
    }
    (chosen, freed_bytes)
}

#[cfg(test)]
mod tests;

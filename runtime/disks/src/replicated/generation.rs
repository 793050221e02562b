//! Generation records, which show that a replica has returned to an earlier state, as it does when its VM is restored
//! from a snapshot.
//!
//! The primary writes a record with the next generation number to all members. The record also has the range of
//! generations that each replica can have. A replica below its range has lost writes that no dirty bit covers. One
//! above it has writes that the primary has lost.

use std::collections::BTreeMap;

pub(super) const RECORD_BYTES: usize = 512;
const MAGIC: u64 = u64::from_le_bytes(*b"podgen01");
/// The ranges of this many replicas fit into a record.
const REPLICAS_MAX: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GenerationRecord {
    /// A random number. Only records with the same one can be compared.
    series: u64,
    generation: u64,
    replicas: BTreeMap<u32, GenerationRange>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct GenerationRange {
    lowest: u64,
    highest: u64,
}

/// How a replica relates to the primary's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplicaAge {
    Expected,
    Older,
    Newer,
}

impl GenerationRecord {
    pub(super) fn new(series: u64) -> Self {
        Self { series, generation: 0, replicas: BTreeMap::new() }
    }

    /// Returns the record to write to these members. Each may also get the generation after it while the others do not.
    pub(super) fn propose(&mut self, members: &[u32]) -> Self {
        let generation = self.generation.saturating_add(1);
        for member in members {
            self.replicas.entry(*member).or_default().highest = generation.saturating_add(1);
        }
        while self.replicas.len() > REPLICAS_MAX
            && let Some((&oldest, _)) = self.replicas.iter().min_by_key(|(_, range)| range.highest)
        {
            self.replicas.remove(&oldest);
        }
        Self { generation, ..self.clone() }
    }

    /// Records that these members have the proposed record on disk, and that all others were dropped.
    pub(super) fn confirm(&mut self, members: &[u32]) {
        self.generation = self.generation.saturating_add(1);
        for member in members {
            self.replicas.entry(*member).or_default().lowest = self.generation;
        }
    }

    /// Makes a replica count as older until it gets a record again.
    pub(super) fn invalidate(&mut self, replica: u32) {
        let generation = self.generation.saturating_add(1);
        self.replicas.insert(replica, GenerationRange { lowest: generation, highest: generation });
    }

    /// Makes all known replicas except these count as older, unless they are newer. Returns whether that is a change.
    pub(super) fn invalidate_others(&mut self, members: &[u32]) -> bool {
        let before = self.replicas.clone();
        for (_, range) in self.replicas.iter_mut().filter(|(id, _)| !members.contains(id)) {
            range.lowest = range.highest.saturating_add(1);
        }
        self.replicas != before
    }

    pub(super) fn compare(&self, replica: u32, stored: Option<&Self>) -> ReplicaAge {
        let range = self.replicas.get(&replica).copied().unwrap_or_default();
        let generation = stored.map_or(0, |stored| stored.generation);
        if generation < range.lowest || stored.is_some_and(|stored| stored.series != self.series) {
            ReplicaAge::Older
        } else if generation > range.highest {
            ReplicaAge::Newer
        } else {
            ReplicaAge::Expected
        }
    }

    /// Encodes little-endian 64-bit words. The first is a checksum that includes the volume's ID, so a clone does not
    /// inherit the record.
    pub(super) fn encode(&self, volume: [u8; 16]) -> Vec<u8> {
        let mut words = vec![MAGIC, self.series, self.generation, self.replicas.len() as u64];
        for (replica, range) in &self.replicas {
            words.extend([u64::from(*replica), range.lowest, range.highest]);
        }
        let mut body: Vec<u8> = words.into_iter().flat_map(u64::to_le_bytes).collect();
        body.resize(RECORD_BYTES - 8, 0);
        [&compute_checksum(volume, &body), body.as_slice()].concat()
    }

    /// Returns `None` unless the bytes start with a record of this volume.
    pub(super) fn decode(bytes: &[u8], volume: [u8; 16]) -> Option<Self> {
        let (checksum, body) = bytes.get(..RECORD_BYTES)?.split_first_chunk()?;
        let mut words = body.as_chunks().0.iter().copied().map(u64::from_le_bytes);
        if *checksum != compute_checksum(volume, body) || words.next()? != MAGIC {
            return None;
        }
        let mut record = Self::new(words.next()?);
        record.generation = words.next()?;
        for _ in 0..words.next()? {
            let replica = words.next()?.try_into().ok()?;
            record
                .replicas
                .insert(replica, GenerationRange { lowest: words.next()?, highest: words.next()? });
        }
        Some(record)
    }
}

fn compute_checksum(volume: [u8; 16], body: &[u8]) -> [u8; 8] {
    u64::from(crc32c::crc32c_append(crc32c::crc32c(&volume), body)).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advance(record: &mut GenerationRecord, members: &[u32]) -> GenerationRecord {
        let written = record.propose(members);
        record.confirm(members);
        written
    }

    #[test]
    fn one_generation_apart_is_a_crash_and_two_are_a_rollback() {
        let mut primary = GenerationRecord::new(7);
        let [first, second, third] = [(); 3].map(|()| advance(&mut primary, &[1, 2]));
        assert_eq!(first.compare(2, None), ReplicaAge::Expected);
        assert_eq!(first.compare(2, Some(&second)), ReplicaAge::Expected);
        assert_eq!(second.compare(2, Some(&first)), ReplicaAge::Expected);
        assert_eq!(third.compare(2, Some(&first)), ReplicaAge::Older);
        let mut restored = first;
        for _ in 0..9 {
            advance(&mut restored, &[1]);
        }
        assert_eq!(restored.compare(2, Some(&third)), ReplicaAge::Newer);
    }

    #[test]
    fn replica_of_another_series_stays_older_once_its_header_is_cleared() {
        let other = advance(&mut GenerationRecord::new(8), &[2]);
        let mut primary = GenerationRecord::new(7);
        assert_eq!(primary.compare(2, Some(&other)), ReplicaAge::Older);
        primary.invalidate(2);
        assert_eq!(advance(&mut primary, &[1]).compare(2, None), ReplicaAge::Older);
    }

    #[test]
    fn invalidated_absent_replica_is_older_but_a_newer_one_stays_newer() {
        let mut primary = GenerationRecord::new(7);
        let absent = advance(&mut primary, &[1, 2, 3]);
        let mut newer = absent.clone();
        for _ in 0..3 {
            advance(&mut newer, &[2]);
        }
        let present = [(); 9].map(|()| advance(&mut primary, &[1, 3]));
        assert!(primary.invalidate_others(&[1, 3]) && !primary.invalidate_others(&[1, 3]));
        assert_eq!(primary.compare(2, Some(&absent)), ReplicaAge::Older);
        assert_eq!(primary.compare(2, Some(&newer)), ReplicaAge::Newer);
        assert_eq!(primary.compare(3, present.last()), ReplicaAge::Expected);
    }

    #[test]
    fn record_keeps_the_latest_replicas_and_matches_its_fixture() {
        let mut record = GenerationRecord::new(7);
        for replica in 2..40 {
            advance(&mut record, &[1, replica]);
        }
        assert!(record.replicas.keys().copied().eq([1].into_iter().chain(25..40)));
        let bytes = record.encode([1; 16]);
        assert_eq!(GenerationRecord::decode(&bytes, [1; 16]), Some(record));
        assert_eq!(GenerationRecord::decode(&bytes, [2; 16]), None);
        podium_formats::Format::new("replica-generation", 1).bytes("record", bytes).check();
    }
}

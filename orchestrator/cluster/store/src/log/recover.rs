//! WAL recovery: replays the log and distinguishes a torn tail from corruption.
//!
//! A power loss may tear the last write. That write was never acknowledged, so it is truncated. Any other record that
//! fails its checksum was acknowledged and counts as corruption: a member that silently dropped it could help elect a
//! leader that also lacks it.
//!
//! Every record stores the offset in its segment that was synced before it was written. A bad record was therefore
//! durable if a later valid record has a higher synced offset, or if there is a later segment. The writer appends a
//! commit marker, so that an idle member's last write is covered too.
//!
//! Corruption in entries that the snapshot covers is skipped ([`anchor`]). Otherwise a marker file is written first,
//! and the log is then set aside from the bad record on. A member that starts with the marker must not vote until a
//! leader has repaired its log (`store::repair`).

mod anchor;

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::LogCache;
use crate::consensus::{Entry, log_id, payload_from_v2};
use crate::disk::{Disk, DiskFile};
use crate::encryption::Keys;
use crate::error::StoreError;
use crate::format::{self, FormatError, Frame, StableFormat, v1, v2, v3};
use crate::member::MemberId;
use crate::planted_bugs::{self, Bug};
use crate::quarantine::Quarantine;
use crate::state::Position;
use anchor::Anchor;

const MARK: &str = "damaged";

/// Returns the file name of a log segment.
pub(crate) fn segment_name(sequence: u64) -> String {
    format!("log-{sequence:016x}")
}

fn sequence_of(name: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_prefix("log-")?, 16).ok()
}

/// A closed log segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Segment {
    pub(crate) sequence: u64,
    /// The position of the segment's last entry or, if it has none, of the entry before it.
    pub(crate) last: Option<Position>,
}

/// The position at which appending resumes.
#[derive(Debug)]
pub(crate) struct Tail {
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) sequence: u64,
    pub(crate) offset: u64,
    pub(crate) reserved: u64,
}

/// The recovered log.
#[derive(Debug, Default)]
pub(crate) struct RecoveredLog {
    pub(crate) memory: LogCache,
    pub(crate) segments: Vec<Segment>,
    pub(crate) tail: Option<Tail>,
    pub(crate) next_sequence: u64,
    /// Set if acknowledged records are missing.
    pub(crate) damage: Option<Corruption>,
}

/// The point from which acknowledged records were lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Corruption {
    /// The index of the first missing entry.
    pub(crate) from: u64,
    segment: u64,
    offset: u64,
}

impl std::fmt::Display for Corruption {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = segment_name(self.segment);
        write!(
            formatter,
            "the log is unreadable from entry {} on ({name}, byte {})",
            self.from, self.offset
        )
    }
}

/// Reads the whole log, and syncs it. `covered` is the last entry of the snapshot. Modifies only unacknowledged data on
/// disk.
pub(crate) async fn recover(
    disk: &dyn Disk,
    keys: &Keys,
    member: MemberId,
    covered: Option<Position>,
) -> Result<RecoveredLog, StoreError> {
    let names = disk.list().await.map_err(|error| StoreError::disk("listing the log", error))?;
    let sequences: Vec<u64> = names.iter().filter_map(|name| sequence_of(name)).collect();
    let mut recovered = replay(disk, keys, member, &sequences, None).await?;
    if let (Some(damage), Some(covered)) = (recovered.damage, covered)
        && let Some(anchor) = anchor::find(disk, keys, &sequences, damage, covered).await?
    {
        tracing::warn!("skipping corruption that the snapshot covers: {damage}");
        recovered = replay(disk, keys, member, &sequences, Some(anchor)).await?;
    }
    // The previous process may have ended between a write and its sync.
    let failed = |error| StoreError::disk("syncing the recovered log", error);
    if let Some(tail) = &recovered.tail {
        tail.file.sync().await.map_err(failed)?;
        disk.sync_directory().await.map_err(failed)?;
    }
    Ok(recovered)
}

/// Replays the log segments numbered `sequences`, from the start or from an `anchor`: a record after corruption that
/// the snapshot covers. Stops at the first invalid data, which is truncated if it is a torn write and is otherwise
/// reported as damage.
async fn replay(
    disk: &dyn Disk,
    keys: &Keys,
    member: MemberId,
    sequences: &[u64],
    anchor: Option<Anchor>,
) -> Result<RecoveredLog, StoreError> {
    let mut reader = Reader { keys, member, recovered: RecoveredLog::default(), unanchored: false };
    reader.recovered.memory.previous = anchor.map(|anchor| anchor.previous);
    for (number, sequence) in sequences.iter().enumerate() {
        if let Some(anchor) = anchor.filter(|anchor| *sequence < anchor.segment) {
            reader
                .recovered
                .segments
                .push(Segment { sequence: *sequence, last: Some(anchor.previous) });
            continue;
        }
        let start = anchor.filter(|anchor| anchor.segment == *sequence).map(|anchor| anchor.offset);
        let later_segments = &sequences[number + 1..];
        let is_segment_missing = start.is_none()
            && reader
                .recovered
                .segments
                .last()
                .is_some_and(|last| last.sequence.saturating_add(1) != *sequence);
        let (file, bytes) = read_segment(disk, *sequence).await?;
        let valid_end = if is_segment_missing {
            Some(ValidEnd { offset: 0, has_invalid_data: true })
        } else {
            reader.replay(*sequence, &bytes, start.unwrap_or(0))?
        };
        let Some(ValidEnd { offset, has_invalid_data }) = valid_end else {
            reader.keep(*sequence, file, bytes.len());
            continue;
        };
        if has_invalid_data
            && (is_segment_missing
                || is_damage(&bytes, offset)
                || any_record(disk, later_segments).await?)
        {
            reader.recovered.damage = Some(Corruption {
                from: reader.next_index(),
                segment: *sequence,
                offset: offset as u64,
            });
        }
        if has_invalid_data && reader.recovered.damage.is_none() {
            tracing::info!(sequence, offset, "truncating a torn write in the log");
            reader.truncate_torn(disk, &file, *sequence, &bytes, offset, later_segments).await?;
        } else {
            reader.keep_at(*sequence, file, offset, bytes.len());
        }
        if has_invalid_data {
            break;
        }
    }
    let mut recovered = reader.recovered;
    recovered.memory.flushed = recovered.memory.last();
    // Keep the numbers contiguous, because a gap indicates a lost segment.
    recovered.next_sequence =
        recovered.segments.last().map_or(1, |last| last.sequence.saturating_add(1));
    Ok(recovered)
}

async fn read_segment(
    disk: &dyn Disk,
    sequence: u64,
) -> Result<(Arc<dyn DiskFile>, Bytes), StoreError> {
    let name = segment_name(sequence);
    let failed = |error| StoreError::disk(format!("reading {name}"), error);
    let missing = || failed(io::ErrorKind::NotFound.into());
    let file = disk.open(&name).await.map_err(failed)?.ok_or_else(missing)?;
    let length = file.length().await.map_err(failed)?;
    let bytes = file.read(0, length as usize).await.map_err(failed)?;
    Ok((file, bytes))
}

/// Whether any of these segments holds a record, which proves that all earlier segments had been synced.
async fn any_record(disk: &dyn Disk, sequences: &[u64]) -> Result<bool, StoreError> {
    for sequence in sequences {
        let (_, bytes) = read_segment(disk, *sequence).await?;
        if (0..bytes.len()).any(|offset| record_at(&bytes, offset).is_some()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether the invalid record at offset `bad` is corruption and not a torn write: a valid later record shows that it
/// had been synced.
fn is_damage(bytes: &[u8], bad: usize) -> bool {
    !planted_bugs::active(Bug::TornTailKept)
        && (bad + 1..bytes.len())
            .filter_map(|offset| record_at(bytes, offset))
            .any(|durable| durable > bad as u64)
}

/// Returns the `durable` field (the segment's synced length) of the record at this offset, if there is a valid one.
fn record_at(bytes: &[u8], offset: usize) -> Option<u64> {
    let tags = bytes.get(offset + format::HEAD_BYTES..offset + format::HEAD_BYTES + 2)?;
    if !(1..=5).contains(&tags[0]) {
        return None;
    }
    let frame = Frame::read(&bytes[offset..]).ok()?;
    postcard::take_from_bytes::<u64>(frame.payload).ok().map(|(durable, _)| durable)
}

struct Reader<'a> {
    keys: &'a Keys,
    member: MemberId,
    recovered: RecoveredLog,
    /// Set when a truncation reaches into a deleted segment, so only the index of the preceding entry is known. A
    /// snapshot covers that segment, so the next position read is used instead.
    unanchored: bool,
}

/// Where the valid records of a segment end.
struct ValidEnd {
    offset: usize,
    /// Otherwise only unwritten space follows.
    has_invalid_data: bool,
}

impl Reader<'_> {
    fn next_index(&self) -> u64 {
        self.recovered.memory.last().map_or(0, |last| last.index.saturating_add(1))
    }

    /// Replays a segment from an offset. Returns `None` if valid records fill it.
    fn replay(
        &mut self,
        sequence: u64,
        bytes: &Bytes,
        mut offset: usize,
    ) -> Result<Option<ValidEnd>, StoreError> {
        while offset < bytes.len() {
            let frame = match Frame::read(&bytes[offset..]) {
                Ok(frame) => frame,
                Err(FormatError::Blank) if bytes[offset..].iter().all(|byte| *byte == 0) => {
                    // A segment without a header was created but never written, and counts as a torn write.
                    let lacks_header = offset == 0;
                    return Ok(Some(ValidEnd { offset, has_invalid_data: lacks_header }));
                }
                Err(_) => return Ok(Some(ValidEnd { offset, has_invalid_data: true })),
            };
            let is_in_sequence = self.replay_record(sequence, offset == 0, &frame)?;
            if !is_in_sequence {
                return Ok(Some(ValidEnd { offset, has_invalid_data: true }));
            }
            offset += frame.length;
        }
        Ok(None)
    }

    /// Replays one record of the segment numbered `sequence`. Returns false if it is out of sequence. `is_first` marks
    /// the first record of the segment, which must be its header.
    fn replay_record(
        &mut self,
        sequence: u64,
        is_first: bool,
        frame: &Frame<'_>,
    ) -> Result<bool, StoreError> {
        if frame.is::<v1::Segment>() {
            let segment: v1::Segment = decode(frame)?;
            if segment.member != self.member.0 {
                let what = format!(
                    "the Raft log on this disk belongs to another member, {}",
                    MemberId(segment.member)
                );
                return Err(StoreError::Damaged { what });
            }
            let previous = segment.previous.map(Position::from);
            let continues_log = previous.map_or(0, |position| position.index.saturating_add(1))
                == self.next_index();
            // After a truncation into a deleted segment only the index of the preceding entry is known (`unanchored`).
            // This header supplies its full position.
            let restores_position = std::mem::take(&mut self.unanchored) && continues_log;
            if is_first && (self.recovered.segments.is_empty() || restores_position) {
                self.recovered.memory.previous = previous;
            }
            return Ok(is_first
                && segment.sequence == sequence
                && self.recovered.memory.last() == previous);
        }
        if is_first {
            return Ok(false);
        }
        let memory = &mut self.recovered.memory;
        if frame.is::<v1::Entry>() {
            let entry: v1::Entry = decode(frame)?;
            return Ok(self.entry(entry.position, v2::Payload::First(entry.payload)));
        } else if frame.is::<v2::Entry>() {
            let entry: v2::Entry = decode(frame)?;
            return Ok(self.entry(entry.position, v2::Payload::Limited(entry.limited)));
        } else if frame.is::<v3::Entry>() {
            let Some((position, payload)) = self.keys.decrypt_entry(decode(frame)?) else {
                let what = "the log is encrypted, and its key is missing".into();
                return Err(StoreError::Damaged { what });
            };
            return Ok(self.entry(position, payload));
        } else if frame.is::<v1::Truncate>() {
            let v1::Truncate { from, .. } = decode(frame)?;
            memory.truncate(from);
            // The truncation reaches into a deleted segment, so the term of the new last entry is unknown.
            if let Some(truncated) = memory.previous.filter(|previous| previous.index >= from) {
                memory.previous = from.checked_sub(1).map(|index| Position { index, ..truncated });
                self.unanchored = true;
            }
        } else if frame.is::<v1::Reset>() {
            let reset: v1::Reset = decode(frame)?;
            memory.truncate(0);
            memory.previous = Some(reset.to.into());
            self.unanchored = false;
        } else if frame.is::<v1::Committed>() {
            let committed: v1::Committed = decode(frame)?;
            memory.committed = memory.committed.max(Some(committed.position.into()));
        } else {
            let what = format!(
                "unexpected record of kind {}, version {} in the log",
                frame.kind, frame.version
            );
            return Err(StoreError::Damaged { what });
        }
        Ok(true)
    }

    fn entry(&mut self, position: v1::Position, payload: v2::Payload) -> bool {
        let position = Position::from(position);
        let next = self.next_index();
        let memory = &mut self.recovered.memory;
        let entry = Entry { log_id: log_id(position), payload: payload_from_v2(payload) };
        if position.index != next {
            return false;
        }
        match std::mem::take(&mut self.unanchored) {
            true => memory.previous = Some(position),
            false => memory.push(entry),
        }
        true
    }

    /// Adds a completely filled segment to the recovered log.
    fn keep(&mut self, sequence: u64, file: Arc<dyn DiskFile>, length: usize) {
        self.keep_at(sequence, file, length, length);
    }

    /// Adds a segment whose first `offset` bytes are valid to the recovered log.
    fn keep_at(&mut self, sequence: u64, file: Arc<dyn DiskFile>, offset: usize, length: usize) {
        let last = self.recovered.memory.last();
        self.recovered.segments.push(Segment { sequence, last });
        let (offset, reserved) = (offset as u64, length as u64);
        self.recovered.tail = (offset > 0).then_some(Tail { file, sequence, offset, reserved });
    }

    /// Zeroes the remains of a torn write, so that they cannot later be mistaken for records, and removes unwritten
    /// segments.
    async fn truncate_torn(
        &mut self,
        disk: &dyn Disk,
        file: &Arc<dyn DiskFile>,
        sequence: u64,
        bytes: &Bytes,
        offset: usize,
        later: &[u64],
    ) -> Result<(), StoreError> {
        let failed = |error| StoreError::disk("truncating a torn write in the log", error);
        for sequence in later.iter().rev() {
            disk.remove(&segment_name(*sequence)).await.map_err(failed)?;
        }
        if offset == 0 {
            disk.remove(&segment_name(sequence)).await.map_err(failed)?;
            return disk.sync_directory().await.map_err(failed);
        }
        if planted_bugs::active(Bug::TornTailKept) {
            let end = bytes.iter().rposition(|byte| *byte != 0).map_or(offset, |last| last + 1);
            self.keep_at(sequence, file.clone(), end, bytes.len());
            return Ok(());
        }
        zero_fill(file, offset, bytes.len()).await.map_err(failed)?;
        self.keep_at(sequence, file.clone(), offset, bytes.len());
        disk.sync_directory().await.map_err(failed)
    }
}

async fn zero_fill(file: &Arc<dyn DiskFile>, from: usize, to: usize) -> io::Result<()> {
    file.write_synced(from as u64, Bytes::from(vec![0; to - from])).await
}

fn decode<T: StableFormat>(frame: &Frame<'_>) -> Result<T, StoreError> {
    frame
        .decode()
        .map_err(|error| StoreError::Damaged { what: format!("cannot decode the log: {error}") })
}

/// Whether the corruption marker exists, meaning that lost entries have not been repaired yet.
pub(crate) async fn is_marked(disk: &dyn Disk) -> Result<bool, StoreError> {
    let opened = disk
        .open(MARK)
        .await
        .map_err(|error| StoreError::disk("checking for the corruption marker", error))?;
    Ok(opened.is_some())
}

/// Durably writes the corruption marker. Call it before truncating the log.
pub(crate) async fn mark(disk: &dyn Disk, from: u64) -> Result<(), StoreError> {
    let failed = |error| StoreError::disk("marking the log as damaged", error);
    let file = disk.create(MARK).await.map_err(failed)?;
    let bytes = Bytes::from(format::to_vec(&v1::Damage { from }));
    file.write_synced(0, bytes).await.map_err(failed)?;
    disk.sync_directory().await.map_err(failed)
}

/// Removes the corruption marker after repair.
pub(crate) async fn unmark(disk: &dyn Disk) -> Result<(), StoreError> {
    let failed = |error| StoreError::disk("removing the corruption marker", error);
    disk.remove(MARK).await.map_err(failed)?;
    disk.sync_directory().await.map_err(failed)
}

/// Sets the log aside from the first corrupt record on. The corruption marker must already be written.
pub(crate) async fn cut(quarantine: &Quarantine<'_>, recovered: &RecoveredLog) -> io::Result<()> {
    let Some(damage) = recovered.damage else { return Ok(()) };
    let tail = recovered.tail.as_ref().filter(|tail| tail.sequence == damage.segment);
    let Some(tail) = tail else { return set_aside(quarantine, damage.segment).await };
    let contents = tail.file.read(0, tail.reserved as usize).await?;
    quarantine.save_copy(&segment_name(tail.sequence), contents).await?;
    set_aside(quarantine, damage.segment.saturating_add(1)).await?;
    zero_fill(&tail.file, tail.offset as usize, tail.reserved as usize).await
}

/// Durably sets aside the segments with sequence numbers from `first` on.
pub(crate) async fn set_aside(quarantine: &Quarantine<'_>, first: u64) -> io::Result<()> {
    let names = quarantine.disk.list().await?;
    for name in names.iter().rev().filter(|name| sequence_of(name) >= Some(first)) {
        quarantine.move_file(name).await?;
    }
    quarantine.disk.sync_directory().await
}

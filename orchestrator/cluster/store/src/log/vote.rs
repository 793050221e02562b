//! Durable Raft vote, stored in a file with two redundant slots ([`crate::two_slot_file`]).
//!
//! A granted vote must never be lost, or reverted by a bit flip. If both slots are corrupt, the vote is lost and the
//! member ID can no longer be used.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::consensus::{Vote, ballot};
use crate::disk::{Disk, DiskFile};
use crate::error::StoreError;
use crate::format::{self, v1};
use crate::member::MemberId;
use crate::planted_bugs::{self, Bug};
use crate::two_slot_file::{self, SLOT_BYTES};

const NAME: &str = "vote";

#[derive(Debug)]
pub(crate) struct VoteFile {
    file: Arc<dyn DiskFile>,
    member: MemberId,
    sequence: u64,
}

impl VoteFile {
    /// Opens or creates the file, and returns the latest vote, if any.
    pub(crate) async fn open(
        disk: &dyn Disk,
        member: MemberId,
    ) -> Result<(Self, Option<Vote>), StoreError> {
        let (file, newest) =
            two_slot_file::open(disk, NAME, |vote: &v1::Vote| vote.sequence).await?;
        if newest.as_ref().is_some_and(|vote| vote.member != member.0) {
            let what = "the store on this disk belongs to another Raft member".into();
            return Err(StoreError::Damaged { what });
        }
        let mut opened = Self { file, member, sequence: 0 };
        let Some(newest) = newest else { return Ok((opened, None)) };
        opened.sequence = newest.sequence;
        let vote = crate::consensus::vote(v1::Ballot {
            term: newest.term,
            voted_for: newest.voted_for,
            committed: newest.committed,
        });
        // Save the vote again, to repair the other slot in case it is torn.
        opened
            .save(&vote)
            .await
            .map_err(|error| StoreError::disk("repairing the vote file", error))?;
        Ok((opened, Some(vote)))
    }

    /// Writes the vote, and returns once it is durable.
    pub(crate) async fn save(&mut self, vote: &Vote) -> io::Result<()> {
        self.sequence = self.sequence.saturating_add(1);
        let v1::Ballot { term, voted_for, committed } = ballot(vote);
        let (member, sequence) = (self.member.0, self.sequence);
        let bytes = format::to_vec(&v1::Vote { member, sequence, term, voted_for, committed });
        let bytes = Bytes::from(bytes);
        if planted_bugs::active(Bug::VoteNotSynced) {
            self.file.write(0, bytes.clone()).await?;
            return self.file.write(SLOT_BYTES, bytes).await;
        }
        two_slot_file::save(&*self.file, bytes).await
    }
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;

    use super::VoteFile;
    use crate::consensus::{LeaderId, Vote};
    use crate::disk::memory::MemoryDisk;
    use crate::error::StoreError;
    use crate::member::MemberId;

    fn vote(term: u64) -> Vote {
        Vote { leader_id: LeaderId { term, voted_for: MemberId(3) }, committed: false }
    }

    fn open(disk: &MemoryDisk) -> Result<(VoteFile, Option<Vote>), StoreError> {
        block_on(VoteFile::open(disk, MemberId(1)))
    }

    fn voted() -> MemoryDisk {
        let disk = MemoryDisk::new();
        let (mut file, before) = open(&disk).unwrap();
        assert_eq!(before, None);
        block_on(file.save(&vote(4))).unwrap();
        block_on(file.save(&vote(5))).unwrap();
        disk.after_power_cut()
    }

    #[test]
    fn vote_survives_a_power_cut() {
        assert_eq!(open(&voted()).unwrap().1, Some(vote(5)));
    }

    #[test]
    fn flipped_byte_never_brings_an_older_vote_back() {
        let disk = voted();
        let sound = disk.contents("vote").unwrap();
        for at in (0..64).chain(4096..4160) {
            let mut flipped = sound.clone();
            flipped[at] ^= 0x10;
            disk.set_contents("vote", flipped);
            assert_eq!(open(&disk).unwrap().1, Some(vote(5)), "byte {at}");
        }
    }

    #[test]
    fn torn_vote_write_keeps_previous_vote() {
        let disk = voted();
        let mut torn = disk.contents("vote").unwrap();
        torn[5..4096].fill(0xee);
        disk.set_contents("vote", torn);
        assert_eq!(open(&disk).unwrap().1, Some(vote(5)));
        assert_eq!(open(&disk).unwrap().1, Some(vote(5)), "and it was mended");
    }

    #[test]
    fn open_fails_when_both_vote_slots_are_corrupt() {
        let disk = voted();
        let mut flipped = disk.contents("vote").unwrap();
        flipped[12] ^= 1;
        flipped[4096 + 12] ^= 1;
        disk.set_contents("vote", flipped);
        assert!(matches!(open(&disk), Err(StoreError::Damaged { .. })));
    }

    #[test]
    fn disk_of_another_member_is_rejected() {
        let disk = voted();
        let opened = block_on(VoteFile::open(&disk, MemberId(2)));
        assert!(matches!(opened, Err(StoreError::Damaged { .. })));
    }
}

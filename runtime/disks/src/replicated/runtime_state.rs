//! State of an open replicated volume that the kernel does not track.
//!
//! It is on tmpfs, so it ends with the boot like the kernel's state and does not depend on a failing disk. Each entry
//! is written before the object it describes is created, and removed afterwards.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use podium_init::replicated_volumes::named;

use crate::error::{DiskError, failed, ignore_not_found};

const BLOCK: &str = "block";
const JOINING: &str = "joining";
const SEEDED: &str = "seeded";
const ZEROED: &str = "zeroed";

#[derive(Debug, Clone, Copy)]
pub(super) enum Flag {
    /// The volume is used through a [linear device](super::linear_device). 0.4.0 opens volumes without one.
    Linear,
    /// Writes may be blocked, the array may lack its bitmap, and the linear device may be smaller than the array.
    Expanding,
    /// The array has not been changed since a comparison started.
    Comparing,
    /// The members have been inspected while a replica was absent, and none is intact.
    AwaitsReplica,
    /// This member's file system is damaged, and another's is intact.
    Damaged(u32),
    /// This replica has writes that the primary's has lost.
    Newer(u32),
}

impl Flag {
    fn file_name(self) -> String {
        match self {
            Self::Linear => "linear".to_owned(),
            Self::Expanding => "expanding".to_owned(),
            Self::Comparing => "comparing".to_owned(),
            Self::AwaitsReplica => "awaits-replica".to_owned(),
            Self::Newer(member_id) => format!("{member_id}.newer"),
            Self::Damaged(member_id) => format!("{member_id}.damaged"),
        }
    }
}

/// The state directory of one volume.
#[derive(Debug)]
pub(super) struct RuntimeState(pub(super) PathBuf);

impl RuntimeState {
    pub(super) fn begin(&self, block: bool) -> Result<(), DiskError> {
        let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0);
        made.map_err(failed("create", &self.0))?;
        if block { self.put(BLOCK, "") } else { Ok(()) }
    }

    pub(super) fn exists(&self) -> bool {
        self.0.exists()
    }

    pub(super) fn is_block(&self) -> bool {
        self.0.join(BLOCK).exists()
    }

    pub(super) fn end(&self) -> Result<(), DiskError> {
        ignore_not_found(fs::remove_dir_all(&self.0)).map_err(failed("remove", &self.0))
    }

    pub(super) fn member_ids(&self) -> Vec<u32> {
        named(&self.0, "").iter().filter_map(|name| name.parse().ok()).collect()
    }

    /// Records a new RAID member, which is not known to be in sync until [`RuntimeState::joined`].
    pub(super) fn add(&self, member_id: u32, offer: Option<&str>) -> Result<(), DiskError> {
        self.end_seeding(member_id)?;
        self.clear(Flag::Damaged(member_id))?;
        self.clear(Flag::AwaitsReplica)?;
        self.put(&format!("{member_id}.{JOINING}"), "")?;
        self.connect(member_id, offer.unwrap_or_default())
    }

    pub(super) fn connect(&self, member_id: u32, offer: &str) -> Result<(), DiskError> {
        self.put(&member_id.to_string(), offer)
    }

    /// The member's export name; `None` for the local replica.
    pub(super) fn offer(&self, member_id: u32) -> Option<String> {
        fs::read_to_string(self.0.join(member_id.to_string()))
            .ok()
            .filter(|offer| !offer.is_empty())
    }

    pub(super) fn is_joining(&self, member_id: u32) -> bool {
        self.0.join(format!("{member_id}.{JOINING}")).exists()
    }

    /// Records that the member is in sync. If this fails, the next observation repeats it.
    pub(super) fn joined(&self, member_id: u32) {
        let _ = fs::remove_file(self.0.join(format!("{member_id}.{JOINING}")));
    }

    pub(super) fn remove(&self, member_id: u32) -> Result<(), DiskError> {
        let path = self.0.join(member_id.to_string());
        ignore_not_found(fs::remove_file(&path)).map_err(failed("remove", &path))
    }

    /// The offset up to which a RAID member has received its initial copy. `None` unless that copy is in progress.
    pub(super) fn seeded(&self, member_id: u32) -> Option<u64> {
        fs::read_to_string(self.0.join(format!("{member_id}.{SEEDED}"))).ok()?.parse().ok()
    }

    pub(super) fn set_seeded(&self, member_id: u32, bytes: u64) -> Result<(), DiskError> {
        self.put(&format!("{member_id}.{SEEDED}"), bytes.to_string())
    }

    /// The offset up to which [free blocks](super::free_space) were zeroed for a member's initial copy.
    pub(super) fn zeroed(&self, member_id: u32) -> Option<u64> {
        fs::read_to_string(self.0.join(format!("{member_id}.{ZEROED}"))).ok()?.parse().ok()
    }

    pub(super) fn set_zeroed(&self, member_id: u32, bytes: u64) -> Result<(), DiskError> {
        self.put(&format!("{member_id}.{ZEROED}"), bytes.to_string())
    }

    pub(super) fn end_seeding(&self, member_id: u32) -> Result<(), DiskError> {
        [ZEROED, SEEDED].into_iter().try_for_each(|entry| {
            let path = self.0.join(format!("{member_id}.{entry}"));
            ignore_not_found(fs::remove_file(&path)).map_err(failed("remove", &path))
        })
    }

    pub(super) fn set(&self, flag: Flag) -> Result<(), DiskError> {
        self.put(&flag.file_name(), "")
    }

    pub(super) fn has(&self, flag: Flag) -> bool {
        self.0.join(flag.file_name()).exists()
    }

    pub(super) fn clear(&self, flag: Flag) -> Result<(), DiskError> {
        let path = self.0.join(flag.file_name());
        ignore_not_found(fs::remove_file(&path)).map_err(failed("remove", &path))
    }

    pub(super) fn read(&self, name: &str) -> Option<Vec<u8>> {
        fs::read(self.0.join(name)).ok()
    }

    pub(super) fn put(&self, name: &str, content: impl AsRef<[u8]>) -> Result<(), DiskError> {
        let path = self.0.join(name);
        let temporary = self.0.join(format!("{name}.new"));
        fs::write(&temporary, content)
            .and_then(|()| fs::rename(&temporary, &path))
            .map_err(failed("write", &path))
    }
}

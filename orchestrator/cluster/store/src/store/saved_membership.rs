//! A second copy of the applied membership. After damage to the snapshot or the log, it tells whether peers exist and
//! which keys they have.

use std::io;

use crate::disk::Disk;
use crate::error::StoreError;
use crate::member::MemberId;
use crate::snapshot::{self, MembershipAt};
use crate::state::State;

const NAME: &str = "members";
const NEW: &str = "members-new";

pub(super) async fn write(disk: &dyn Disk, member: MemberId, state: &State) -> io::Result<()> {
    let file = disk.create(NEW).await?;
    file.write_synced(0, snapshot::encode_membership(member, state)).await?;
    disk.rename(NEW, NAME).await?;
    disk.sync_directory().await
}

/// Returns `None` if there is no intact copy. Each start writes a new one.
pub(super) async fn read(disk: &dyn Disk) -> Result<Option<MembershipAt>, StoreError> {
    let failed = |error| StoreError::disk("reading the saved membership", error);
    let Some(file) = disk.open(NAME).await.map_err(failed)? else { return Ok(None) };
    let length = file.length().await.map_err(failed)?;
    let bytes = file.read(0, length as usize).await.map_err(failed)?;
    Ok(snapshot::decode_membership(&bytes))
}

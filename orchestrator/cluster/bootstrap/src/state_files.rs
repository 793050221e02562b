//! The files in which a machine records its cluster, and the set of initial members that it accepted during bootstrap.
//! See [`crate::decision`] for the safety rules of the accepted set. A machine that has joined or was demoted is a
//! worker until it becomes a Raft member; see [`crate::MembershipState`].
//!
//! Each item is a small file that is replaced atomically: write a temporary file, fsync it, rename it and fsync the
//! directory.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use podium_store::{Disk, Member};

use crate::planted_bugs::{self, Bug};
use crate::{BootstrapState, ClusterId, FormError, JoinResponse, MemberSet, MembershipState};

/// Format version, stored as the first byte of the file that holds the accepted member set.
const VERSION: u8 = 1;

const ACCEPTED: &str = "accepted";
const CLUSTER: &str = "cluster";
const JOINED: &str = "joined";
const SEAT: &str = "seat";

/// Maximum number of bytes read from a file, more than any valid file has.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// The membership files in the identity directory.
#[derive(Clone, Debug)]
pub struct StateFiles {
    disk: Arc<dyn Disk>,
}

impl StateFiles {
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk }
    }

    /// Reads the membership state. `has_store` means that the store is initialised, and on a promoted machine, that it
    /// has the promotion. Fails if the files are unreadable or inconsistent with each other or the store.
    pub async fn read(&self, has_store: bool) -> Result<BootstrapState, FormError> {
        if let Some(joined) = self.read_joined().await? {
            // The machine remains a worker until its store has caught up.
            let is_member = has_store && self.read_membership().await?.member.is_some();
            return Ok(match is_member {
                true => BootstrapState::Member(joined.cluster),
                false => BootstrapState::Worker(joined.cluster),
            });
        }
        let accepted = self.read_accepted().await?;
        let cluster = self.read_cluster().await?;
        match (has_store, cluster, accepted) {
            (true, Some(cluster), _) => Ok(BootstrapState::Member(cluster)),
            (true, None, Some(set)) => {
                // Power was lost between initialising the store and writing the cluster ID.
                self.join(set.cluster).await?;
                Ok(BootstrapState::Member(set.cluster))
            }
            (true, None, None) => Err(FormError::Contradiction(format!(
                "STATE has a store but no cluster ID (no file {CLUSTER})"
            ))),
            (false, Some(cluster), _) => Err(FormError::Contradiction(format!(
                "STATE has lost the store of cluster {cluster}; remove this machine from the cluster and wipe the disk"
            ))),
            (false, None, accepted) => Ok(BootstrapState::Blank { accepted }),
        }
    }

    /// Durably stores the accepted member set. After an error it may or may not be on disk.
    pub async fn accept(&self, set: &MemberSet) -> Result<(), FormError> {
        let bytes = postcard::to_extend(set, vec![VERSION])
            .map_err(|error| unreadable(ACCEPTED, error.to_string()))?;
        self.replace(ACCEPTED, bytes).await
    }

    /// Durably removes the accepted member set. After an error it may or may not remain.
    pub async fn release(&self) -> Result<(), FormError> {
        let failed = |source| FormError::Disk { what: "remove", file: ACCEPTED, source };
        self.disk.remove(ACCEPTED).await.map_err(failed)?;
        self.disk.sync_directory().await.map_err(failed)
    }

    /// Persists the store's cluster ID. After an error it may or may not be on disk.
    pub async fn join(&self, cluster: ClusterId) -> Result<(), FormError> {
        self.replace(CLUSTER, format!("{:032x}\n", cluster.0).into_bytes()).await
    }

    /// Persists a worker's join response. After an error it may or may not be on disk.
    pub async fn write_joined(&self, joined: &JoinResponse) -> Result<(), FormError> {
        let bytes = serde_json::to_vec_pretty(joined)
            .map_err(|error| unreadable(JOINED, error.to_string()))?;
        self.replace(JOINED, bytes).await
    }

    /// Reads a worker's join response.
    pub async fn read_joined(&self) -> Result<Option<JoinResponse>, FormError> {
        let bytes = self.read_file(JOINED).await?;
        let parse = |bytes: Bytes| serde_json::from_slice(&bytes);
        bytes.map(parse).transpose().map_err(|error| unreadable(JOINED, error.to_string()))
    }

    /// Reads this machine's last known Raft membership.
    pub async fn read_membership(&self) -> Result<MembershipState, FormError> {
        let Some(bytes) = self.read_file(SEAT).await? else {
            return Ok(MembershipState::default());
        };
        serde_json::from_slice(&bytes).map_err(|error| unreadable(SEAT, error.to_string()))
    }

    /// Persists this machine's Raft membership. To demote it, use [`StateFiles::leave`]. After an error the write may
    /// or may not be on disk.
    pub async fn write_membership(&self, membership: &MembershipState) -> Result<(), FormError> {
        let bytes = serde_json::to_vec_pretty(membership)
            .map_err(|error| unreadable(SEAT, error.to_string()))?;
        self.replace(SEAT, bytes).await
    }

    /// Demotes a member to a worker. After a power loss or error at any point, the machine is either still a member, or
    /// a worker that has the member list which removed it.
    pub async fn leave(
        &self,
        joined: &JoinResponse,
        membership: &MembershipState,
    ) -> Result<(), FormError> {
        if self.read_joined().await?.is_some() {
            self.write_joined(joined).await?;
            return self.write_membership(membership).await;
        }
        self.write_membership(membership).await?;
        self.write_joined(joined).await
    }

    /// Returns the initial members of the cluster that this machine has bootstrapped, or the members at the time of its
    /// promotion.
    pub async fn first_members(&self) -> Result<Vec<Member>, FormError> {
        let membership = self.read_membership().await?;
        if membership.member.is_some() && !membership.list.members.is_empty() {
            let members = membership.list.members.into_iter();
            return Ok(members
                .map(|(id, member)| Member {
                    id: podium_store::MemberId(id),
                    public_key: member.key,
                })
                .collect());
        }
        Ok(self.read_accepted().await?.as_ref().map(crate::members).unwrap_or_default())
    }

    async fn read_accepted(&self) -> Result<Option<MemberSet>, FormError> {
        let Some(bytes) = self.read_file(ACCEPTED).await? else { return Ok(None) };
        match bytes.split_first() {
            Some((&VERSION, set)) => postcard::from_bytes(set)
                .map(Some)
                .map_err(|error| unreadable(ACCEPTED, error.to_string())),
            Some((version, _)) => {
                Err(unreadable(ACCEPTED, format!("format version {version} is not supported")))
            }
            None => Err(unreadable(ACCEPTED, "the file is empty".to_owned())),
        }
    }

    async fn read_cluster(&self) -> Result<Option<ClusterId>, FormError> {
        let Some(bytes) = self.read_file(CLUSTER).await? else { return Ok(None) };
        let text = String::from_utf8_lossy(&bytes);
        let number = u128::from_str_radix(text.trim(), 16)
            .map_err(|error| unreadable(CLUSTER, error.to_string()))?;
        Ok(Some(ClusterId(number)))
    }

    async fn read_file(&self, file: &'static str) -> Result<Option<Bytes>, FormError> {
        let failed = |source| FormError::Disk { what: "read", file, source };
        let Some(open) = self.disk.open(file).await.map_err(failed)? else { return Ok(None) };
        let length = open.length().await.map_err(failed)?.min(FILE_BYTES_MAX);
        open.read(0, length as usize).await.map(Some).map_err(failed)
    }

    async fn replace(&self, file: &'static str, bytes: Vec<u8>) -> Result<(), FormError> {
        let failed = |source| FormError::Disk { what: "write", file, source };
        self.write(file, bytes.into()).await.map_err(failed)
    }

    async fn write(&self, file: &str, bytes: Bytes) -> io::Result<()> {
        let temporary = format!("{file}.new");
        let open = self.disk.create(&temporary).await?;
        open.write(0, bytes).await?;
        let synced = !planted_bugs::active(Bug::AcceptUnsynced);
        if synced {
            open.sync().await?;
        }
        self.disk.rename(&temporary, file).await?;
        if synced {
            self.disk.sync_directory().await?;
        }
        Ok(())
    }
}

fn unreadable(file: &'static str, reason: String) -> FormError {
    FormError::Unreadable { file, reason }
}

#[cfg(test)]
mod tests;

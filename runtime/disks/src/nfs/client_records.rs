//! The records of the NFS clients that may reclaim their locks from the next server (RFC 8881, section 8.4.2).
//!
//! They are an extended attribute of the volume's root directory, so they are replicated and fenced with the data, and
//! clients cannot see them. Its size is fixed, so that a full volume can still update it. A record is a digest of the
//! server's and the client's names, which a clone of the volume does not match.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};
use rustix::io::Errno;
use sha2::{Digest as _, Sha256};

const ATTRIBUTE: &str = "trusted.podium.nfs-clients";
/// Each record is a little-endian `u64`, and 0 is an unused one.
const RECORD_BYTES: usize = 8;
const ATTRIBUTE_BYTES: usize = 3072;
/// The bit of a record that is set once the client has completed its reclaims with the current server.
const CURRENT: u64 = 1;

/// The digest of a server's and a client's names, without the bit [`CURRENT`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClientId(u64);

impl ClientId {
    pub(super) fn new(server: &str, client: &[u8]) -> Self {
        let digest = Sha256::new().chain_update(server).chain_update([0]).chain_update(client);
        let mut first = [0; RECORD_BYTES];
        first.copy_from_slice(&digest.finalize()[..RECORD_BYTES]);
        Self(u64::from_le_bytes(first) & !CURRENT)
    }
}

/// Each recorded client, and whether it is known to the current server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ClientRecords(BTreeMap<ClientId, bool>);

impl ClientRecords {
    /// Changes the records of the volume that is mounted at `root`, and returns them once they are on disk.
    pub(super) fn update(root: &Path, change: impl FnOnce(&mut Self)) -> io::Result<Self> {
        let directory = File::open(root)?;
        let mut value = [0; ATTRIBUTE_BYTES];
        match fgetxattr(&directory, ATTRIBUTE, &mut value) {
            Ok(_) | Err(Errno::NODATA) => {}
            Err(error) => return Err(error.into()),
        }
        let mut records = Self::decode(&value);
        change(&mut records);
        // The first write reserves the attribute's block, even if there is no record yet.
        fsetxattr(&directory, ATTRIBUTE, &records.encode()?, XattrFlags::empty())?;
        directory.sync_all()?;
        Ok(records)
    }

    pub(super) fn contains(&self, client: ClientId) -> bool {
        self.0.contains_key(&client)
    }

    /// A new server has started. No lock is granted before its grace period ends, so the records stay valid until then,
    /// even if this server fails too.
    pub(super) fn begin_grace(&mut self) {
        self.0.values_mut().for_each(|is_current| *is_current = false);
    }

    /// The locks of the clients that have not returned may now go to others.
    pub(super) fn end_grace(&mut self) {
        self.0.retain(|_, is_current| *is_current);
    }

    pub(super) fn add(&mut self, client: ClientId) {
        self.0.insert(client, true);
    }

    pub(super) fn retain(&mut self, mut is_kept: impl FnMut(ClientId) -> bool) {
        self.0.retain(|client, _| is_kept(*client));
    }

    fn decode(value: &[u8]) -> Self {
        let (records, _) = value.as_chunks::<RECORD_BYTES>();
        let used = records.iter().map(|bytes| u64::from_le_bytes(*bytes)).filter(|it| *it != 0);
        Self(used.map(|record| (ClientId(record & !CURRENT), record & CURRENT != 0)).collect())
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        let records = self.0.iter().map(|(client, is_current)| client.0 | u64::from(*is_current));
        let mut value: Vec<u8> = records.flat_map(u64::to_le_bytes).collect();
        if value.len() > ATTRIBUTE_BYTES {
            return Err(Errno::NOSPC.into());
        }
        value.resize(ATTRIBUTE_BYTES, 0);
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(client: &str) -> ClientId {
        ClientId::new("pvc-1", client.as_bytes())
    }

    fn restart(records: &ClientRecords) -> ClientRecords {
        let mut next = ClientRecords::decode(&records.encode().expect("room"));
        next.begin_grace();
        next
    }

    #[test]
    fn client_that_missed_a_grace_period_cannot_reclaim_from_the_next_server() {
        let mut first = ClientRecords::default();
        first.add(id("returns"));
        first.add(id("absent"));
        let mut second = restart(&first);
        second.add(id("returns"));
        assert!(restart(&second).contains(id("absent")), "the grace period has not ended");
        second.end_grace();
        let third = restart(&second);
        assert!(third.contains(id("returns")) && !third.contains(id("absent")));
    }

    #[test]
    fn stored_form_is_stable_and_bounded() {
        let mut records = ClientRecords::default();
        records.add(id("Linux NFSv4.2 n1"));
        let value = records.encode().expect("room");
        assert_eq!((hex::encode(&value[..9]).as_str(), value.len()), ("4be90cc32ffde5b400", 3072));
        assert!(!records.contains(ClientId::new("pvc-2", b"Linux NFSv4.2 n1")));
        (0..384).for_each(|number| records.add(id(&number.to_string())));
        assert!(records.encode().is_err());
    }
}

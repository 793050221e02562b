//! Detection of nftables tables that another program has deleted, as `nft flush ruleset` in a privileged pod does.

use std::collections::BTreeSet;
use std::ffi::CStr;

use crate::nft::failed;
use crate::nft::message::{self, Kind, attribute};
use crate::nft::socket::NftSocket;
use crate::{DataplaneError, Family};

/// The tables that the node never deletes.
const PERMANENT: [&CStr; 2] = [c"podium", c"podium-filter"];

/// Remembers the tables that it has seen in the network namespace in which it was opened.
#[derive(Debug)]
pub struct TableMonitor {
    socket: NftSocket,
    seen: BTreeSet<(Family, &'static CStr)>,
}

impl TableMonitor {
    /// Lists the current tables.
    pub fn open() -> Result<Self, DataplaneError> {
        let socket = NftSocket::open().map_err(failed("connect"))?;
        let seen = list_tables(&socket)?;
        Ok(Self { socket, seen })
    }

    /// Returns whether a table that was there earlier is gone.
    pub fn detect_deletion(&mut self) -> Result<bool, DataplaneError> {
        let present = list_tables(&self.socket)?;
        self.seen.extend(&present);
        Ok(self.seen != present)
    }
}

fn list_tables(socket: &NftSocket) -> Result<BTreeSet<(Family, &'static CStr)>, DataplaneError> {
    let mut present = BTreeSet::new();
    for family in [Family::V4, Family::V6] {
        let request = message::dump(family.number(), Kind::GetTable, |_| {});
        let tables = socket.dump(&request).map_err(failed("list the tables"))?;
        let exists = |name: &&CStr| {
            tables.iter().any(|table| attribute(table, 1) == Some(name.to_bytes_with_nul()))
        };
        present.extend(PERMANENT.into_iter().filter(exists).map(|name| (family, name)));
    }
    Ok(present)
}

//! Reconciliation of the NetworkPolicy nftables table of one IP family.

use std::hash::{BuildHasher as _, RandomState};

use super::base_chains::BaseChains;
use super::contents::{Contents, NameHasher, TableDiff, delete_set};
use super::matches::table_of;
use super::{NetworkRanges, Rules, drops};
use crate::Family;
use crate::nft::message::{self, Kind, attribute};
use crate::nft::socket::{NftError, NftSocket};
use crate::nft::transaction::Transaction;

#[derive(Debug)]
pub(super) struct Table {
    family: Family,
    names: NameHasher,
    /// The conntrack mark of connections that the current rules allowed. Never 0, which marks a new connection.
    generation: u32,
    /// The kernel's current state, if this process wrote it.
    written: Option<(NetworkRanges, Contents)>,
}

impl Table {
    pub(super) fn new(family: Family) -> Self {
        // Start at a random generation, because connections may carry marks from any previous process.
        let generation = RandomState::new().hash_one(0) as u32;
        Self { family, names: NameHasher::default(), generation, written: None }
    }

    /// Brings the table in line with `rules` in one transaction, writing only the differences if its contents are
    /// known. Allowed connections carry the generation as their conntrack mark, so a change that may revoke access
    /// starts a new generation, and they are evaluated again.
    pub(super) fn apply(
        &mut self,
        socket: &NftSocket,
        networks: &NetworkRanges,
        rules: &Rules,
    ) -> Result<(), NftError> {
        let family = self.family;
        // Skip 0, the mark of an unmarked connection.
        let next = self.generation.wrapping_add(1).max(1);
        let mut change = Transaction::new(table_of(family));
        // Changed ranges need a rewrite of the whole table.
        let written = self.written.take().filter(|(ranges, _)| ranges == networks);
        let old = written.map(|(_, contents)| contents);
        if old.is_none() {
            self.clear(socket, &mut change)?;
            BaseChains { change: &mut change, family, networks }.write(next);
            self.generation = next;
        }
        let new = Contents::from_rules(rules, family, &self.names);
        let mut difference =
            TableDiff { change: &mut change, family, networks, names: &self.names };
        let revokes_access = difference.write(&old.unwrap_or_default(), &new);
        if revokes_access {
            BaseChains { change: &mut change, family, networks }.write_generation(next);
            self.generation = next;
        }
        change.commit(socket)?;
        self.written = Some((networks.clone(), new));
        Ok(())
    }

    /// Removes everything except the counters and base chains. A packet could bypass a base chain that is deleted and
    /// recreated.
    fn clear(&self, socket: &NftSocket, change: &mut Transaction) -> Result<(), NftError> {
        let table = table_of(self.family);
        let sets = self.list(socket, Kind::GetSet)?;
        let chains = self.list(socket, Kind::GetChain)?;
        change.table();
        change.batch.delete(Kind::DeleteRule, |message| {
            message.string(1, table.name);
        });
        // Attribute 2 is `NFTA_SET_NAME`.
        for name in sets.iter().filter_map(|set| string_attribute(set, 2)) {
            if ![drops::RECENT, drops::TOTALS].contains(&name) {
                delete_set(change, self.family, name);
            }
        }
        // Attribute 4 is `NFTA_CHAIN_HOOK`, which only base chains have, and 3 is `NFTA_CHAIN_NAME`.
        let unhooked = chains.iter().filter(|chain| attribute(chain, 4).is_none());
        unhooked
            .filter_map(|chain| string_attribute(chain, 3))
            .for_each(|name| change.delete_chain(name));
        Ok(())
    }

    /// Reads this table's sets or chains.
    fn list(&self, socket: &NftSocket, kind: Kind) -> Result<Vec<Vec<u8>>, NftError> {
        let table = table_of(self.family);
        let request = message::dump(table.family, kind, |request| {
            request.string(1, table.name);
        });
        let mut objects = socket.dump(&request)?;
        objects.retain(|object| string_attribute(object, 1) == Some(table.name));
        Ok(objects)
    }
}

fn string_attribute(message: &[u8], kind: u16) -> Option<&str> {
    str::from_utf8(attribute(message, kind)?).ok().map(|text| text.trim_end_matches('\0'))
}

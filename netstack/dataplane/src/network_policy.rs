//! The node's filter: which packets may come to pods and leave them. The tables `podium-filter`, one for each family.
//!
//! ```text
//!  from a pod ─ its own address? ─┐                       ┌─ to the node ─ the pod's egress
//!                                 ├─ services rewrite it ─┤
//!  from outside ─ not to a pod's  ┘                       └─ through it ─ marked as judged? ─ the client's egress ─ the server's
//!                 or a Service's address?                                                     ingress ─ mark it
//! ```
//!
//! [`PolicyFilter::apply`] takes all [`Rules`] and tells the kernel what differs, in one transaction for each family. Pods that are
//! allowed the same share a chain, so a pod that comes is elements of sets and no rule.
//!
//! A connection is judged once, and gets the filter's generation as its mark. A change that takes anything away begins a new
//! generation: the next packet of each connection, in whichever direction, is judged as the connection's first would be now.
//!
//! Deliberately elsewhere: what policies mean (`podium-network-policy`), and which rules follow from them (`podium-network-policy-rules`).
//!
//! Invariants: whatever is missing in a set closes, so a pod is closed until it is known; a table is never without its rules, not
//! when another process takes over either; the marks of connections are the filter's alone.

mod base_chains;
mod contents;
mod drops;
mod matches;
mod rules;
mod table;

pub use drops::{DropReason, DroppedFlow, Drops, drops};
pub use rules::{
    AllowList, AllowRule, Group, Member, NetworkRanges, Peers, PodRules, Ports, Rules,
};

use crate::nft::failed;
use crate::nft::socket::NftSocket;
use crate::{DataplaneError, Family};

use table::Table;

/// The filter of the network namespace in which it was opened. Calls block, briefly.
#[derive(Debug)]
pub struct PolicyFilter {
    socket: NftSocket,
    tables: [Table; 2],
}

impl PolicyFilter {
    /// Changes nothing yet: what an earlier process has programmed stays in force.
    ///
    /// # Errors
    /// The kernel has no nf_tables.
    pub fn open() -> Result<Self, DataplaneError> {
        let socket = NftSocket::open().map_err(failed("connect"))?;
        Ok(Self { socket, tables: [Family::V4, Family::V6].map(Table::new) })
    }

    /// Makes the kernel filter by `rules`.
    ///
    /// # Errors
    /// The kernel refuses for a family; then nothing of that one has changed, and the next call writes its table anew.
    pub fn apply(
        &mut self,
        surroundings: &NetworkRanges,
        rules: &Rules,
    ) -> Result<(), DataplaneError> {
        let applied =
            self.tables.each_mut().map(|table| table.apply(&self.socket, surroundings, rules));
        applied.into_iter().collect::<Result<(), _>>().map_err(failed("change the filter"))
    }
}

//! Background deletion of the conntrack entries of ended pods and removed endpoints.
//!
//! Nothing is persisted. A new process treats every pod address without an interface as pending, and finds unanswered
//! entries in its first Service update.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use podium_std_ext::MutexExt as _;

use super::{Flow, Scan, Translation, delete_matching};
use crate::nft::failed;
use crate::nft::socket::NftSocket;
use crate::{DataplaneError, Family, Protocol, ServiceAddress, ServiceRow};

/// How long a removed endpoint has to answer a handshake, including its first retransmission. An entry that is deleted
/// while its answer arrives would break a connection to a draining endpoint.
const ANSWER_TIME: Duration = Duration::from_secs(2);

/// A queue of conntrack entries to delete. Clones share it. One thread should call [`FlowCleaner::wait`] and
/// [`FlowCleaner::clean`] in turn.
#[derive(Clone, Debug)]
pub struct FlowCleaner(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// Locked for a whole scan, and before `pending`.
    socket: Mutex<NftSocket>,
    pending: Mutex<Pending>,
    added: Condvar,
}

#[derive(Clone, Debug, Default)]
struct Pending {
    /// An address stays here until its entries are deleted, so that it is not reused earlier.
    local_pods: BTreeSet<IpAddr>,
    remote_pods: BTreeSet<IpAddr>,
    /// Removed endpoints, with the time from which their unanswered entries are deleted.
    endpoints: BTreeMap<Translation, Instant>,
}

impl Pending {
    /// Returns how long it takes until something is due, or `None` if nothing is pending.
    fn due_in(&self, now: Instant) -> Option<Duration> {
        if !self.local_pods.is_empty() || !self.remote_pods.is_empty() {
            return Some(Duration::ZERO);
        }
        self.endpoints.values().min().map(|due| due.saturating_duration_since(now))
    }

    fn scan_for(&self, family: Family) -> Option<Scan> {
        let is_of_family = |address: &IpAddr| Family::from_address(*address) == family;
        if self.local_pods.iter().chain(&self.remote_pods).any(is_of_family) {
            return Some(Scan::All);
        }
        self.endpoints
            .keys()
            .any(|(service, _)| is_of_family(&service.address))
            .then_some(Scan::Unanswered)
    }

    fn covers(&self, flow: &Flow<'_>) -> bool {
        let involves =
            |pods: &BTreeSet<IpAddr>| pods.contains(&flow.client) || pods.contains(&flow.server);
        let is_removed = |translation| self.endpoints.contains_key(&translation);
        involves(&self.local_pods)
            || (!flow.is(Protocol::Tcp) && involves(&self.remote_pods))
            || (!flow.is_answered && flow.translation.is_some_and(is_removed))
    }
}

impl FlowCleaner {
    pub(crate) fn open() -> Result<Self, DataplaneError> {
        let socket = Mutex::new(NftSocket::open().map_err(failed("connect"))?);
        Ok(Self(Arc::new(Shared { socket, pending: Mutex::default(), added: Condvar::new() })))
    }

    /// Blocks until [`FlowCleaner::clean`] has work.
    pub fn wait(&self) {
        let mut pending = self.0.pending.lock_unpoisoned();
        loop {
            pending = match pending.due_in(Instant::now()) {
                Some(Duration::ZERO) => return,
                Some(delay) => {
                    self.0
                        .added
                        .wait_timeout(pending, delay)
                        .unwrap_or_else(PoisonError::into_inner)
                        .0
                }
                None => self.0.added.wait(pending).unwrap_or_else(PoisonError::into_inner),
            };
        }
    }

    /// Deletes the entries that are due at `now`. Blocks for a scan of the conntrack table.
    ///
    /// # Errors
    /// The kernel rejects a request. The work stays pending.
    pub fn clean(&self, now: Instant) -> Result<(), DataplaneError> {
        let socket = self.0.socket.lock_unpoisoned();
        let mut due = self.0.pending.lock_unpoisoned().clone();
        due.endpoints.retain(|_, time| *time <= now);
        for family in [Family::V4, Family::V6] {
            let Some(scan) = due.scan_for(family) else { continue };
            delete_matching(&socket, family, scan, |flow| due.covers(flow))
                .map_err(failed("delete conntrack entries"))?;
        }
        // Work that was queued or rescheduled during the scan stays pending.
        let mut pending = self.0.pending.lock_unpoisoned();
        pending.local_pods.retain(|address| !due.local_pods.contains(address));
        pending.remote_pods.retain(|address| !due.remote_pods.contains(address));
        pending.endpoints.retain(|translation, time| due.endpoints.get(translation) != Some(time));
        Ok(())
    }

    /// Queues the addresses of other nodes' pods that have ended, and those that other machines have given up.
    pub fn add_remote_pods(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        self.update(|pending| pending.remote_pods.extend(addresses));
    }

    /// Queues addresses that no local pod has.
    pub(crate) fn add_local_pods(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        self.update(|pending| pending.local_pods.extend(addresses));
    }

    /// Deletes what the previous pods of these addresses left, unless that is done already.
    pub(crate) fn prepare_reuse(&self, addresses: &[IpAddr]) -> Result<(), DataplaneError> {
        let is_pending = |address| self.0.pending.lock_unpoisoned().local_pods.contains(address);
        if addresses.iter().any(is_pending) { self.clean(Instant::now()) } else { Ok(()) }
    }

    /// Queues endpoints that have left their Service.
    pub(crate) fn add_endpoints(&self, removed: impl IntoIterator<Item = Translation>) {
        let due = Instant::now() + ANSWER_TIME;
        self.update(|pending| {
            for translation in removed {
                pending.endpoints.entry(translation).or_insert(due);
            }
        });
    }

    /// Queues a conntrack cleanup for the endpoints that a change removes from a TCP or SCTP Service, and cancels it
    /// for those that it brings back. UDP entries are deleted at once, by `delete_stale`.
    pub(crate) fn change_service(
        &self,
        service: ServiceAddress,
        before: Option<&ServiceRow>,
        after: Option<&ServiceRow>,
    ) {
        if service.protocol == Protocol::Udp {
            return;
        }
        let mut pending = self.0.pending.lock_unpoisoned();
        for endpoint in after.into_iter().flat_map(ServiceRow::all_endpoints) {
            pending.endpoints.remove(&(service, *endpoint));
        }
        drop(pending);
        let previous = before.into_iter().flat_map(ServiceRow::all_endpoints);
        let removed = previous.filter(|endpoint| after.is_none_or(|row| !row.leads_to(endpoint)));
        self.add_endpoints(removed.map(|endpoint| (service, *endpoint)));
    }

    fn update(&self, change: impl FnOnce(&mut Pending)) {
        change(&mut self.0.pending.lock_unpoisoned());
        self.0.added.notify_one();
    }
}

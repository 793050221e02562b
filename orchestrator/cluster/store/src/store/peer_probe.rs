//! Asks the other Raft members for their terms and log positions. The probes are Raft pre-vote requests, which have no
//! side effects.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};

use futures::future::{BoxFuture, select};
use futures::stream::{FuturesUnordered, StreamExt as _};
use openraft::AsyncRuntime;

use super::Core;
use crate::consensus::network::{CallError, call};
use crate::disk::Disk;
use crate::error::StoreError;
use crate::format::v1;
use crate::member::MemberId;
use crate::state::Position;
use crate::transport::{Message, MessageKind};

const SUPERSEDED: &str = "superseded";

/// Time to wait for the remaining peers after the first response, in maximum election timeouts. All are probed
/// concurrently, so live peers respond soon, even at 50% message loss.
const PROBE_TIMEOUT_ELECTIONS: u32 = 8;

/// Runs the startup probe, before which a voter does not participate. It ends when all peers have responded, when a
/// leader with a quorum responds (that cluster proceeds regardless), or a timeout after the first contact. While no
/// peer is reachable, this member's vote would be useless anyway.
pub(super) async fn inquire<R: AsyncRuntime>(core: Weak<Core<R>>, others: Vec<MemberId>) {
    let probes = others.iter().map(|other| probe_until_answered(core.clone(), *other));
    let mut probes: FuturesUnordered<_> = probes.collect();
    select(probes.next(), pin!(until_contacted(&core))).await;
    let Some(core) = core.upgrade() else { return };
    let all_answered_or_led = async {
        let all = pin!(async { while probes.next().await.is_some() {} });
        select(all, pin!(core.until_led(&others))).await;
    };
    // Peers that have not responded by the timeout are considered down.
    let _ = R::timeout(
        core.config.timings.election_max.saturating_mul(PROBE_TIMEOUT_ELECTIONS),
        all_answered_or_led,
    )
    .await;
    if core.fence.check().is_ok() {
        core.fence.finish_probing();
        core.raft.runtime_config().elect(!core.is_damaged());
    }
}

/// Resolves when any member contacts this one. All the peers it knows may have been replaced while it was down.
async fn until_contacted<R: AsyncRuntime>(core: &Weak<Core<R>>) {
    while let Some(core) = core.upgrade().filter(|core| !core.fence.has_met()) {
        let pause = core.config.timings.heartbeat;
        drop(core);
        R::sleep(pause).await;
    }
}

/// Probes a peer at every heartbeat interval until it answers, or until this member is closed or fenced off.
async fn probe_until_answered<R: AsyncRuntime>(core: Weak<Core<R>>, other: MemberId) {
    loop {
        let Some((probe, pause)) = core.upgrade().and_then(|core| {
            let is_running = core.replica.closed().is_none() && core.fence.check().is_ok();
            is_running.then(|| (core.probe(other), core.config.timings.heartbeat))
        }) else {
            return;
        };
        match probe.await {
            Ok(_) => return,
            Err(error) => {
                tracing::debug!(%other, %error, "cannot query a Raft member's term and log position");
            }
        }
        R::sleep(pause).await;
    }
}

/// Persists that this member is superseded as soon as it is known, because the reporting peer may be down at the next
/// start.
pub(super) async fn persist_superseded(disk: Arc<dyn Disk>, superseded: BoxFuture<'static, bool>) {
    if !superseded.await {
        return;
    }
    let note = async {
        disk.create(SUPERSEDED).await?;
        disk.sync_directory().await
    };
    if let Err(error) = note.await {
        tracing::warn!(%error, "cannot persist that the cluster was recovered without this member");
    }
}

/// Whether the superseded marker file exists.
pub(super) async fn is_superseded(disk: &dyn Disk) -> Result<bool, StoreError> {
    let opened = disk.open(SUPERSEDED).await;
    let failed = |error| StoreError::disk("checking for the superseded marker", error);
    Ok(opened.map_err(failed)?.is_some())
}

impl<R: AsyncRuntime> Core<R> {
    /// Resolves when one of these peers is a leader just confirmed by a quorum.
    async fn until_led(&self, others: &[MemberId]) {
        loop {
            let asked = others.iter().map(|other| self.ask_read_index(*other));
            let mut asked: FuturesUnordered<_> = asked.collect();
            while let Some(answer) = asked.next().await {
                if answer.is_ok() {
                    return;
                }
            }
            R::sleep(self.config.timings.heartbeat).await;
        }
    }

    /// Probes a peer's last log position. The future does not keep this member alive.
    pub(super) fn probe(
        &self,
        other: MemberId,
    ) -> impl Future<Output = Result<Option<Position>, CallError>> + Send + use<R> {
        let request =
            v1::VoteRequest { vote: self.ballot(), last: None, pre: true, transfer: false };
        let message = Message::encode(MessageKind::Vote, &request);
        let transport = self.transport.clone();
        let fence = self.fence.clone();
        let time_limit = self.config.timings.election_min;
        async move {
            let reply = call::<R>(&*transport, other, message, time_limit).await?;
            fence.check_reply(other, &reply)?;
            match reply {
                v1::Reply::Vote { last, .. } => Ok(last.map(Into::into)),
                _ => Err(CallError::Mismatch { to: other }),
            }
        }
    }

    /// Returns, for each other reachable voter, whether it is a confirmed leader.
    pub(super) async fn led(&self) -> BTreeMap<MemberId, bool> {
        let members = self.status().membership;
        let others = members.members.keys().copied();
        let voters = others.filter(|id| *id != self.member() && members.is_voter(*id));
        let asked: FuturesUnordered<_> =
            voters.map(|voter| async move { (voter, self.leads(voter).await) }).collect();
        asked.filter_map(|(voter, leads)| async move { Some((voter, leads?)) }).collect().await
    }

    pub(super) async fn find_damaged_voters(&self) -> Vec<MemberId> {
        let members = self.status().membership;
        let voters = members.members.keys().copied().filter(|id| members.is_voter(*id));
        let probes = voters.map(|voter| async move {
            let is_damaged = match voter == self.member() {
                true => self.is_damaged(),
                false => self
                    .call_for_read_index(voter)
                    .await
                    .is_ok_and(|reply| reply == super::serve::DAMAGED),
            };
            is_damaged.then_some(voter)
        });
        futures::future::join_all(probes).await.into_iter().flatten().collect()
    }

    /// Returns `None` if the member is unreachable.
    async fn leads(&self, member: MemberId) -> Option<bool> {
        match self.call_for_read_index(member).await {
            Ok(v1::Reply::ReadIndex { .. }) => Some(true),
            // A leader without a quorum replies with this error.
            Ok(_) | Err(CallError::Failed { .. }) => Some(false),
            Err(
                CallError::Timeout { .. }
                | CallError::Transport(_)
                | CallError::Mismatch { .. }
                | CallError::Superseded,
            ) => None,
        }
    }

    /// Returns the last log position of each reachable peer.
    pub(super) async fn probe_peers(&self) -> BTreeMap<MemberId, Position> {
        let members = self.status().membership;
        let others = members.members.keys().copied().filter(|id| *id != self.member());
        let asked: FuturesUnordered<_> = others
            .map(|other| {
                let question = self.probe(other);
                async move { (other, question.await) }
            })
            .collect();
        asked
            .filter_map(|(other, answer)| async move {
                // A peer with an empty log still counts as reachable.
                answer.ok().map(|last| (other, last.unwrap_or_default()))
            })
            .collect()
            .await
    }
}

//! Asking the other members how far they are, which changes nothing there: the question is that of a member that would stand for
//! election, and asks first.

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

/// Once somebody has answered, the others are waited for so many times the longest election. Connections to all of them are made
/// at the same time, so who is there answers soon after the first, also where every other message is lost.
const PATIENCE: u32 = 8;

/// As long as a voter has not asked, it takes part in nothing. It needs the answer of all others; or that of one who leads a majority,
/// which goes on with or without this member; or to have met somebody, and to have waited for the rest. While nobody is there, its
/// vote would not help anybody either.
pub(super) async fn inquire<R: AsyncRuntime>(core: Weak<Core<R>>, others: Vec<MemberId>) {
    let questions = others.iter().map(|other| ask_until_answered(core.clone(), *other));
    let mut asked: FuturesUnordered<_> = questions.collect();
    select(asked.next(), pin!(until_met(&core))).await;
    let Some(core) = core.upgrade() else { return };
    let enough = async {
        let all = pin!(async { while asked.next().await.is_some() {} });
        select(all, pin!(core.until_led(&others))).await;
    };
    // Late or not, who is silent now is taken for gone.
    let _ = R::timeout(core.config.timings.election_max.saturating_mul(PATIENCE), enough).await;
    if !core.fence.is_superseded() {
        core.fence.has_asked();
        core.raft.runtime_config().elect(!core.is_damaged());
    }
}

/// Returns when a member has called this one. Those whom it knows may all have left while it was away.
async fn until_met<R: AsyncRuntime>(core: &Weak<Core<R>>) {
    while let Some(core) = core.upgrade().filter(|core| !core.fence.has_met()) {
        let pause = core.config.timings.heartbeat;
        drop(core);
        R::sleep(pause).await;
    }
}

async fn ask_until_answered<R: AsyncRuntime>(core: Weak<Core<R>>, other: MemberId) {
    loop {
        let Some((question, pause)) = core.upgrade().and_then(|core| {
            let runs = core.replica.closed().is_none() && !core.fence.is_superseded();
            runs.then(|| (core.ask(other), core.config.timings.heartbeat))
        }) else {
            return;
        };
        match question.await {
            Ok(_) => return,
            Err(error) => tracing::debug!(%other, %error, "a member does not say how it is"),
        }
        R::sleep(pause).await;
    }
}

/// Notes on the disk that the cluster has gone on without this member, as soon as that is known: who told may be gone when it starts
/// the next time.
pub(super) async fn remember(disk: Arc<dyn Disk>, superseded: BoxFuture<'static, bool>) {
    if !superseded.await {
        return;
    }
    let note = async {
        disk.create(SUPERSEDED).await?;
        disk.sync_names().await
    };
    if let Err(error) = note.await {
        tracing::warn!(%error, "the disk does not note that the cluster has gone on without this member");
    }
}

/// Whether that was noted.
pub(super) async fn is_superseded(disk: &dyn Disk) -> Result<bool, StoreError> {
    let opened = disk.open(SUPERSEDED).await;
    let failed = |error| StoreError::disk("looking whether the cluster has gone on", error);
    Ok(opened.map_err(failed)?.is_some())
}

impl<R: AsyncRuntime> Core<R> {
    /// Returns when one of these leads, and has just been confirmed by a majority.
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

    /// The end of a member's log. What is given does not keep this member alive.
    fn ask(
        &self,
        other: MemberId,
    ) -> impl Future<Output = Result<Option<Position>, CallError>> + Send + use<R> {
        let request =
            v1::VoteRequest { vote: self.ballot(), last: None, pre: true, transfer: false };
        let message = Message::encode(MessageKind::Vote, &request);
        let (transport, fence) = (self.transport.clone(), self.fence.clone());
        let patience = self.config.timings.election_min;
        async move {
            let reply = call::<R>(&*transport, other, message, patience).await?;
            fence.hear(other, &reply)?;
            match reply {
                v1::Reply::Vote { last, .. } => Ok(last.map(Into::into)),
                _ => Err(CallError::Mismatch { to: other }),
            }
        }
    }

    /// Of all other voters that answer now, whether they lead.
    pub(super) async fn led(&self) -> BTreeMap<MemberId, bool> {
        let members = self.status().membership;
        let others = members.members.keys().copied();
        let voters = others.filter(|id| *id != self.member() && members.is_voter(*id));
        let asked: FuturesUnordered<_> =
            voters.map(|voter| async move { (voter, self.leads(voter).await) }).collect();
        asked.filter_map(|(voter, leads)| async move { Some((voter, leads?)) }).collect().await
    }

    /// Nothing if the member does not answer.
    async fn leads(&self, member: MemberId) -> Option<bool> {
        match self.call_for_read_index(member).await {
            Ok(v1::Reply::ReadIndex { .. }) => Some(true),
            // A leader without a majority fails to answer in this way.
            Ok(_) | Err(CallError::Failed { .. }) => Some(false),
            Err(
                CallError::Timeout { .. }
                | CallError::Transport(_)
                | CallError::Mismatch { .. }
                | CallError::Superseded,
            ) => None,
        }
    }

    /// The ends of the logs of all other members that answer now.
    pub(super) async fn ask_around(&self) -> BTreeMap<MemberId, Position> {
        let members = self.replica.state().membership;
        let others = members.members.keys().copied().filter(|id| *id != self.member());
        let asked: FuturesUnordered<_> = others
            .map(|other| {
                let question = self.ask(other);
                async move { (other, question.await) }
            })
            .collect();
        asked
            .filter_map(|(other, answer)| async move {
                // Whoever has nothing is there all the same.
                answer.ok().map(|last| (other, last.unwrap_or_default()))
            })
            .collect()
            .await
    }
}

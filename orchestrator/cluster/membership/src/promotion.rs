//! This machine's seat in the store: taken when voters say that it has one, and left when they say that it has none.
//!
//! ```text
//!  worker   told of a seat ──► opens a store beside its work, gets the log ──► begins anew, as a member
//!  member   asks another voter now and then ──► has no seat any more ────────► begins anew, as a worker
//! ```
//!
//! A voter without which the cluster was recovered has no seat any more either, and asks as soon as its store has heard of it.
//!
//! Nearly everything that a node runs differs with a replica, so its program begins anew; pods outlive that. A worker goes on working
//! until it has all of the log, and is away no longer than by any other start.
//!
//! What follows from what was told is decided in [`podium_bootstrap::MembershipState`]; who gets a seat, by the leader.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::pending;
use podium_bootstrap::{
    ClusterId, JoinResponse, LogPosition, MemberList, MembershipAction, MembershipState, StateFiles,
};
use podium_control_plane::RaftStore;
use podium_peer::{Peers, PinnedKeys};
use podium_store::{MemberId, StoreHandle as _};
use podium_uplink::worker::{AnyVoter, Dial as _, members};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::bootstrap::NodeBootstrap;
use crate::identity;
use crate::startup::{DeferredTransport, Options, open_store};

/// How often a member asks whether it still is one: whoever has left gets no log that could say so. It takes a handshake of a
/// millisecond.
const ASK: Duration = Duration::from_secs(10);
/// While the log does not come, or the disk fails.
const RETRY: Duration = Duration::from_secs(1);

/// What taking a seat takes.
pub struct MembershipContext {
    /// This machine's public identity key.
    pub key: Vec<u8>,
    /// Which cluster.
    pub cluster: ClusterId,
    /// Where its standing is kept.
    pub files: StateFiles,
    /// The other machines.
    pub peers: Arc<Peers>,
    /// Hands the store what other members say.
    pub former: Arc<NodeBootstrap>,
    /// The store's way to them.
    pub way: Arc<DeferredTransport>,
    /// How a store is opened.
    pub options: Options,
}

impl MembershipContext {
    /// On a machine without a replica: takes a seat when it is told of one. Returns when the program has to begin anew, and why.
    pub async fn take(&self, mut lists: watch::Receiver<MemberList>) -> &'static str {
        let (mut seat, told) = (self.read().await, lists.clone());
        loop {
            let turn = async {
                loop {
                    let turn = seat.turn(&self.key, &lists.borrow_and_update());
                    if turn != MembershipAction::Stay {
                        return turn;
                    }
                    if lists.changed().await.is_err() {
                        // Nobody tells anything any more: this node ends.
                        pending::<()>().await;
                    }
                }
            };
            let new = tokio::select! {
                () = self.learn(&seat, &told) => return "this machine has the store now",
                turn = turn => match turn {
                    MembershipAction::Take(new) | MembershipAction::Leave(new) => new,
                    MembershipAction::Stay => continue,
                }
            };
            self.keep(&new).await;
            // What was opened for another seat is in the way.
            if seat.member.is_some() {
                return "this machine's seat in the store is another";
            }
            seat = new;
        }
    }

    /// On a machine with a replica: returns when it has no seat any more, and is a worker on its disk. `place` is what it needs as one.
    pub async fn hold(
        &self,
        store: &RaftStore,
        others: &AnyVoter,
        place: JoinResponse,
    ) -> &'static str {
        loop {
            tokio::select! {
                () = sleep(ASK) => {}
                () = store.superseded() => sleep(RETRY).await,
            }
            // Who is alone has nobody to ask.
            if store.settled_members().1.members.len() < 2 {
                continue;
            }
            match ask(others).await {
                Ok(told) if self.has_left(store, &told, &place).await => {
                    return "this machine has no seat in the store any more";
                }
                Ok(_) => {}
                Err(error) => tracing::debug!("nobody says who belongs to the store: {error:#}"),
            }
        }
    }

    /// Whether a list says that this member is none any more; it is a worker on its disk then.
    pub async fn has_left(
        &self,
        store: &RaftStore,
        told: &MemberList,
        place: &JoinResponse,
    ) -> bool {
        let (at, membership) = store.settled_members();
        let (mut at, me) = (LogPosition::from(at), store.status().member);
        // Its log may have told it itself, and then the others know no more.
        if !membership.members.contains_key(&me) {
            at.index = at.index.saturating_sub(1);
        }
        let seat = MembershipState { member: Some(me.0), list: MemberList::new(at, &membership) };
        let (MembershipAction::Leave(seat) | MembershipAction::Take(seat)) =
            seat.turn(&self.key, told)
        else {
            return false;
        };
        let joined = JoinResponse { voters: told.voters(), ..place.clone() };
        while let Err(error) = self.files.leave(&joined, &seat).await {
            tracing::error!("{:#}", anyhow::Error::new(error));
            sleep(RETRY).await;
        }
        true
    }

    async fn read(&self) -> MembershipState {
        loop {
            match self.files.read_seat().await {
                Ok(seat) => return seat,
                Err(error) => tracing::error!("{:#}", anyhow::Error::new(error)),
            }
            sleep(RETRY).await;
        }
    }

    async fn keep(&self, seat: &MembershipState) {
        while let Err(error) = self.files.keep_seat(seat).await {
            tracing::error!("{:#}", anyhow::Error::new(error));
            sleep(RETRY).await;
        }
    }

    /// Gets the log, if there is a seat; returns when this machine has all that was committed when it asked.
    async fn learn(&self, seat: &MembershipState, told: &watch::Receiver<MemberList>) {
        let Some(member) = seat.member.map(MemberId) else { return pending().await };
        tracing::info!(%member, "taking a seat in the store");
        let store = loop {
            match self.open(member).await {
                Ok(store) => break store,
                Err(error) => tracing::error!("{error:#}"),
            }
            sleep(RETRY).await;
        };
        // Nobody else sets it: a further seat begins with a new program.
        let _ = self.former.learner.set(Arc::clone(&store));
        loop {
            self.pin(&store, seat, &told.borrow());
            match store.read().await {
                Ok(_) => return,
                Err(error) => tracing::debug!(%error, "the log is not here yet"),
            }
            sleep(RETRY).await;
        }
    }

    async fn open(&self, member: MemberId) -> anyhow::Result<Arc<RaftStore>> {
        let disk = self.options.disk()?;
        let folder = self.options.identity();
        if identity::member(&folder)? != Some(member) {
            podium_store::erase(&disk).await.context("make the store's folder blank")?;
            identity::keep_member(&folder, member)?;
        }
        open_store(&self.options, disk, member, self.way.clone()).await
    }

    /// Says who may speak to this store.
    fn pin(&self, store: &RaftStore, seat: &MembershipState, told: &MemberList) {
        let (at, membership) = store.settled_members();
        let logged = MemberList::new(at.into(), &membership);
        let listed = seat.speakers(told, &logged).members.iter();
        let keys = listed.map(|(id, member)| (MemberId(*id), member.key.clone())).collect();
        self.peers.pin(PinnedKeys { cluster: Some(self.cluster), keys });
    }
}

async fn ask(others: &AnyVoter) -> anyhow::Result<MemberList> {
    let mut session = others.dial().await.map_err(anyhow::Error::msg)?;
    Ok(members(&mut session).await?)
}

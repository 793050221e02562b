//! Who votes, carried out: what [`podium_controllers::voters`] decides is done to the store's members, one change at a time.

use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use podium_api::{Pipeline, User, step_executor};
use podium_controllers::Cache;
use podium_controllers::node_health::eviction_delay;
use podium_controllers::voters::{
    Change, Member, Members, VoterSelector, VoterTimeouts, contenders, corrections,
};
use podium_store::{MemberChange, MemberId, MembershipAdmin, MembershipSnapshot, StoreError};
use podium_types::Step;

/// How often it is looked who is there. What an administrator says is done after so long.
const LOOK: Duration = Duration::from_secs(2);
/// A look goes through all machines: for each so many, the pause between two is longer by [`LOOK`].
const MACHINES_A_LOOK: usize = 2_000;

/// What choosing voters takes.
#[derive(Clone)]
pub struct VoterManager {
    /// This member's store.
    pub electorate: Arc<dyn MembershipAdmin>,
    /// Gives the machine of this name its id in the store: one that nobody ever had.
    pub ids: Arc<dyn Fn(&str) -> MemberId + Send + Sync>,
    /// How long machines are waited for.
    pub patience: VoterTimeouts,
    /// There shall not be more voters; the usual number if nothing is said.
    pub most: Option<usize>,
}

/// Those of one term.
pub(crate) struct TermVoters {
    seats: VoterManager,
    council: VoterSelector,
    next_look: Duration,
    /// Held by the change that is under way.
    under_way: Weak<()>,
}

impl TermVoters {
    pub(crate) fn new(seats: VoterManager, now: Duration) -> Self {
        let council = VoterSelector::new(seats.patience, seats.most);
        Self { seats, council, next_look: now, under_way: Weak::new() }
    }

    /// When to look next. A machine that is alone has nobody to choose.
    pub(crate) fn next_look(&self, world: &Cache) -> Option<Duration> {
        world.nodes().all().nth(1).map(|_| self.next_look)
    }

    /// Looks if it is time to; gives what is to be done now.
    pub(crate) fn look(
        &mut self,
        world: &Cache,
        pipeline: &Pipeline,
    ) -> Option<BoxFuture<'static, ()>> {
        let now = pipeline.now().monotonic;
        if self.next_look(world).is_none_or(|at| now < at) {
            return None;
        }
        let longer = u32::try_from(world.nodes().count() / MACHINES_A_LOOK).unwrap_or_default();
        self.next_look = now.saturating_add(LOOK.saturating_mul(longer.saturating_add(1)));
        if self.under_way.strong_count() > 0 {
            return None;
        }
        let roll = self.seats.electorate.roll()?;
        let members = members(&roll);
        self.council.set_eviction_delay(eviction_delay(world));
        let Some(change) = self.council.look(&members, &contenders(world), now) else {
            return correct(pipeline, corrections(world, &members));
        };
        let is_under_way = Arc::new(());
        self.under_way = Arc::downgrade(&is_under_way);
        let seats = self.seats.clone();
        let make = async move {
            tracing::info!("{}", words(&change));
            if let Err(error) = make(&seats, &roll, change).await {
                tracing::info!(%error, "the voters are not changed yet");
            }
            drop(is_under_way);
        };
        Some(make.boxed())
    }
}

/// Makes steps that nobody waits for: what is refused is seen again at the next look.
fn correct(pipeline: &Pipeline, steps: Vec<Step>) -> Option<BoxFuture<'static, ()>> {
    let pipeline = (!steps.is_empty()).then(|| pipeline.clone())?;
    let user = User::system("controller:voters");
    Some(async move { drop(step_executor::make_all(&pipeline, &user, steps).await) }.boxed())
}

fn members(roll: &MembershipSnapshot) -> Members {
    let newest = roll.membership.voters.last();
    let member = |(id, member): (&MemberId, &podium_store::Member)| {
        let key = STANDARD.encode(&member.public_key);
        let votes = newest.is_some_and(|voters| voters.contains(id));
        (id.0, Member { key, votes, follows: roll.following.contains(id) })
    };
    Members {
        leader: roll.leader.0,
        all: roll.membership.members.iter().map(member).collect(),
        unsettled: roll.membership.voters.len() > 1,
    }
}

async fn make(
    seats: &VoterManager,
    roll: &MembershipSnapshot,
    change: Change,
) -> Result<(), StoreError> {
    let change = match change {
        Change::HandOver { to } => return seats.electorate.hand_over(MemberId(to)).await,
        Change::Settle => MemberChange::Settle,
        Change::Learn { name, key } => {
            // What is no key is nobody's: the member would never be reached, and be dismissed.
            let public_key = STANDARD.decode(key).unwrap_or_default();
            MemberChange::Learn(podium_store::Member { id: (seats.ids)(&name), public_key })
        }
        Change::Elect { voters, .. } => {
            MemberChange::Elect(voters.into_iter().map(MemberId).collect())
        }
        Change::Dismiss { member } => MemberChange::Dismiss(MemberId(member)),
    };
    seats.electorate.change(roll, change).await
}

fn words(change: &Change) -> String {
    match change {
        Change::Settle => "a change of voters that was left half-way is ended".to_owned(),
        Change::Learn { name, .. } => format!("{name} gets the store, to vote when it has it"),
        Change::HandOver { to } => format!("member {} is to lead", MemberId(*to)),
        Change::Elect { enter, leave, .. } => {
            let enter = (!enter.is_empty()).then(|| format!("{} votes", enter.join(", ")));
            let leave = (!leave.is_empty()).then(|| format!("{} does no more", leave.join(", ")));
            enter.into_iter().chain(leave).collect::<Vec<_>>().join("; ")
        }
        Change::Dismiss { member } => format!("member {} is not needed", MemberId(*member)),
    }
}

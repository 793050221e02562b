//! Asks the other voters for their member lists, to learn whether the cluster still has this machine as a member.
//!
//! A newer list without it means that it was removed. An older one usually comes from a voter that lags. If that voter
//! has a quorum all the same, the cluster was rolled back to a state before this machine's promotion, and runs without
//! it.

use std::time::Duration;

use futures::future::join_all;
use podium_bootstrap::{LogPosition, MachineIdentity, MemberList};
use podium_peer::frame::FrameError;
use podium_uplink::mux::SessionKind;
use podium_uplink::worker::{AnyVoter, NoMembers, Session, has_quorum, members};
use tokio::time::timeout;

/// Enough for a handshake and a read under emulation. A recovery report waits this long for a voter that is off.
const TIMEOUT: Duration = Duration::from_secs(3);

/// One voter's reply.
#[derive(Debug)]
pub(crate) struct Reply {
    /// The voter's public key.
    pub(crate) voter: Vec<u8>,
    pub(crate) list: MemberList,
    /// Whether the voter has a quorum, and has never heard of this machine's promotion.
    pub(crate) has_forgotten: bool,
}

#[derive(Debug, thiserror::Error)]
enum PollError {
    #[error(transparent)]
    Members(#[from] NoMembers),
    #[error(transparent)]
    Read(#[from] FrameError),
}

/// Returns the replies of the reachable voters. `position` is that of this machine's own member list.
pub(crate) async fn poll(
    others: &AnyVoter,
    me: &MachineIdentity,
    position: LogPosition,
) -> Vec<Reply> {
    let ask = |voter: Vec<u8>| async move {
        // Another task reports unreachable voters.
        let mut session = others.transport.open(&voter, SessionKind::Calls).await.ok()?;
        let reply = ask_voter(&mut session, voter, me, position).await;
        reply.inspect_err(|error| tracing::debug!(%error, "cannot fetch a member list")).ok()
    };
    let mut keys = others.voters.keys();
    // Only a learner can tell the only voter that it was replaced.
    if keys.len() == 1 {
        keys.extend(others.voters.learner_keys());
    }
    let voters = keys.iter().filter(|voter| **voter != me.public_key);
    let replies = join_all(voters.map(|voter| timeout(TIMEOUT, ask(voter.clone())))).await;
    replies.into_iter().flatten().flatten().collect()
}

/// Fetches a voter's member list, and finds out whether its cluster has forgotten this machine: even after a quorum
/// read, the list omits it and is no newer than this machine's own list, at `position`.
async fn ask_voter(
    session: &mut impl Session,
    voter: Vec<u8>,
    me: &MachineIdentity,
    position: LogPosition,
) -> Result<Reply, PollError> {
    let predates_promotion =
        |list: &MemberList| list.at <= position && list.id_of(&me.public_key).is_none();
    let list = members(session).await?;
    if !predates_promotion(&list) || !has_quorum(session, &me.name).await? {
        return Ok(Reply { voter, list, has_forgotten: false });
    }
    // A voter that only lagged has caught up for the read.
    let list = members(session).await?;
    Ok(Reply { voter, has_forgotten: predates_promotion(&list), list })
}

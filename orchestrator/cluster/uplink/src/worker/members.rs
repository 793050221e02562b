//! Client for fetching the Raft member list from a voter (control-plane machine).

use podium_bootstrap::MemberList;
use podium_peer::frame::{self, FrameError};

use super::Session;
use super::wire::{FRAME_BYTES, STREAM_TIMEOUT, VoterResponse, WorkerRequest};

/// An error from fetching the member list.
#[derive(Debug, thiserror::Error)]
pub enum NoMembers {
    /// The session broke.
    #[error("the voter does not answer")]
    Silent(#[from] FrameError),
    #[error("unexpected response from the voter")]
    Unexpected,
}

/// Fetches this voter's member list, which may be stale.
pub async fn members(session: &mut impl Session) -> Result<MemberList, NoMembers> {
    frame::send(session, &WorkerRequest::Members, STREAM_TIMEOUT).await?;
    match frame::receive(session, FRAME_BYTES, STREAM_TIMEOUT).await? {
        VoterResponse::Members(list) => Ok(list),
        VoterResponse::Object(_)
        | VoterResponse::Done { .. }
        | VoterResponse::Refused { .. }
        | VoterResponse::Certified(_)
        | VoterResponse::Names(_) => Err(NoMembers::Unexpected),
    }
}

//! Asks a voter who belongs to the store.

use podium_bootstrap::MemberList;
use podium_peer::frame::{self, FrameError};

use super::Session;
use super::wire::{FRAME_BYTES, PATIENCE, VoterResponse, WorkerRequest};

/// Why it is not known.
#[derive(Debug, thiserror::Error)]
pub enum NoMembers {
    /// The session broke.
    #[error("the voter does not answer")]
    Silent(#[from] FrameError),
    /// It has not understood.
    #[error("the voter answers to something else")]
    Unexpected,
}

/// The members as this voter has them; it may be behind others.
pub async fn members(session: &mut impl Session) -> Result<MemberList, NoMembers> {
    frame::say(session, &WorkerRequest::Members, PATIENCE).await?;
    match frame::hear(session, FRAME_BYTES, PATIENCE).await? {
        VoterResponse::Members(list) => Ok(list),
        VoterResponse::Object(_)
        | VoterResponse::Done { .. }
        | VoterResponse::Refused { .. }
        | VoterResponse::Certified(_)
        | VoterResponse::Names(_) => Err(NoMembers::Unexpected),
    }
}

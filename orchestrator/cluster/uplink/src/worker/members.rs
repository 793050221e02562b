//! Asks a voter who belongs to the store.

use podium_bootstrap::MemberList;
use podium_peer::frame::{self, FrameError};

use super::Session;
use super::wire::{Answer, Ask, FRAME_BYTES, PATIENCE};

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
    frame::say(session, &Ask::Members, PATIENCE).await?;
    match frame::hear(session, FRAME_BYTES, PATIENCE).await? {
        Answer::Members(list) => Ok(list),
        Answer::Object(_)
        | Answer::Done { .. }
        | Answer::Refused { .. }
        | Answer::Certified(_)
        | Answer::Names(_) => Err(NoMembers::Unexpected),
    }
}

//! The node's side of its certificate: asks a voter for it.

use podium_peer::frame::{self, FrameError};

use super::Dial;
use super::wire::{FRAME_BYTES, PATIENCE, VoterResponse, WorkerRequest};

/// Why a voter gave none.
#[derive(Debug, thiserror::Error)]
pub enum NoCertificate {
    /// None can be reached.
    #[error("no voter answers: {0}")]
    Unreachable(String),
    /// The session broke.
    #[error("the voter does not answer")]
    Silent(#[from] FrameError),
    /// It says why.
    #[error("the voter refuses: {0}")]
    Refused(String),
    /// It has not understood.
    #[error("the voter answers to something else")]
    Unexpected,
}

/// A certificate, in PEM, for the key that has signed the request. Each time another voter's turn comes.
pub async fn certify(dial: &dyn Dial, request: Vec<u8>) -> Result<String, NoCertificate> {
    let mut session = dial.dial().await.map_err(NoCertificate::Unreachable)?;
    frame::say(&mut session, &WorkerRequest::Certify { request }, PATIENCE).await?;
    match frame::hear(&mut session, FRAME_BYTES, PATIENCE).await? {
        VoterResponse::Certified(certificate) => Ok(certificate),
        VoterResponse::Refused { message, .. } => Err(NoCertificate::Refused(message)),
        VoterResponse::Object(_)
        | VoterResponse::Done { .. }
        | VoterResponse::Members(_)
        | VoterResponse::Names(_) => Err(NoCertificate::Unexpected),
    }
}

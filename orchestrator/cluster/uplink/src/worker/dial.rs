//! Connects a worker node to a voter (control-plane machine), trying the voters in turn.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::BoxFuture;

use super::Dial;
use crate::mux::SessionKind;
use crate::transport::{DialError, OpenResult, VoterTransport};
use crate::voters::Voters;

/// A dialler that tries the voters in round-robin order.
pub struct AnyVoter {
    /// Transport to the voters.
    pub transport: Arc<dyn VoterTransport>,
    /// The current voters.
    pub voters: Voters,
    /// Round-robin counter.
    pub next_index: AtomicUsize,
}

impl Dial for AnyVoter {
    fn dial(&self) -> BoxFuture<'_, OpenResult> {
        Box::pin(async move {
            let keys = self.voters.keys();
            let start = self.next_index.fetch_add(1, Ordering::Relaxed) % keys.len().max(1);
            let mut last_error = DialError::NoVoters;
            // A learner may have taken over from the only voter.
            let learners = self.voters.learner_keys();
            for key in keys.iter().cycle().skip(start).take(keys.len()).chain(&learners) {
                match self.transport.open(key, SessionKind::Calls).await {
                    Ok(session) => return Ok(session),
                    Err(error) => last_error = error,
                }
            }
            Err(last_error)
        })
    }
}

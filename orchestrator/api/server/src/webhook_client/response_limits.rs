//! Reading answers: each has an end, and so have all that are read at the same time.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};

use super::{CallError, unreachable};

/// So much of an answer is always read: those of honest webhooks are not refused for what another one sends.
const OWN_BYTES: usize = 64 * 1024;
/// What all answers may have beyond that, unless one alone may have more. A voter has to serve with 512 MiB.
const SHARED_BYTES: usize = 32 * 1024 * 1024;

/// How many of the shared bytes are taken.
#[derive(Default)]
pub(super) struct ResponseBudget(AtomicUsize);

/// The part of them that one answer has.
struct BudgetPermit<'a> {
    of: &'a AtomicUsize,
    bytes: usize,
}

impl Drop for BudgetPermit<'_> {
    fn drop(&mut self) {
        self.of.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl ResponseBudget {
    pub(super) async fn read(&self, mut body: Incoming, most: usize) -> Result<Bytes, CallError> {
        if body.size_hint().lower() > most as u64 {
            return Err(CallError::TooLarge(most));
        }
        let (mut bytes, mut share) = (Vec::new(), BudgetPermit { of: &self.0, bytes: 0 });
        while let Some(frame) = body.frame().await {
            let Ok(part) = frame.map_err(unreachable)?.into_data() else { continue };
            let length = bytes.len() + part.len();
            if length > most {
                return Err(CallError::TooLarge(most));
            }
            let more = length.saturating_sub(OWN_BYTES) - share.bytes;
            share.bytes += more;
            let taken = self.0.fetch_add(more, Ordering::Relaxed) + more;
            if more > 0 && taken > SHARED_BYTES.max(most) {
                return Err(unreachable("too many large answers are being read at once"));
            }
            bytes.extend_from_slice(&part);
        }
        Ok(bytes.into())
    }
}

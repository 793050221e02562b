//! Size limits for webhook responses: a maximum per response, and a memory budget shared by concurrent responses.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};

use super::{CallError, unreachable};

/// Bytes of each response that do not count against the shared memory budget, so that one webhook cannot starve well-behaved ones.
const OWN_BYTES: usize = 64 * 1024;
/// Memory budget that all responses share for bytes beyond their own allowance. It is raised if one response's size limit is higher. It is
/// small because a control-plane machine must run in 512 MiB.
const SHARED_BYTES: usize = 32 * 1024 * 1024;

/// The number of bytes in use in the memory budget that all responses share.
#[derive(Default)]
pub(super) struct ResponseBudget(AtomicUsize);

/// One response's reservation in the shared budget.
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
                return Err(unreachable("too many large responses are being read at once"));
            }
            bytes.extend_from_slice(&part);
        }
        Ok(bytes.into())
    }
}

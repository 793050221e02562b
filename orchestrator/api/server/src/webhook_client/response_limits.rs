//! Size limits for webhook responses: a maximum per response, and a memory budget shared by concurrent responses.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};

use super::{CallError, unreachable};

/// Bytes of each response that do not count against the shared memory budget, so that one webhook cannot starve
/// well-behaved ones.
const OWN_BYTES: usize = 64 * 1024;
/// Memory budget that all responses share for bytes beyond their own allowance. It is raised if one response's size
/// limit is higher. It is small because a control-plane machine must run in 512 MiB.
const SHARED_BYTES: usize = 32 * 1024 * 1024;

/// The number of bytes in use in the memory budget that all responses share.
#[derive(Default)]
pub(super) struct ResponseBudget(AtomicUsize);

/// One response's reservation in the shared budget.
struct BudgetPermit<'a> {
    budget: &'a AtomicUsize,
    bytes: usize,
}

impl Drop for BudgetPermit<'_> {
    fn drop(&mut self) {
        self.budget.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl ResponseBudget {
    /// Reads a response body of at most `bytes_max` bytes. Fails if it would exceed the shared budget.
    pub(super) async fn read(
        &self,
        mut body: Incoming,
        bytes_max: usize,
    ) -> Result<Bytes, CallError> {
        if body.size_hint().lower() > bytes_max as u64 {
            return Err(CallError::TooLarge(bytes_max));
        }
        let mut bytes = Vec::new();
        let mut permit = BudgetPermit { budget: &self.0, bytes: 0 };
        while let Some(frame) = body.frame().await {
            let Ok(chunk) = frame.map_err(unreachable)?.into_data() else { continue };
            let length = bytes.len() + chunk.len();
            if length > bytes_max {
                return Err(CallError::TooLarge(bytes_max));
            }
            // The first `OWN_BYTES` of each response are not charged to the shared budget.
            let additional = length.saturating_sub(OWN_BYTES) - permit.bytes;
            permit.bytes += additional;
            let in_use = self.0.fetch_add(additional, Ordering::Relaxed) + additional;
            if additional > 0 && in_use > SHARED_BYTES.max(bytes_max) {
                return Err(unreachable("too many large responses are being read at once"));
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes.into())
    }
}

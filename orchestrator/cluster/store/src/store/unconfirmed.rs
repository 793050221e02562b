//! A read and a write in one round trip.
//!
//! The leader reads without asking its followers. If the write then commits in the same term, no other leader can have
//! committed anything before the read. The lease only selects this path, so safety does not depend on clocks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use openraft::raft::linearizable_read::LinearizerOption;
use openraft::{AsyncRuntime, ReadPolicy};

use super::Core;
use crate::error::StoreError;
use crate::record::{Guard, Outcome, Transaction};
use crate::view::View;

impl<R: AsyncRuntime> Core<R> {
    pub(super) async fn read_unconfirmed(&self) -> Result<(View, Option<u64>), StoreError> {
        let read_as_leader = async {
            let (term, index) =
                self.find_read_position(ReadPolicy::LeaseRead, Duration::ZERO).await?;
            self.replica.applied(index).await.ok().map(|_| term)
        };
        if let Ok(Some(term)) = R::timeout(self.config.timings.heartbeat, read_as_leader).await {
            return Ok((self.replica.view(), Some(term)));
        }
        Ok((self.read().await?, None))
    }

    pub(super) async fn confirm_term(&self, term: u64) -> bool {
        let time_limit = self.config.timings.election_max.saturating_mul(2);
        let position =
            R::timeout(time_limit, self.find_read_position(ReadPolicy::ReadIndex, time_limit))
                .await;
        matches!(position, Ok(Some((current, _))) if current == term)
    }

    /// Returns this leader's term, and the index that a read must wait for.
    async fn find_read_position(
        &self,
        policy: ReadPolicy,
        time_limit: Duration,
    ) -> Option<(u64, u64)> {
        self.leader().filter(|leader| *leader == self.member())?;
        let linearizer = self
            .raft
            .get_read_linearizer(LinearizerOption::from(policy).with_wait_timeout(time_limit))
            .await
            .ok()?;
        self.check_serving().ok()?;
        Some((**linearizer.noop_log_id().committed_leader_id(), linearizer.read_log_id().index()))
    }

    /// Only the first attempt proposes the transaction; later ones ask for its outcome. `None` means that such an
    /// inquiry found it uncommitted.
    pub(super) async fn submit_in(
        &self,
        term: u64,
        transaction: Transaction,
    ) -> Result<Option<Outcome>, StoreError> {
        // A transaction with the same ID and contradictory guards gets the original's outcome, or else takes its place.
        let key = Arc::<str>::from("/");
        let guards = vec![Guard::Exists(Arc::clone(&key)), Guard::Absent(key)];
        let inquiry =
            &self.command(Transaction { id: transaction.id, guards, operations: Vec::new() })?;
        let command = &self.command(transaction)?;
        let attempts = &AtomicU32::new(0);
        let send = move || async move {
            match attempts.fetch_add(1, Ordering::Relaxed) {
                0 => self.propose(command.clone(), Some(term)).await,
                _ => Box::pin(self.attempt(inquiry)).await,
            }
        };
        let outcome = self.submit_with(send).await?.into_outcome()?;
        Ok((matches!(outcome, Outcome::Committed { .. }) || attempts.load(Ordering::Relaxed) == 1)
            .then_some(outcome))
    }
}

//! Lets a write on the leader take one round trip, because its commit confirms the view that it was decided on.
//!
//! A request that ends without a commit (a refusal, a dry run, or no change) confirms its view separately, and runs
//! again if it cannot.

use podium_store::{Outcome, StoreError, StoreHandle, Transaction, View};

use super::Pipeline;
use crate::status::Status;

#[derive(Default)]
pub(super) struct ReadBasis {
    /// The term in which the last view was read, until that is confirmed.
    unconfirmed_term: Option<u64>,
    has_failed: bool,
}

impl ReadBasis {
    pub(super) async fn read(&mut self, pipeline: &Pipeline) -> Result<View, Status> {
        self.unconfirmed_term = None;
        if self.has_failed {
            return pipeline.view().await;
        }
        let (view, term) =
            pipeline.read_unless_leaderless(pipeline.store.read_unconfirmed()).await?;
        self.unconfirmed_term = term;
        Ok(view)
    }

    /// Returns `None` if the view may have been stale, in which case nothing was written.
    pub(super) async fn submit(
        &mut self,
        store: &dyn StoreHandle,
        transaction: Transaction,
    ) -> Result<Option<Outcome>, StoreError> {
        match self.unconfirmed_term.take() {
            Some(term) => store.submit_in(term, transaction).await,
            None => store.submit(transaction).await.map(Some),
        }
    }

    /// Whether the request's result stands. This is false at most once.
    pub(super) async fn confirm(&mut self, pipeline: &Pipeline) -> bool {
        let Some(term) = self.unconfirmed_term.take() else { return true };
        self.has_failed = !pipeline.store.confirm_term(term).await;
        !self.has_failed
    }
}

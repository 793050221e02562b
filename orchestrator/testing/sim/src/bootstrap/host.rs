//! Simulated environment for the bootstrap state machine.

use std::io;
use std::time::Duration;

use futures::future::BoxFuture;
use podium_bootstrap::Host;
use podium_bootstrap::{ClusterId, MemberSet};
use podium_store::StoreError;

use crate::api_client::now_of;
use crate::cluster::{Cluster, SimStore};
use crate::consistency::Violation;
use crate::executor;
use crate::runtime::Sleep;

pub(super) struct SimHost {
    pub(super) cluster: Cluster,
    pub(super) node: u16,
    pub(super) store: SimStore,
}

impl Host for SimHost {
    fn now(&self) -> Duration {
        now_of(self.node).monotonic
    }

    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        Box::pin(Sleep::after(span))
    }

    fn new_cluster_id(&self) -> io::Result<ClusterId> {
        let halves = executor::with(|core| (core.random(), core.random()));
        Ok(ClusterId((u128::from(halves.0) << 64) | u128::from(halves.1)))
    }

    fn initialise<'a>(&'a self, set: &'a MemberSet) -> BoxFuture<'a, Result<(), StoreError>> {
        if let Err(what) = self.cluster.census().makes(self.node, set) {
            self.cluster.ledger().accuse(Violation::Rule(what));
        }
        Box::pin(self.store.initialise_together(podium_bootstrap::members(set)))
    }
}

//! A private, writable copy of the cluster's store, on which `podium plan` simulates changes. It has its own API
//! request pipeline and a simulated clock.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt as _;
use futures::executor::block_on;
use podium_api::host_traits::Clock;
use podium_api::{Pipeline, Status, User, step_executor};
use podium_controllers::ObjectEvent;
use podium_std_ext::MutexExt as _;
use podium_store::{
    EphemeralStore, Operation, StoreHandle as _, Transaction, TransactionId, View, Watch,
};
use podium_types::{Now, ObjectKey, Step, canonical};
use serde_json::Value;

struct SimulatedClock(Mutex<Now>);

impl Clock for SimulatedClock {
    fn now(&self) -> Now {
        *self.0.lock_unpoisoned()
    }
}

pub(crate) struct Fork {
    pub(crate) pipeline: Pipeline,
    /// The real cluster's state, from which the copy was made.
    pub(crate) origin: View,
    clock: Arc<SimulatedClock>,
    watch: Watch,
}

impl Fork {
    pub(crate) fn new(original: &Pipeline, view: &View) -> Result<Self, Status> {
        let store = EphemeralStore::from_view(view.clone());
        let watch = store.watch("/registry/", view.revision()).map_err(Status::internal)?;
        let clock = Arc::new(SimulatedClock(Mutex::new(original.now())));
        Ok(Self {
            pipeline: original.fork(Arc::new(store), clock.clone()),
            origin: view.clone(),
            clock,
            watch,
        })
    }

    pub(crate) fn view(&self) -> View {
        self.pipeline.store().local()
    }

    pub(crate) fn advance_clock(&self, span: Duration) {
        let mut now = self.clock.0.lock_unpoisoned();
        now.monotonic = now.monotonic.saturating_add(span);
        now.wall = now.wall.checked_add(span).unwrap_or(now.wall);
    }

    /// Makes an API call as a cluster component.
    pub(crate) fn call(&self, step: Step) -> Result<u64, Status> {
        block_on(step_executor::execute_step(
            &self.pipeline,
            &User::system("controller:plan"),
            step,
        ))
    }

    /// Returns a stored object, or null if it does not exist.
    pub(crate) fn get(&self, key: &ObjectKey) -> Value {
        let view = self.view();
        view.get(&key.storage_key())
            .and_then(|record| serde_json::from_slice(&record.value).ok())
            .unwrap_or_default()
    }

    /// Changes a stored object without admission, which lets a simulated node skip the intermediate states of a real
    /// one.
    pub(crate) fn edit(&self, key: &ObjectKey, change: &dyn Fn(&mut Value)) -> Result<(), Status> {
        let before = self.get(key);
        let mut after = before.clone();
        change(&mut after);
        if after == before {
            return Ok(());
        }
        let put = Operation::Put {
            key: key.storage_key().into(),
            value: canonical::encode(&after).into(),
        };
        let id = TransactionId(self.view().revision().0.into());
        let transaction = Transaction { id, guards: Vec::new(), operations: vec![put] };
        block_on(self.pipeline.store().transact(transaction)).map(drop).map_err(Status::internal)
    }

    /// Returns the writes since the previous call.
    pub(crate) fn take_events(&mut self) -> Result<Vec<ObjectEvent>, Status> {
        let mut events = Vec::new();
        while let Some(event) = self.watch.next().now_or_never() {
            // The watch fails only if the writes have outgrown the store's history.
            let event = event.map_err(|_| too_large())?;
            events.extend(podium_leader::to_object_event(&event));
        }
        Ok(events)
    }
}

pub(crate) fn too_large() -> Status {
    Status::bad_request("the plan exceeds its memory limit; plan a smaller change")
}

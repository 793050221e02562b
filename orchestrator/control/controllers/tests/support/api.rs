//! Synchronous test harness for the production API pipeline over an in-memory store.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::executor::block_on;
use podium_api::host_traits::Clock as _;
use podium_api::pipeline::{Config, ListOptions, ReadOptions};
use podium_api::{Pipeline, Status, User, scaling, step_executor};
use podium_controllers::driver::CallResult;
use podium_controllers::{Cache, ObjectEvent};
use podium_store::{EphemeralStore, Revision, StoreHandle as _, Watch, WatchEvent};
use podium_types::k8s::Resource;
use podium_types::kinds::autoscaling::metric_query::{ObjectRef, Scale};
use podium_types::step::Binding;
use podium_types::{GroupResource, Now, ObjectKey, Step, object};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::cel::CompilesAll;
use super::environment::{TestClock, TestIds};

/// The store prefix of API objects.
const ROOT: &str = "/registry/";

/// The API pipeline and the results of its writes.
pub struct Api {
    pipeline: Pipeline,
    clock: Arc<TestClock>,
    watch: Watch,
    /// All objects as they are now, typed and indexed.
    cache: Cache,
    /// Events that have not been taken yet.
    events: Vec<ObjectEvent>,
}

impl Default for Api {
    fn default() -> Self {
        let store = EphemeralStore::default();
        let watch = store.watch(ROOT, Revision(0)).expect("a store that has forgotten nothing");
        let clock = Arc::new(TestClock::default());
        let ids = Arc::new(TestIds::default());
        let pipeline = Pipeline::new(Arc::new(store), clock.clone(), ids, Config::default())
            .with_expressions(Arc::new(CompilesAll));
        Self { pipeline, clock, watch, cache: Cache::new(), events: Vec::new() }
    }
}

impl Api {
    /// The current test time.
    pub fn now(&self) -> Now {
        self.clock.now()
    }

    /// The shared test clock.
    pub fn clock(&self) -> &TestClock {
        &self.clock
    }

    pub fn get(&self, key: &ObjectKey) -> Option<Value> {
        let target = self.pipeline.target(key).expect("a resource that is served");
        let options = ReadOptions::default();
        match block_on(self.pipeline.get(&User::admin(), &target, &options)) {
            Ok(found) => Some(found.value()),
            Err(status) if status.reason == "NotFound" => None,
            Err(status) => panic!("{key} cannot be read: {}", status.message),
        }
    }

    /// Reads an object's `scale` subresource.
    pub fn scale_of(&self, namespace: &str, named: &ObjectRef) -> Result<Scale, String> {
        block_on(scaling::scale_of(&self.pipeline, namespace, named))
    }

    /// The uid of an object; empty if there is none.
    pub fn uid(&self, key: &ObjectKey) -> String {
        self.cache.object(key).map(|object| object.uid().to_owned()).unwrap_or_default()
    }

    /// All objects of a resource.
    pub fn list(&self, resource: &GroupResource) -> Vec<(ObjectKey, Value)> {
        let target = self.pipeline.collection(resource, "").expect("a resource that is served");
        let (user, options) = (User::admin(), ListOptions::default());
        let items = block_on(self.pipeline.list(&user, &target, &options)).expect("a list").items;
        let keyed = |object| (object::key_of(resource.clone(), &object), object);
        items.iter().map(|item| keyed(item.value())).collect()
    }

    /// All objects of a kind, as API types.
    pub fn typed<T: Resource + DeserializeOwned>(&self) -> Vec<(ObjectKey, T)> {
        let resource = GroupResource::new(T::GROUP, T::URL_PATH_SEGMENT);
        let typed = |object| podium_types::from_value(&object).expect("the shape of its kind");
        self.list(&resource).into_iter().map(|(key, object)| (key, typed(object))).collect()
    }

    /// All objects as they are now, typed and indexed.
    pub fn cache(&self) -> &Cache {
        &self.cache
    }

    /// Takes the watch events since the previous call.
    pub fn take_events(&mut self) -> Vec<ObjectEvent> {
        std::mem::take(&mut self.events)
    }

    /// Makes one API call as `user`.
    pub fn make(&mut self, user: &User, step: Step) -> CallResult {
        let result = match step {
            Step::Bind { pods } => bound(&self.bind(user, &pods)),
            step => result_of(block_on(step_executor::execute_step(&self.pipeline, user, step))),
        };
        self.drain_watch();
        result
    }

    /// Makes a call that must be rejected, and returns the message.
    pub fn rejection(&self, step: Step) -> String {
        block_on(step_executor::execute_step(&self.pipeline, &User::admin(), step))
            .expect_err("a rejection")
            .message
    }

    /// Makes fire-and-forget calls.
    pub fn report(&mut self, user: &User, steps: Vec<Step>) {
        let made = block_on(step_executor::execute_all(&self.pipeline, user, steps));
        made.into_iter().for_each(|made| drop(result_of(made)));
        self.drain_watch();
    }

    fn bind(&self, user: &User, pods: &[Binding]) -> Vec<Result<u64, Status>> {
        block_on(self.pipeline.bind_all(user, pods)).expect("controllers may bind")
    }

    /// Applies pending watch events.
    fn drain_watch(&mut self) {
        while let Some(event) = self.watch.next().now_or_never() {
            let event = event_of(&event.expect("a reader that keeps up"));
            self.cache.apply(&event);
            self.events.push(event);
        }
        self.cache.mark_applied(self.watch.progress().0);
    }
}

fn event_of(event: &WatchEvent) -> ObjectEvent {
    let key = ObjectKey::parse(&event.key).expect("the key of an object");
    match &event.record {
        Some(record) => ObjectEvent::put(key, event.revision.0, &record.value),
        None => ObjectEvent::delete(key, event.revision.0),
    }
}

/// Converts an API result. A conflict is normal, but an invalid object is a bug and panics.
fn result_of(made: Result<u64, Status>) -> CallResult {
    match made {
        Ok(revision) => CallResult::Done { revision },
        Err(Status { reason: "Invalid" | "BadRequest", message, .. }) => panic!("{message}"),
        Err(status) => {
            CallResult::Refused { is_not_found: status.is_not_found(), message: status.message }
        }
    }
}

/// Combines per-pod results into the result of a Bind.
fn bound(answers: &[Result<u64, Status>]) -> CallResult {
    let revision = answers.iter().flatten().copied().max().unwrap_or_default();
    let places = answers.iter().enumerate().filter(|(_, answer)| answer.is_err());
    let refused: BTreeSet<usize> = places.map(|(place, _)| place).collect();
    if refused.is_empty() {
        CallResult::Done { revision }
    } else {
        CallResult::Partly { revision, refused }
    }
}

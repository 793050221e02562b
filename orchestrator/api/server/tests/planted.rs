//! Tests that each injected bug breaks its property, and that the unmodified pipeline does not.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::executor::block_on;
use futures::future::{BoxFuture, ready};
use podium_api::admission::{AdmissionChain, AdmissionRequest, ValidatingPlugin};
use podium_api::host_traits::SystemIds;
use podium_api::node_watch::{NodeDetail, NodeWatches};
use podium_api::pipeline::{DeleteOptions, WriteOptions};
use podium_api::planted_bugs::{Bug, plant};
use podium_api::{Pipeline, Status, User};
use podium_types::kind::resources;
use podium_types::{ObjectKey, object};
use serde_json::{Value, json};

#[path = "support/fixture.rs"]
#[allow(dead_code, unreachable_pub, reason = "other tests use the rest")]
mod fixture;
use fixture::Fixture;

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name, "namespace": "default"}})
}

/// Runs the scenario for an injected bug, and returns whether the property that the bug would break still holds.
async fn holds(bug: Bug, world: &Fixture) -> bool {
    match bug {
        Bug::AddressReused => {
            let mut addresses = Vec::new();
            for name in ["a", "b"] {
                let mut service = named(name);
                service["spec"] = json!({"ports": [{"port": 80}]});
                let made = world.create(resources::SERVICES, service).await.expect("created");
                addresses.push(made.object["spec"]["clusterIP"].clone());
            }
            addresses[0] != addresses[1]
        }
        Bug::UpdateIgnoresResourceVersion => {
            let made = world.create(resources::CONFIG_MAPS, named("c")).await.expect("created");
            let key = ObjectKey::new(resources::CONFIG_MAPS, "default", "c");
            world.merge(&key, "", json!({"data": {"a": "1"}})).await.expect("patched");
            world.update(&key, made.object).await.is_err()
        }
        Bug::DeleteIgnoresUid => {
            world.create(resources::CONFIG_MAPS, named("c")).await.expect("created");
            let key = ObjectKey::new(resources::CONFIG_MAPS, "default", "c");
            let other =
                DeleteOptions { uid: Some("another".to_owned()), ..DeleteOptions::default() };
            world.delete(&key, &other).await.is_err()
        }
        Bug::BindOverwrites => {
            let mut pod = named("p");
            pod["spec"] = json!({"containers": [{"name": "c", "image": "i"}]});
            let made = world.create(resources::PODS, pod).await.expect("created");
            let key = ObjectKey::new(resources::PODS, "default", "p");
            let pods = [(key, object::uid(&made.object).to_owned())];
            let scheduler = User::system("kube-scheduler");
            world.pipeline.bind(&scheduler, "n1", &pods).await.expect("decided");
            world.pipeline.bind(&scheduler, "n2", &pods).await.expect("decided")[0].is_err()
        }
        Bug::CreateInTerminatingNamespace => {
            let namespace = json!({"metadata": {"name": "n"}});
            world.create(resources::NAMESPACES, namespace).await.expect("created");
            let key = ObjectKey::new(resources::NAMESPACES, "", "n");
            world.delete(&key, &DeleteOptions::default()).await.expect("deleted");
            let object = json!({"metadata": {"name": "c", "namespace": "n"}});
            world.create(resources::CONFIG_MAPS, object).await.is_err()
        }
        Bug::QuotaWithoutGuard => {
            let mut quota = named("q");
            quota["spec"] = json!({"hard": {"configmaps": "1"}});
            world.create(resources::RESOURCE_QUOTAS, quota).await.expect("created");
            // Another server creates an object during admission, so both writes use the same view.
            let other = Arc::new(ConcurrentWriter {
                pipeline: another_server(world),
                done: AtomicBool::new(false),
            });
            let mut admission = AdmissionChain::default();
            admission.validating.push(other);
            let pipeline = world.pipeline.clone().with_admission(admission);
            let target = pipeline.collection(&resources::CONFIG_MAPS, "default").expect("served");
            let (admin, options) = (User::admin(), WriteOptions::default());
            pipeline.create(&admin, &target, named("late").into(), &options).await.is_err()
        }
        Bug::FeedSkipsRevision => {
            let feeds = NodeWatches::new(&world.pipeline);
            let mut feed = feeds.open("n1", NodeDetail::Digests).await.expect("a feed");
            feed.next(ready(())).await.expect("the whole");
            let mut service = named("s");
            service["spec"] = json!({"clusterIP": "None", "ports": [{"port": 80}]});
            world.create(resources::SERVICES, service).await.expect("created");
            !feed.next(ready(())).await.expect("news").pieces.is_empty()
        }
    }
}

fn another_server(world: &Fixture) -> Pipeline {
    let (store, clock) = (Arc::new(world.store.clone()), world.clock.clone());
    Pipeline::new(store, clock, Arc::new(SystemIds), world.pipeline.config().clone())
}

/// A plugin that creates an object during the first admission.
struct ConcurrentWriter {
    pipeline: Pipeline,
    done: AtomicBool,
}

impl ValidatingPlugin for ConcurrentWriter {
    fn admit<'a>(
        &'a self,
        _: AdmissionRequest<'a>,
        _: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if !self.done.swap(true, Ordering::Relaxed) {
                let target = self.pipeline.collection(&resources::CONFIG_MAPS, "default")?;
                let (admin, options) = (User::admin(), WriteOptions::default());
                self.pipeline.create(&admin, &target, named("early").into(), &options).await?;
            }
            Ok(())
        })
    }
}

#[test]
fn each_injected_bug_breaks_its_property() {
    block_on(async {
        for &bug in Bug::ALL {
            plant(Some(bug));
            assert!(!holds(bug, &Fixture::new().await).await, "{bug:?} does nothing");
            plant(None);
            assert!(holds(bug, &Fixture::new().await).await, "{bug:?} occurs without injection");
        }
    });
}

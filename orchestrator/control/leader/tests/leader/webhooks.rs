//! Tests that a hung admission webhook delays only the pods that it matches.

use bytes::Bytes;
use futures::FutureExt as _;
use futures::channel::{mpsc, oneshot};
use futures::future::Shared;
use futures::stream::StreamExt as _;
use podium_api::webhook_client::{CallError, CallLimits, WebhookClient, WebhookTarget};
use podium_controllers::controller::Controller as _;
use podium_controllers::machines::taint_eviction::TaintEviction;
use podium_controllers::scheduler::Scheduler;
use podium_types::{GroupResource, Now, Propagation, Step};

use super::*;

/// A webhook that hangs until its timeout.
struct HangingWebhook {
    called: mpsc::UnboundedSender<()>,
    over: Shared<oneshot::Receiver<()>>,
}

impl WebhookClient for HangingWebhook {
    fn post<'a>(
        &'a self,
        _: &'a WebhookTarget,
        _: Bytes,
        patience: CallLimits,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        self.called.unbounded_send(()).expect("somebody counts");
        Box::pin(self.over.clone().map(move |_| Err(CallError::TooSlow(patience.time))))
    }
}

/// A frozen clock, so that no delay expires on a slow machine.
struct NoTimeoutEnv(Now);

impl Clock for NoTimeoutEnv {
    fn now(&self) -> Now {
        self.0
    }
}

async fn make(pipeline: &Pipeline, resource: GroupResource, namespace: &str, object: Value) {
    let target = pipeline.collection(&resource, namespace).expect("served");
    let (user, options) = (User::admin(), WriteOptions::default());
    pipeline.create(&user, &target, object.into(), &options).await.expect("created");
}

/// Registers a webhook for all pod operations, with an opt-out label.
async fn register(pipeline: &Pipeline) {
    let configuration = json!({"metadata": {"name": "hangs"}, "webhooks": [{
        "name": "hangs.example.com", "clientConfig": {"url": "https://example.com"},
        "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "rules": [{"operations": ["*"], "apiGroups": [""], "apiVersions": ["*"], "resources": ["pods/*"]}],
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "default"}},
        "objectSelector": {"matchExpressions": [{"key": "asked", "operator": "NotIn", "values": ["false"]}]},
    }]});
    make(pipeline, resources::MUTATING_WEBHOOK_CONFIGURATIONS, "", configuration).await;
}

fn replica_set(name: &str, replicas: usize, is_asked_about: bool) -> Value {
    let labels = json!({"app": name, "asked": is_asked_about.to_string()});
    let pod = json!({"containers": [{"name": "c", "image": "i"}]});
    let template = json!({"metadata": {"labels": labels}, "spec": pod});
    let spec =
        json!({"replicas": replicas, "selector": {"matchLabels": labels}, "template": template});
    json!({"metadata": {"name": name}, "spec": spec})
}

#[test]
fn hung_webhook_blocks_only_its_own_pods() {
    // More than the driver's limit of concurrent runs.
    const HELD: usize = 70;
    let store: Arc<dyn StoreHandle> = Arc::new(EphemeralStore::default());
    let ((called, mut calls), (end, over)) = (mpsc::unbounded(), oneshot::channel());
    let (clock, ids) = (NoTimeoutEnv(SystemClock::default().now()), SequentialIds::default());
    let users =
        Pipeline::new(Arc::clone(&store), Arc::new(clock), Arc::new(ids), Config::default())
            .with_webhook_client(Arc::new(HangingWebhook { called, over: over.shared() }));
    lead_during(&users, async {
        put_under(&store, "/registry/core/serviceaccounts/default/", 1).await;
        let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "1000"}}});
        make(&users, resources::RESOURCE_QUOTAS, "default", quota).await;
        register(&users).await;
        for (number, replicas) in [100].into_iter().chain([1; HELD - 1]).enumerate() {
            let held = replica_set(&format!("held-{number}"), replicas, true);
            make(&users, resources::REPLICA_SETS, "default", held).await;
        }
        // The large ReplicaSet calls the webhook for four of its pods.
        assert_eq!(calls.by_ref().take(HELD + 3).count().await, HELD + 3);

        make(&users, resources::REPLICA_SETS, "default", replica_set("free", 30, false)).await;
        put_under(&store, "/registry/core/pods/default/free-", 30).await;

        end.send(()).expect("they wait");
        let mut events =
            store.watch("/registry/core/events/default/held-0", Revision::ZERO).expect("all");
        let event = events.next().await.expect("an event").record.clone().expect("a record");
        let event: Value = serde_json::from_slice(&event.value).expect("JSON");
        assert_eq!(event["reason"], "FailedCreate");
        let message = event["message"].as_str().expect("a message");
        assert!(message.contains("failed calling webhook \"hangs.example.com\""), "{message}");
        assert!(calls.next().now_or_never().is_none(), "none is tried again before its delay");
    });
}

#[test]
fn taint_eviction_and_preemption_bypass_webhooks() {
    let store: Arc<dyn StoreHandle> = Arc::new(EphemeralStore::default());
    // This pipeline cannot reach any webhook.
    let pipeline = pipeline(&store);
    block_on(async {
        podium_api::bootstrap::ensure(&pipeline, &FrozenTimeEnv.servers(), 6443)
            .await
            .expect("made");
        let (spec, mut pods) = (json!({"containers": [{"name": "c", "image": "i"}]}), Vec::new());
        for name in ["a", "b"] {
            make(
                &pipeline,
                resources::PODS,
                "default",
                json!({"metadata": {"name": name}, "spec": spec}),
            )
            .await;
            let (key, state) = (ObjectKey::new(resources::PODS, "default", name), store.local());
            let pod = serde_json::from_slice(&state.get(&key.storage_key()).expect("there").value);
            pods.push((key, podium_types::object::uid(&pod.expect("JSON")).to_owned()));
        }
        register(&pipeline).await;
        let [(key, uid), (pod, other)] = pods.try_into().expect("two");
        let delete =
            Step::Delete { key, uid, grace_seconds: None, propagation: Propagation::Background };
        let evict = Step::Evict { pod, uid: other };
        for (controller, step) in [(TaintEviction.name(), delete), (Scheduler.name(), evict)] {
            let refused =
                podium_api::step_executor::execute_step(&pipeline, &User::admin(), step.clone())
                    .await;
            assert_eq!(refused.map_err(|status| status.code), Err(500));
            let user = User::system(&format!("controller:{controller}"));
            podium_api::step_executor::execute_step(&pipeline, &user, step)
                .await
                .expect("nobody is asked");
        }
    });
}

#[test]
fn wildcard_webhook_blocks_users_but_not_the_clusters_own_records() {
    let store: Arc<dyn StoreHandle> = Arc::new(EphemeralStore::default());
    // This pipeline cannot reach any webhook.
    let pipeline = pipeline(&store);
    block_on(async {
        let configuration = json!({"metadata": {"name": "all"}, "webhooks": [{
            "name": "all.example.com", "clientConfig": {"url": "https://example.com"},
            "sideEffects": "None", "admissionReviewVersions": ["v1"],
            "rules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*/*"]}],
        }]});
        make(&pipeline, resources::VALIDATING_WEBHOOK_CONFIGURATIONS, "", configuration).await;
        let stub_domain =
            json!({"metadata": {"name": "corp.test"}, "spec": {"nameservers": ["192.0.2.1"]}});
        for (resource, object, is_exempt) in [
            (resources::ANNOUNCEMENTS, json!({"metadata": {"name": "192.0.2.200"}}), true),
            (resources::POD_ROSTERS, json!({"metadata": {"name": "n1"}}), true),
            (resources::STUB_DOMAINS, stub_domain, false),
        ] {
            let step = Step::Create { resource, object };
            for (user, refusal) in [
                (User::admin(), Some(500)),
                (User::system("controller:test"), (!is_exempt).then_some(500)),
            ] {
                let made =
                    podium_api::step_executor::execute_step(&pipeline, &user, step.clone()).await;
                assert_eq!(made.err().map(|status| status.code), refusal, "{step:?}");
            }
        }
    });
}

#[test]
fn refused_write_of_a_standalone_controller_has_an_event_until_it_succeeds() {
    let store: Arc<dyn StoreHandle> = Arc::new(EphemeralStore::default());
    // This pipeline cannot reach any webhook.
    let pipeline = pipeline(&store);
    block_on(async {
        podium_api::bootstrap::ensure(&pipeline, &FrozenTimeEnv.servers(), 6443)
            .await
            .expect("made");
        let spec = json!({"containers": [{"name": "c", "image": "i"}]});
        make(
            &pipeline,
            resources::PODS,
            "default",
            json!({"metadata": {"name": "a"}, "spec": spec}),
        )
        .await;
        register(&pipeline).await;
        let key = ObjectKey::new(resources::PODS, "default", "a");
        let user = User::system("controller:test");
        // Only the pod's status is exempt.
        for (subresource, events) in [(None, 1), (None, 1), (Some("status"), 0)] {
            let patch = json!({"metadata": {"annotations": {"a": "b"}}});
            let step = Step::Patch { key: key.clone(), subresource, patch };
            let result =
                podium_api::step_executor::execute_and_report(&pipeline, &user, "test", step).await;
            assert_eq!(result.is_ok(), events == 0);
            assert_eq!(
                store.local().range("/registry/core/events/default/refused.a.").count(),
                events
            );
        }
    });
}

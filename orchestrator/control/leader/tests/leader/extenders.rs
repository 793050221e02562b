//! Tests for scheduler extender requests and response handling.

use std::sync::Mutex;

use bytes::Bytes;
use podium_api::webhook_client::{
    CallError, CallLimits, ServerLocation, WebhookClient, WebhookTarget,
};
use podium_types::GroupResource;

use super::*;

/// Fake extenders that respond by URL path and record their requests.
#[derive(Default)]
struct Extenders(Mutex<Vec<(String, Value)>>);

impl WebhookClient for Extenders {
    fn post<'a>(
        &'a self,
        callee: &'a WebhookTarget,
        body: Bytes,
        _: CallLimits,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        let ServerLocation::Service { path, .. } = &callee.location else { panic!("{callee:?}") };
        let sent: Value = serde_json::from_slice(&body).expect("JSON");
        let answer = match path.as_str() {
            "/x/hangs" => return Box::pin(pending()),
            "/x/not-the-first" => {
                json!({"Nodes": {"items": sent["Nodes"]["items"].as_array().expect("nodes")[1..]}})
            }
            "/x/the-last" => json!([{"Host": "n3", "Score": 1}, {"host": "n1", "score": i64::MAX}]),
            "/x/none" => json!({"nodenames": [], "failedNodes": {"n1": "warm", "n2": "warm"}}),
            "/x/invents" => json!({"NodeNames": ["n9"], "Error": ""}),
            "/x/fails" => json!({"Error": "x".repeat(9000)}),
            _ => json!("what"),
        };
        self.0.lock().expect("no panic").push((path.clone(), sent));
        Box::pin(async move { Ok(answer.to_string().into()) })
    }
}

async fn make(pipeline: &Pipeline, resource: &GroupResource, namespace: &str, object: Value) {
    let target = pipeline.collection(resource, namespace).expect("served");
    let options = WriteOptions::default();
    pipeline.create(&User::admin(), &target, object.into(), &options).await.expect("created");
}

/// Creates a profile with these extenders, and a pod that uses it.
async fn pod_with(pipeline: &Pipeline, name: &str, mut extenders: Value) {
    for (index, extender) in extenders.as_array_mut().into_iter().flatten().enumerate() {
        extender["name"] = json!(format!("e{index}"));
        extender["clientConfig"] =
            json!({"service": {"namespace": "a", "name": "b", "path": "/x/"}});
    }
    let profile = json!({"metadata": {"name": name}, "spec": {"extenders": extenders}});
    make(pipeline, &resources::SCHEDULER_PROFILES, "", profile).await;
    let spec = json!({"schedulerName": name, "containers": [{"name": "c", "image": "i"}]});
    make(pipeline, &resources::PODS, "default", json!({"metadata": {"name": name}, "spec": spec}))
        .await;
}

/// Creates a profile and pod, then waits for the pod's node or scheduling failure.
async fn scheduling_result(pipeline: &Pipeline, name: &str, extenders: Value) -> String {
    pod_with(pipeline, name, extenders).await;
    let key = ObjectKey::new(resources::PODS, "default", name).storage_key();
    let mut watch = pipeline.store().watch(&key, Revision::ZERO).expect("the whole history");
    loop {
        let record = watch.next().await.expect("an event").record.clone().expect("a pod");
        let pod: Value = serde_json::from_slice(&record.value).expect("JSON");
        let message = pod["status"]["conditions"][0]["message"].as_str();
        if let Some(scheduling_result) = pod["spec"]["nodeName"].as_str().or(message) {
            return scheduling_result.to_owned();
        }
    }
}

#[test]
fn extenders_filter_prioritize_and_bind_while_another_hangs() {
    let store: Arc<dyn StoreHandle> = Arc::new(EphemeralStore::default());
    let called = Arc::new(Extenders::default());
    let users = pipeline(&store).with_webhook_client(called.clone());
    let sent = |path: &str| {
        let calls = called.0.lock().expect("no panic");
        calls.iter().rfind(|call| call.0 == path).expect("it was called").1.clone()
    };
    lead_during(&users, async {
        put_under(&store, "/registry/core/serviceaccounts/default/", 1).await;
        for name in ["n1", "n2", "n3"] {
            let ready = json!([{"type": "Ready", "status": "True"}]);
            let status = json!({"allocatable": {"pods": "99"}, "conditions": ready});
            make(
                &users,
                &resources::NODES,
                "",
                json!({"metadata": {"name": name}, "status": status}),
            )
            .await;
        }
        pod_with(&users, "hung", json!([{"filterVerb": "hangs"}])).await;

        let both = json!([
            {"filterVerb": "nonsense", "ignorable": true, "prioritizeVerb": "nonsense"},
            {"filterVerb": "not-the-first"},
            {"prioritizeVerb": "the-last", "nodeCacheCapable": true},
        ]);
        assert_eq!(scheduling_result(&users, "both", both).await, "n3");
        assert_eq!(sent("/x/not-the-first")["Pod"]["metadata"]["name"], "both");
        assert_eq!(sent("/x/the-last")["NodeNames"], json!(["n2", "n3"]));

        let by_names = |verb| json!([{"filterVerb": verb, "nodeCacheCapable": true}]);
        let none = "0/3 nodes are available: 1 node(s) were refused by an extender, 2 warm.";
        assert_eq!(scheduling_result(&users, "none", by_names("none")).await, none);
        assert!(
            scheduling_result(&users, "lied-to", by_names("invents"))
                .await
                .contains("not in the request")
        );
        assert!(
            scheduling_result(&users, "confused", by_names("nonsense"))
                .await
                .contains("cannot decode the response")
        );

        let unbound = scheduling_result(&users, "unbound", json!([{"bindVerb": "fails"}])).await;
        assert!(unbound.contains("has failed to bind: xxx") && unbound.len() < 300, "{unbound}");
        assert_eq!(sent("/x/fails")["PodName"], "unbound");
        let bound =
            scheduling_result(&users, "saved", json!([{"bindVerb": "fails", "ignorable": true}]))
                .await;
        assert_eq!(sent("/x/fails")["Node"], bound);
    });
}

use std::sync::Arc;

use futures::future::BoxFuture;
use podium_api::client::SharedClient;
use podium_api::host_traits::{SystemClock, SystemIds};
use podium_api::pipeline::Config;
use podium_api::{Pipeline, bootstrap};
use podium_node_common::events;
use podium_pki::ca::CertificateAuthority;
use podium_store::EphemeralStore;
use podium_types::kind::resources;
use podium_types::{EventRecord, ObjectKey, Regarding, Severity};
use podium_uplink::transport::OpenResult;
use podium_uplink::worker::{AuthenticatedNode, Dial, NodeService, RemoteClient, Session, serve};
use serde_json::json;
use tokio::sync::watch;

/// An in-memory voter to which node `n1` connects.
struct Voter(NodeService);

impl Dial for Voter {
    fn dial(&self) -> BoxFuture<'_, OpenResult> {
        let ((here, there), desk) = (tokio::io::duplex(4096), self.0.clone());
        let visitor = AuthenticatedNode { node: "n1".to_owned(), key: vec![1], address: None };
        tokio::spawn(async move { drop(serve(there, &desk, &visitor).await) });
        Box::pin(async { Ok(Box::new(here) as Box<dyn Session>) })
    }
}

#[tokio::test]
async fn repeated_node_event_increments_its_count() {
    let store = EphemeralStore::default();
    let authority = Arc::new(CertificateAuthority::obtain(&store).await.expect("an authority"));
    let clock = Arc::new(SystemClock::default());
    let pipeline = Pipeline::new(Arc::new(store), clock, Arc::new(SystemIds), Config::default());
    bootstrap::ensure(&pipeline, &[[192, 0, 2, 1].into()], 6443).await.expect("first objects");
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "mine", "namespace": "default"},
        "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "i"}]}});
    let create = podium_types::Step::Create { resource: resources::PODS, object: pod };
    podium_api::step_executor::execute_step(&pipeline, &podium_api::User::admin(), create)
        .await
        .expect("a pod");
    let desk = NodeService::start(pipeline, watch::Sender::default().subscribe(), authority);
    let client: SharedClient = Arc::new(RemoteClient::new(Arc::new(Voter(desk))));
    let notice = EventRecord {
        regarding: Regarding {
            key: ObjectKey::new(resources::PODS, "default", "mine"),
            api_version: "v1".to_owned(),
            kind: "Pod".to_owned(),
            uid: "uid of mine".to_owned(),
            resource_version: String::new(),
            field_path: String::new(),
        },
        severity: Severity::Normal,
        reason: "Pulling".to_owned(),
        message: "again".to_owned(),
        action: "",
        component: "kubelet",
    };
    let clock = SystemClock::default();
    for _ in 0..3 {
        events::record(&client, &clock, &notice).await;
    }
    let event = client.get(&notice.key()).await.expect("read").expect("recorded");
    assert_eq!((&event["count"], &event["message"]), (&json!(3), &json!("again")));
}

//! Logs of pods that were deleted.

use super::*;

/// Fake logs of a deleted pod `p` that ran on n1, then on n3, and last on n2. The node `dead` never responds.
struct RetainedLogs;

impl PodStreams for RetainedLogs {
    fn logs<'a>(
        &'a self,
        pod: &'a Value,
        options: LogOptions,
    ) -> BoxFuture<'a, Result<BoxStream<'static, std::io::Result<Bytes>>, Status>> {
        Box::pin(async move {
            assert!(options.since.is_some(), "lines from before the namespace are asked for");
            let node = pod["spec"]["nodeName"].as_str().expect("a node");
            let hour = ["n1", "n3", "n2"].iter().position(|it| *it == node);
            let hour = hour.ok_or_else(|| Status::service_unavailable("no answer"))?;
            let line =
                (object::name(pod) == "p").then(|| format!("2100-01-01T0{hour}:00:00Z {node}"));
            Ok(stream::iter(line.map(|line| Ok(line.into()))).boxed())
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_pod_log_comes_from_its_last_node_if_authorized() {
    let server = TestServer::start(Arc::new(RetainedLogs)).await;
    let path = |pod| format!("/api/v1/namespaces/default/pods/{pod}/log?deleted=true");
    for (node, of_others) in [("n1", 404), ("n2", 404), ("n3", 404), ("dead", 503)] {
        server.create("/api/v1/nodes", &json!({"metadata": {"name": node}})).await;
        assert_eq!(server.get(&path("other"), &[]).await.0, of_others);
    }
    assert_eq!(server.get(&path("p"), &[]).await.2, "2100-01-01T02:00:00Z n2");
    assert_eq!(server.get(&path("p"), &[("impersonate-user", "bob")]).await.0, 403);
    server.stop().await;
}

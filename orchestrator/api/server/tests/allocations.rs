//! Regression test for the heap allocations per API request, which do not depend on the host's speed.
//!
//! The client, the server and the store share one thread and all count. The budgets are about a tenth above the current counts; lower them
//! after an optimization.

#[path = "support/cel.rs"]
#[allow(unreachable_pub, reason = "shared with other tests")]
mod cel;
#[path = "support/client.rs"]
#[allow(dead_code, unreachable_pub, reason = "shared with other tests")]
mod client;
#[path = "support/pki.rs"]
#[allow(dead_code, unreachable_pub, reason = "shared with other tests")]
mod pki;

use std::sync::Arc;

use client::{TestServer, request};
use http_body_util::BodyExt as _;
use hyper::client::conn::http2::handshake;
use hyper_util::rt::{TokioExecutor, TokioIo};
use podium_api::streams::NoPodStreams;
use serde_json::json;

const PODS: &str = "https://localhost/api/v1/namespaces/default/pods";
const JSON: &str = "application/json";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
/// The lowest count of this many runs excludes first-use costs and timers.
const RUNS: usize = 50;

#[test]
fn requests_stay_within_their_allocation_budgets() {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let (_server, sender) = runtime.block_on(async {
        let server = TestServer::start(Arc::new(NoPodStreams)).await;
        let stream =
            server.connect(Some(server.pki.self_signed(true))).await.expect("a connection");
        stream.get_ref().0.set_nodelay(true).expect("TCP_NODELAY");
        let (sender, driver) =
            handshake(TokioExecutor::new(), TokioIo::new(stream)).await.expect("HTTP/2");
        tokio::spawn(driver);
        (server, sender)
    });
    let send = |method: &str, suffix: &str, accept: &str, body: &str| {
        let request = request(method, &format!("{PODS}{suffix}"), &[("accept", accept)], body);
        let response = runtime.block_on(sender.clone().send_request(request)).expect("a response");
        assert!(response.status().is_success(), "{:?}", runtime.block_on(response.collect()));
        response.into_body()
    };
    let get = |suffix, accept| drop(runtime.block_on(send("GET", suffix, accept, "").collect()));
    let create = |number: usize| {
        let container = json!({"name": "web", "image": "web:1", "ports": [{"containerPort": 80}]});
        let pod = json!({"metadata": {"name": format!("p{number}"), "labels": {"app": "web"}}, "spec": {"containers": [container]}});
        drop(runtime.block_on(send("POST", "", PROTOBUF, &pod.to_string()).collect()));
    };
    let mut exceeded = Vec::new();
    let mut check = |name: &'static str, budget: u64, work: &mut dyn FnMut(usize)| {
        let counts = (0..RUNS).map(|run| allocation_counter::measure(|| work(run)).count_total);
        let count = counts.min().expect("a run");
        println!("{name}: {count} of {budget} allocations");
        exceeded.extend((count > budget).then_some(name));
    };
    check("create", 850, &mut |run| create(run));
    check("get", 105, &mut |_| get("/p0", PROTOBUF));
    check("list of 50 in JSON", 190, &mut |_| get("", JSON));
    check("list of 50 in protobuf", 150, &mut |_| get("", PROTOBUF));
    check("list by label", 120, &mut |_| get("?labelSelector=app=other", PROTOBUF));
    check("list by node", 115, &mut |_| get("?fieldSelector=spec.nodeName=node-1", PROTOBUF));
    let new_events = "?watch=1&sendInitialEvents=false&resourceVersionMatch=NotOlderThan";
    let mut watches: Vec<_> = (0..50).map(|_| send("GET", new_events, PROTOBUF, "")).collect();
    check("create with 50 watchers", 1425, &mut |run| {
        create(RUNS + run);
        for watch in &mut watches {
            runtime.block_on(watch.frame()).expect("an open watch").expect("an event");
        }
    });
    assert!(exceeded.is_empty(), "over budget: {exceeded:?}");
}

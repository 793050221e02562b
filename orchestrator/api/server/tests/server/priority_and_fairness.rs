//! Tests of API Priority and Fairness. The user anna must be served while other clients generate load.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::join_all;
use http_body_util::{BodyExt as _, Full};
use hyper::Response;
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use podium_api::authorization::{Attributes, Authorizer, Decision};
use podium_api::http::{Limits, SeatLimits};
use podium_store::View;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::*;

const FLOWS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1";
const NAMESPACE: &str = "/api/v1/namespaces/default";
const NEVER: Duration = Duration::from_secs(3600);
/// The shuffle-sharding hand size of the `global-default` priority level.
const HAND: usize = 6;

/// An authorizer that allows everything and records which users send list requests. It blocks the user `held` until released.
struct BlockingAuthorizer {
    listers: Mutex<Vec<String>>,
    held: Semaphore,
    /// The number of requests received from the user `held`.
    knocks: AtomicUsize,
}

impl Authorizer for BlockingAuthorizer {
    fn authorize<'a>(&'a self, request: Attributes<'a>, _: View) -> BoxFuture<'a, Decision> {
        Box::pin(async move {
            if request.verb == "list" {
                self.listers.lock().expect("no panic").push(request.user.name.clone());
            }
            if request.user.name == "held" {
                self.knocks.fetch_add(1, Ordering::Relaxed);
                drop(self.held.acquire().await);
            }
            Decision::Allow
        })
    }
}

/// Starts a server with `maps` ConfigMaps of 16 KiB.
async fn with(seat_limits: SeatLimits, maps: usize) -> (TestServer, Arc<BlockingAuthorizer>) {
    let door = Arc::new(BlockingAuthorizer {
        listers: Mutex::default(),
        held: Semaphore::new(0),
        knocks: AtomicUsize::new(0),
    });
    let limits = Limits { seat_limits, ..Limits::default() };
    let open = |pipeline: podium_api::Pipeline| pipeline.with_authorizer(door.clone());
    let server = TestServer::start_with(limits, Arc::new(NoPodStreams), open).await;
    let map = |name: usize| json!({"metadata": {"name": name.to_string()}, "data": {"a": "x".repeat(16 * 1024)}});
    let maps: Vec<Value> = (0..maps).map(map).collect();
    let all = server.pipeline.collection(&podium_types::kind::resources::CONFIG_MAPS, "default");
    let made =
        server.pipeline.create_all(&podium_api::User::admin(), &all.expect("served"), &maps).await;
    assert!(made.iter().all(Result::is_ok));
    (server, door)
}

/// Disables seat reclaiming and queue timeouts, so that a slow test machine does not trigger them.
fn timeless() -> SeatLimits {
    SeatLimits { min_hold: NEVER, wait: NEVER, ..Limits::default().seat_limits }
}

/// One user's connection.
#[derive(Clone)]
struct Client(SendRequest<Full<Bytes>>);

impl Client {
    async fn of(server: &TestServer, name: &str) -> Self {
        let stream = server.connect(Some(server.pki.identity(name, &[]))).await.expect("connected");
        stream.get_ref().0.set_nodelay(true).expect("a socket");
        let mut builder = Builder::new(TokioExecutor::new());
        // A small window stalls unread responses quickly.
        builder.initial_stream_window_size(32 * 1024).initial_connection_window_size(1 << 30);
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.expect("HTTP/2");
        tokio::spawn(connection);
        Self(sender)
    }

    async fn ask(mut self, method: &str, path: &str, body: &str) -> Response<Incoming> {
        let request = request(method, &format!("https://localhost{path}"), &[], body);
        timeout(DEADLINE, self.0.send_request(request)).await.expect("in time").expect("an answer")
    }

    /// Reads the entire response and returns its status code.
    async fn read(self, path: &str) -> u16 {
        let (head, body) = self.ask("GET", path, "").await.into_parts();
        timeout(DEADLINE, body.collect()).await.expect("in time").expect("a body");
        head.status.as_u16()
    }
}

async fn until(is_so: impl Fn() -> bool) {
    let begun = Instant::now();
    while !is_so() {
        assert!(begun.elapsed() < DEADLINE, "it never came to be");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Assigns the user `held` to a priority level with one seat. Returns the UIDs of the FlowSchema and the level.
async fn confine(server: &TestServer, response: Value) -> [String; 2] {
    let limited = json!({"nominalConcurrencyShares": 1, "borrowingLimitPercent": 0, "limitResponse": response});
    let level =
        json!({"metadata": {"name": "narrow"}, "spec": {"type": "Limited", "limited": limited}});
    let rule = json!({
        "subjects": [{"kind": "User", "user": {"name": "held"}}],
        "resourceRules": [{"verbs": ["*"], "apiGroups": [""], "resources": ["*"], "clusterScope": true, "namespaces": ["*"]}],
    });
    let spec = json!({"priorityLevelConfiguration": {"name": "narrow"}, "rules": [rule]});
    let schema = json!({"metadata": {"name": "narrow"}, "spec": spec});
    let schema = server.create(&format!("{FLOWS}/flowschemas"), &schema).await;
    let level = server.create(&format!("{FLOWS}/prioritylevelconfigurations"), &level).await;
    [schema, level].map(|it| object::uid(&it).to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_clients_lists_run_one_at_a_time_and_do_not_starve_other_clients() {
    let (server, door) = with(timeless(), 12).await;
    let mut crowd = Vec::new();
    for _ in 0..24 {
        crowd.push(tokio::spawn(Client::of(&server, "held").await.read(CONFIG_MAPS)));
    }
    let listers = || door.listers.lock().expect("no panic").clone();
    until(|| server.server.requests_waiting() == 23 && listers().len() == 1).await;
    let anna = Client::of(&server, "anna").await;
    assert_eq!(anna.clone().read(NAMESPACE).await, 200, "beside the one that runs");
    crowd.push(tokio::spawn(anna.read(CONFIG_MAPS)));
    until(|| server.server.requests_waiting() == 24).await;
    door.held.close();
    assert!(join_all(crowd).await.into_iter().all(|code| code.ok() == Some(200)));
    let before = listers().iter().position(|name| name == "anna");
    assert!(before.is_some_and(|before| before <= 1 + HAND), "{:?}", listers());
    server.stop().await;
}

/// Without flow control, each request of the user anna would wait several times for a list request from nearly every connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_lists_in_a_loop_does_not_slow_another() {
    const CONNECTIONS: usize = 32;
    let (server, _) = with(SeatLimits { wait: NEVER, ..Limits::default().seat_limits }, 200).await;
    let (lists, mut crowd) = (Arc::new(AtomicUsize::new(0)), tokio::task::JoinSet::new());
    let mut clients = Vec::new();
    for _ in 0..CONNECTIONS {
        clients.push(Client::of(&server, "greedy").await);
    }
    let anna = Client::of(&server, "anna").await;
    for client in clients {
        let lists = Arc::clone(&lists);
        crowd.spawn(async move {
            // This list scans every object but returns none.
            while client.clone().read("/api/v1/configmaps?labelSelector=a&resourceVersion=0").await
                == 200
            {
                lists.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    until(|| lists.load(Ordering::Relaxed) > CONNECTIONS).await;
    let mut meanwhile = Vec::new();
    for _ in 0..21 {
        let before = lists.load(Ordering::Relaxed);
        assert_eq!(anna.clone().read(NAMESPACE).await, 200);
        meanwhile.push(lists.load(Ordering::Relaxed) - before);
    }
    meanwhile.sort_unstable();
    assert!(meanwhile[10] <= CONNECTIONS / 4, "{meanwhile:?}");
    assert!(crowd.try_join_next().is_none(), "it was never refused");
    crowd.shutdown().await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_responses_and_watches_hold_no_seats() {
    let (server, _) = with(timeless(), 40).await;
    let slow = Client::of(&server, "slow").await;
    let mut unread = Vec::new();
    for query in ["", "?watch=1", "", "?watch=1"] {
        unread.push(slow.clone().ask("GET", &format!("{CONFIG_MAPS}{query}"), "").await);
    }
    assert_eq!(slow.read(CONFIG_MAPS).await, 200);
    let mut watch = Lines::of(unread.remove(1));
    server.create(CONFIG_MAPS, &json!({"metadata": {"name": "last"}})).await;
    for count in 0..=40 {
        let event = watch.next().await.expect("an event");
        assert_eq!(object::name(&event["object"]) == "last", count == 40);
    }
    let whole = unread.remove(0).into_body().collect().await.expect("a body").to_bytes();
    assert_eq!(
        parsed(&String::from_utf8_lossy(&whole))["items"].as_array().map(Vec::len),
        Some(40)
    );
    drop((watch, unread));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_writes_yield_their_seats_and_resume() {
    let (server, door) =
        with(SeatLimits { seats: 1, wait: NEVER, ..Limits::default().seat_limits }, 0).await;
    let held = Client::of(&server, "held").await;
    let write = |_| held.clone().ask("POST", CONFIG_MAPS, r#"{"metadata": {"generateName": "c"}}"#);
    let writes: Vec<_> = (0..20).map(write).map(tokio::spawn).collect();
    until(|| door.knocks.load(Ordering::Relaxed) == 20).await;
    assert_eq!(Client::of(&server, "anna").await.read(NAMESPACE).await, 200);
    door.held.close();
    assert!(join_all(writes).await.into_iter().all(|it| it.is_ok_and(|it| it.status() == 201)));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_queue_or_queue_timeout_returns_429_with_retry_after_and_the_priority_level() {
    let queue =
        json!({"type": "Queue", "queuing": {"queues": 1, "handSize": 1, "queueLengthLimit": 2}});
    for (response, wait, waiting, why) in [
        (json!({"type": "Reject"}), NEVER, 0, "has no capacity"),
        (queue.clone(), NEVER, 2, "has no capacity"),
        (queue, Duration::from_millis(20), 0, "too long"),
    ] {
        let (server, door) = with(SeatLimits { wait, ..timeless() }, 0).await;
        let uids = confine(&server, response).await;
        let held = Client::of(&server, "held").await;
        let taken: Vec<_> =
            (0..=waiting).map(|_| tokio::spawn(held.clone().read(CONFIG_MAPS))).collect();
        let sits = || !door.listers.lock().expect("no panic").is_empty();
        until(|| sits() && server.server.requests_waiting() == waiting).await;
        let (head, body) = held.ask("POST", CONFIG_MAPS, "{}").await.into_parts();
        assert_eq!(head.status, 429);
        assert_eq!(head.headers["retry-after"], "1");
        assert_eq!(head.headers["x-kubernetes-pf-flowschema-uid"], uids[0]);
        assert_eq!(head.headers["x-kubernetes-pf-prioritylevel-uid"], uids[1]);
        let body = body.collect().await.expect("a body").to_bytes();
        assert!(String::from_utf8_lossy(&body).contains(why), "{body:?}");
        let (_, headers, exempt) = server.get(&format!("{FLOWS}/flowschemas/exempt"), &[]).await;
        assert_eq!(headers["x-kubernetes-pf-flowschema-uid"], object::uid(&parsed(&exempt)));
        door.held.close();
        assert!(join_all(taken).await.into_iter().all(|code| code.ok() == Some(200)));
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_watches_of_one_client_all_get_events() {
    let (server, _) = with(Limits::default().seat_limits, 0).await;
    let path = format!("{CONFIG_MAPS}?watch=1&resourceVersion=1");
    let mut watches = Vec::new();
    while watches.len() < 10_000 {
        let client = Client::of(&server, "operator").await;
        for _ in 0..5 {
            let some = join_all((0..50).map(|_| client.clone().ask("GET", &path, ""))).await;
            watches.extend(some.into_iter().map(Lines::of));
        }
    }
    assert_eq!(Client::of(&server, "operator").await.read(NAMESPACE).await, 200);
    server.create(CONFIG_MAPS, &json!({"metadata": {"name": "news"}})).await;
    for mut watch in watches {
        assert_eq!(object::name(&watch.next().await.expect("an event")["object"]), "news");
    }
    server.stop().await;
}

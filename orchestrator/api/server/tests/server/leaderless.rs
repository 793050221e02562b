//! Tests without a leader: reads are stale and marked, writes fail, and administrators can start recovery.

use std::future::pending;

use podium_api::host_traits::{LeaderMonitor, Leaderless};
use podium_api::http::{Limits, Recovery};
use podium_store::{
    LeaderState, Outcome, Revision, StoreError, StoreHandle, Transaction, View, Watch,
};
use tokio::sync::watch;

use super::*;

/// A store whose Raft leader the test can remove.
struct Voter {
    store: Arc<dyn StoreHandle>,
    alone: watch::Receiver<bool>,
}

impl Voter {
    /// Runs `work` once there is a leader.
    async fn led<T>(&self, work: BoxFuture<'_, T>) -> T {
        let mut alone = self.alone.clone();
        if alone.wait_for(|alone| !alone).await.is_err() {
            pending::<()>().await;
        }
        work.await
    }
}

impl StoreHandle for Voter {
    fn transact(&self, transaction: Transaction) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        Box::pin(self.led(self.store.transact(transaction)))
    }

    fn transact_in(
        &self,
        term: u64,
        transaction: Transaction,
    ) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        Box::pin(self.led(self.store.transact_in(term, transaction)))
    }

    fn read(&self) -> BoxFuture<'_, Result<View, StoreError>> {
        Box::pin(self.led(self.store.read()))
    }

    fn local(&self) -> View {
        self.store.local()
    }

    fn view_at(&self, prefix: &str, revision: Revision) -> Result<View, StoreError> {
        self.store.view_at(prefix, revision)
    }

    fn watch(&self, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        self.store.watch(prefix, after)
    }

    fn status(&self) -> podium_store::Status {
        self.store.status()
    }

    fn standing(&self) -> LeaderState {
        self.store.standing()
    }

    fn standing_other_than(&self, seen: LeaderState) -> BoxFuture<'static, LeaderState> {
        self.store.standing_other_than(seen)
    }
}

fn period() -> Leaderless {
    Leaderless {
        since: "2026-11-21T10:34:26Z".parse().expect("a time"),
        why: "n2, n3 missing".to_owned(),
    }
}

impl LeaderMonitor for Voter {
    fn leaderless(&self) -> Option<Leaderless> {
        self.alone.borrow().then(period)
    }

    fn leader_lost(&self) -> BoxFuture<'_, Leaderless> {
        let mut alone = self.alone.clone();
        Box::pin(async move {
            if alone.wait_for(|alone| *alone).await.is_err() {
                pending::<()>().await;
            }
            period()
        })
    }
}

async fn led_by(alone: &watch::Sender<bool>) -> TestServer {
    let alone = alone.subscribe();
    let change = |pipeline: podium_api::Pipeline| {
        let voter = Arc::new(Voter { store: Arc::clone(pipeline.store()), alone });
        pipeline.with_store(voter.clone()).with_leaders(voter)
    };
    TestServer::start_with(Limits::default(), Arc::new(NoPodStreams), change).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaderless_server_serves_stale_reads_and_rejects_writes() {
    let alone = watch::Sender::new(false);
    let server = led_by(&alone).await;
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}});
    server.create(CONFIG_MAPS, &map).await;
    let one = format!("{CONFIG_MAPS}/a");
    let (code, headers, _) = server.get(&one, &[]).await;
    assert_eq!((code, headers.get("warning")), (200, None));

    alone.send_replace(true);
    let warning = "299 - \"this is the last known state, no leader since 2026-11-21T10:34:26Z: n2, n3 missing\"";
    let watch = format!("{CONFIG_MAPS}?watch=1&timeoutSeconds=1");
    for path in [one.as_str(), CONFIG_MAPS, &watch] {
        for header in INTERACTIVE {
            let (code, headers, text) = server.get(path, &[header]).await;
            assert_eq!((code, headers["warning"].to_str().ok()), (200, Some(warning)), "{path}");
            assert!(text.contains("\"name\":\"a\""), "{path}: {text}");
        }
    }
    let (_, _, troubles) = server.get("/apis/podium.dev/v1/troubles", &[]).await;
    let first = &parsed(&troubles)["items"][0];
    assert_eq!(
        (&first["reason"], &first["since"]),
        (&json!("NoQuorum"), &json!("2026-11-21T10:34:26Z"))
    );
    // A read with resourceVersion=0 accepts stale state and gets no warning.
    let (code, headers, _) = server.get(&format!("{one}?resourceVersion=0"), &[]).await;
    assert_eq!((code, headers.get("warning")), (200, None));
    let (code, headers, text) = server.call("POST", CONFIG_MAPS, &[], &map.to_string()).await;
    assert_eq!((code, headers["retry-after"].to_str().ok()), (503, Some("5")), "{text}");
    let message =
        "nothing can be written now, no leader since 2026-11-21T10:34:26Z: n2, n3 missing";
    assert_eq!(parsed(&text)["message"], message);
    let (code, ..) = server.call("DELETE", &one, &[], "").await;
    assert_eq!(code, 503);

    alone.send_replace(false);
    let (code, headers, _) = server.call("DELETE", &one, &[], "").await;
    assert_eq!((code, headers.get("warning")), (200, None));
    server.stop().await;
}

const INTERACTIVE: [(&str, &str); 4] = [
    ("accept", "application/json;as=Table;v=v1;g=meta.k8s.io"),
    ("user-agent", "podium/0.2.0"),
    ("kubectl-command", "kubectl logs"),
    ("podium-stale", "accept"),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaderless_server_fails_consistent_reads_and_readiness_and_ends_watches() {
    use http_body_util::BodyExt as _;

    let alone = watch::Sender::new(false);
    let server = led_by(&alone).await;
    server.create(CONFIG_MAPS, &json!({"metadata": {"name": "a"}})).await;
    let resume = format!(
        "{CONFIG_MAPS}?watch=1&resourceVersion={}",
        server.pipeline.store().local().revision()
    );
    let identity = server.pki.identity("admin", &["system:masters"]);
    let open_watch =
        server.send(Some(identity), request("GET", &resume, &[], "")).await.expect("a watch");
    assert_eq!(open_watch.status(), 200);

    alone.send_replace(true);
    let ended =
        tokio::time::timeout(std::time::Duration::from_secs(60), open_watch.into_body().collect());
    ended.await.expect("the watch ends").expect("without an error");
    let missing = format!("{CONFIG_MAPS}/missing");
    for path in [CONFIG_MAPS, &format!("{CONFIG_MAPS}/a"), &missing, &resume] {
        assert_eq!(
            server.get(path, &[("kubectl-command", "kubectl apply")]).await.0,
            503,
            "{path}"
        );
    }
    assert_eq!(server.get(&missing, &INTERACTIVE).await.0, 503);
    assert_eq!(server.get("/readyz", &[]).await.0, 500);
    assert_eq!(server.get("/livez", &[]).await.0, 200);

    alone.send_replace(false);
    assert_eq!(server.get("/readyz", &[]).await.0, 200);
    assert_eq!(server.get(&missing, &[]).await.0, 404);
    server.stop().await;
}

/// A recovery handler that echoes its input.
struct Echo;

impl Recovery for Echo {
    fn path(&self) -> &'static str {
        "/podium/v1/recovery"
    }

    fn parameter(&self) -> &'static str {
        "lost"
    }

    fn survey(&self) -> BoxFuture<'_, Value> {
        Box::pin(async { json!("asked") })
    }

    fn recover(&self, lost: String) -> BoxFuture<'_, Result<Value, Status>> {
        Box::pin(async move { Ok(json!(lost)) })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_is_admin_only_and_needs_no_leader() {
    let alone = watch::Sender::new(true);
    let server = led_by(&alone).await;
    let path = Echo.path();
    assert_eq!(server.get(path, &[]).await.0, 404);
    server.server.set_recovery(Arc::new(Echo));
    let (code, _, text) = server.get(path, &[]).await;
    assert_eq!((code, parsed(&text)), (200, json!("asked")));
    let (code, _, text) = server.call("POST", &format!("{path}?lost=n2,n3"), &[], "").await;
    assert_eq!((code, parsed(&text)), (200, json!("n2,n3")));
    assert_eq!(server.call("PUT", path, &[], "").await.0, 405);
    for (identity, expected) in [
        (None, 401),
        (Some(server.pki.identity("bob", &[])), 403),
        (Some(server.pki.identity("system:node:n", &["system:nodes"])), 403),
    ] {
        let asked = request("POST", &format!("{path}?lost=n2,n3"), &[], "");
        let answer = server.send(identity, asked).await.expect("an answer");
        assert_eq!(answer.status(), expected);
    }
    server.stop().await;
}

//! Exporter integration tests with real log files and receivers on loopback.

mod receivers;

use std::fs::{self, File};
use std::io::Write as _;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use podium_exporter::{Cluster, ExportConfig, Exporter, LogDirs};
use podium_init::flight_recorder::kmsg::Line;
use podium_init::flight_recorder::{BootInfo, Writer};
use podium_telemetry::Exposition;
use podium_telemetry::spans::{Span, SpanIds};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use receivers::{Otlp, listener, tls};

const WEB: &str = "shop_web-5d-x_u1";

/// Awaits a future with a timeout that only a hang would reach.
async fn with_timeout<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), work).await.expect("in time")
}

async fn until(is_so: impl Fn() -> bool) {
    with_timeout(async {
        while !is_so() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

struct FakeCluster;

impl Cluster for FakeCluster {
    fn pod(&self, _: &str, _: &str) -> Option<Value> {
        let owner = json!({"kind": "ReplicaSet", "name": "web-5d", "controller": true});
        let labels = json!({"pod-template-hash": "5d"});
        Some(json!({"metadata": {"uid": "u1", "labels": labels, "ownerReferences": [owner]}}))
    }

    fn service(&self, namespace: &str, name: &str) -> Option<IpAddr> {
        ((namespace, name) == ("watch", "collector")).then_some([127, 0, 0, 1].into())
    }
}

struct Machine {
    exporter: Arc<Exporter>,
    running: JoinSet<()>,
    _disk: tempfile::TempDir,
}

impl Machine {
    fn new() -> Self {
        let disk = tempfile::tempdir().expect("a folder");
        let [pods, deleted_pods, recorder, bookmarks] =
            ["pods", "deleted", "recorder", "bookmarks"].map(|name| disk.path().join(name));
        let exporter = Arc::new(Exporter {
            node: "n1".to_owned(),
            dirs: LogDirs { pods, deleted_pods, recorder, bookmarks },
            extra_cas: String::new(),
            cluster: Arc::new(FakeCluster),
            spans: Arc::default(),
            stats: podium_exporter::StatsByReceiver::default(),
        });
        Self { exporter, running: JoinSet::new(), _disk: disk }
    }

    /// Aborts the running export and starts a new one.
    async fn ship(&mut self, spec: Value) {
        self.running.shutdown().await;
        let export: ExportConfig = serde_json::from_value(spec).expect("a spec");
        let exporter = Arc::clone(&self.exporter);
        self.running.spawn(async move { exporter.ship(&export).await });
    }

    /// Writes log entries in the container runtime's format, with `second` as the seconds of their timestamps.
    fn write(&self, pod: &str, second: u8, lines: &[impl AsRef<str>]) -> PathBuf {
        let folder = self.exporter.dirs.pods.join(pod).join("app");
        fs::create_dir_all(&folder).expect("a folder");
        let log = folder.join("2.log");
        let entry = |text| format!("2026-11-21T10:00:{second:02}.000000007Z stdout F {text}\n");
        let entries: String = lines.iter().map(AsRef::as_ref).map(entry).collect();
        let mut file = File::options().create(true).append(true).open(&log).expect("a log");
        file.write_all(entries.as_bytes()).expect("written");
        log
    }

    fn record_boot(&self, boot: &str, lines: &[(u64, &str)]) {
        let about = BootInfo { boot: boot.to_owned(), began: 1000, ..BootInfo::default() };
        let mut writer = Writer::begin(&self.exporter.dirs.recorder, &about, 10).expect("a boot");
        for (second, text) in lines {
            let line = Line { at: Duration::from_secs(*second), text: (*text).to_owned() };
            writer.line(&line).expect("written");
        }
    }

    fn bookmarks(&self) -> String {
        fs::read_to_string(self.exporter.dirs.bookmarks.join("otlp.json")).unwrap_or_default()
    }

    fn metrics(&self) -> String {
        let mut page = Exposition::default();
        self.exporter.write(&mut page);
        page.into_text()
    }
}

fn to(receiver: &Otlp) -> Value {
    json!({"otlp": {"endpoint": format!("http://collector.watch.svc:{}", receiver.port)}})
}

fn attributes(of: &Value) -> Value {
    let all = of["attributes"].as_array().into_iter().flatten();
    let value = |it: &Value| it["value"].as_object()?.values().next().cloned();
    all.map(|it| (it["key"].as_str().unwrap_or_default(), value(it))).collect()
}

#[tokio::test]
async fn logs_are_sent_to_service_over_tls_with_pod_attributes() {
    let (mut machine, (acceptor, bundle)) = (Machine::new(), tls("collector.watch.svc"));
    let mut receiver = Otlp::start(Some(acceptor)).await;
    machine.write(WEB, 0, &["hello"]);
    machine.write("watch_collector_u2", 0, &["an echo"]);
    machine.record_boot("b1", &[(2, "node: WARN it is late")]);
    let endpoint = format!("https://collector.watch.svc:{}/otlp/", receiver.port);
    let otlp = json!({"endpoint": endpoint, "caBundle": bundle, "headers": {"X-Scope-OrgID": "a"}});
    machine.ship(json!({"otlp": otlp, "excludeNamespaces": ["watch"]})).await;
    let posted = receiver.next().await;
    assert_eq!(posted.head.uri, "/otlp/v1/logs");
    assert_eq!(posted.head.headers["x-scope-orgid"], "a");
    let [own, web] = [0, 1].map(|at| &posted.body["resourceLogs"][at]);
    let expected = json!({
        "host.name": "n1", "k8s.node.name": "n1", "service.name": "web", "k8s.namespace.name": "shop",
        "k8s.pod.name": "web-5d-x", "k8s.pod.uid": "u1", "k8s.container.name": "app",
        "k8s.container.restart_count": "2", "k8s.replicaset.name": "web-5d", "k8s.deployment.name": "web",
    });
    assert_eq!(attributes(&web["resource"]), expected);
    assert_eq!(web["scopeLogs"][0]["logRecords"][0]["timeUnixNano"], "1795255200000000007");
    assert_eq!(attributes(&own["resource"])["service.name"], "node");
    let said = &own["scopeLogs"][0]["logRecords"][0];
    assert_eq!(
        (&said["severityText"], &said["timeUnixNano"]),
        (&json!("WARN"), &json!("1002000000000"))
    );
    assert_eq!(posted.respond(200), ["WARN it is late", "hello"]);
}

#[tokio::test]
async fn logs_rotated_or_moved_during_outage_arrive_once_in_order() {
    let (mut machine, mut receiver) = (Machine::new(), Otlp::start(None).await);
    let lines: Vec<String> = (0..9000).map(|number| number.to_string()).collect();
    let log = machine.write(WEB, 0, &lines[..3000]);
    machine.ship(to(&receiver)).await;
    let first = receiver.next().await.respond(503);
    let held = receiver.next().await;
    fs::rename(&log, log.with_extension("log.2")).expect("rotated");
    fs::rename(machine.write(WEB, 1, &lines[3000..6000]), log.with_extension("log.1"))
        .expect("rotated");
    machine.write(WEB, 2, &lines[6000..]);
    let LogDirs { pods, deleted_pods, .. } = &machine.exporter.dirs;
    fs::create_dir(deleted_pods).expect("a shelf");
    fs::rename(pods.join(WEB), deleted_pods.join(WEB)).expect("put away");
    assert_eq!(held.respond(401), first);
    assert_eq!(machine.bookmarks(), "");
    assert_eq!(receiver.take(lines.len()).await, lines);
    until(|| machine.bookmarks().contains(&format!(r#""open":{{}},"done":["{WEB}"]"#))).await;
}

#[tokio::test]
async fn restarted_exporter_resumes_after_the_lines_that_the_receiver_accepted() {
    let (mut machine, mut receiver) = (Machine::new(), Otlp::start(None).await);
    machine.record_boot("b0", &[(1, "before anybody wanted it")]);
    machine.record_boot("b1", &[(1, "one"), (1, "two")]);
    machine.write(WEB, 0, &["taken"]);
    machine.ship(to(&receiver)).await;
    assert_eq!(receiver.take(3).await, ["one", "two", "taken"]);
    until(|| !machine.bookmarks().is_empty()).await;
    machine.write(WEB, 1, &["not answered"]);
    let _held = receiver.next().await;
    machine.record_boot("b1", &[(1, "three"), (9, "last words")]);
    machine.record_boot("b2", &[(0, "booted")]);
    machine.ship(to(&receiver)).await;
    assert_eq!(receiver.take(4).await, ["three", "last words", "booted", "not answered"]);
}

#[tokio::test]
async fn noisy_container_or_rejected_batch_does_not_block_others() {
    let (mut machine, mut receiver) = (Machine::new(), Otlp::start(None).await);
    machine.write("a_loud_u", 0, &["noise"; 10_000]);
    machine.write("b_quiet_u", 0, &["a word"]);
    machine.ship(to(&receiver)).await;
    assert_eq!(receiver.next().await.respond(400).len(), 2000);
    assert_eq!(receiver.next().await.respond(200)[0], "a word");
    let refused = "podium_export_refused_total{receiver=\"otlp\",signal=\"logs\"} 2000\n";
    assert!(machine.metrics().contains(refused), "{}", machine.metrics());
}

#[tokio::test]
async fn spans_are_exported_when_enabled() {
    let (mut machine, mut receiver) = (Machine::new(), Otlp::start(None).await);
    let mut spec = to(&receiver);
    (spec["otlp"]["logs"], spec["otlp"]["traces"]) =
        (json!(false), json!({"samplingRatePerMillion": 5}));
    machine.write(WEB, 0, &["not wanted"]);
    machine.ship(spec).await;
    let spans = Arc::clone(&machine.exporter.spans);
    until(|| spans.sample(None, || 4).is_some()).await;
    let (ids, second) = (SpanIds { trace: 0xab, span: 1, parent: Some(2) }, Duration::from_secs(1));
    let name = "GET pods".to_owned();
    spans.add(Span { ids, name, began: second, time: second, code: 503, attributes: Vec::new() });
    let posted = receiver.next().await;
    assert_eq!(posted.head.uri, "/v1/traces");
    let expected = json!({
        "traceId": "000000000000000000000000000000ab", "spanId": "0000000000000001",
        "parentSpanId": "0000000000000002", "name": "GET pods", "kind": 2, "status": {"code": 2},
        "startTimeUnixNano": "1000000000", "endTimeUnixNano": "2000000000",
        "attributes": [{"key": "http.response.status_code", "value": {"intValue": "503"}}],
    });
    assert_eq!(posted.body["resourceSpans"][0]["scopeSpans"][0]["spans"], json!([expected]));
    machine.ship(json!({})).await;
    until(|| spans.sample(None, || 4).is_none()).await;
}

const MESSAGE: &str = r#"<14>1 2026-11-21T10:00:00.000000Z n1 app - stdout [k8s@32473 namespace="shop" pod="web-5d-x" uid="u1" container="app"] héllo"#;

#[tokio::test]
async fn syslog_export_retries_until_the_receiver_reads_it_even_if_otlp_is_stalled() {
    let (mut machine, mut silent) = (Machine::new(), Otlp::start(None).await);
    let (listener, port) = listener().await;
    machine.write(WEB, 0, &["héllo"]);
    let mut spec = to(&silent);
    spec["syslog"] = json!({"endpoint": format!("tcp://127.0.0.1:{port}")});
    machine.ship(spec).await;
    let _held = silent.next().await;
    let (mut dying, _) = with_timeout(listener.accept()).await.expect("a connection");
    dying.read_u8().await.expect("a byte");
    drop(dying);
    let ((mut stream, _), mut text) =
        (with_timeout(listener.accept()).await.expect("another"), String::new());
    stream.read_to_string(&mut text).await.expect("all of it");
    assert_eq!(text, format!("{} {MESSAGE}", MESSAGE.len()));
    drop(stream);
    until(|| machine.metrics().contains("sent_total{receiver=\"syslog\",signal=\"logs\"} 1\n"))
        .await;
}

#[tokio::test]
async fn syslog_over_tls_verifies_server_name() {
    let (mut machine, (acceptor, bundle)) = (Machine::new(), tls("collector.watch.svc"));
    let (listener, port) = listener().await;
    machine.record_boot("b1", &[(2, "a disk is gone")]);
    let to =
        |host| json!({"syslog": {"endpoint": format!("tls://{host}:{port}"), "caBundle": bundle}});
    let greet = async || acceptor.accept(listener.accept().await?.0).await;
    machine.ship(to("127.0.0.1")).await;
    assert!(with_timeout(greet()).await.is_err());
    machine.ship(to("collector.watch.svc")).await;
    let mut text = String::new();
    // The first export may have retried once more.
    while text.is_empty() {
        let Ok(mut stream) = with_timeout(greet()).await else { continue };
        stream.read_to_string(&mut text).await.expect("all of it");
    }
    assert_eq!(text, "63 <6>1 1970-01-01T00:16:42.000000Z n1 kernel - - - a disk is gone");
}

#[tokio::test]
async fn udp_syslog_export_retries_while_the_port_is_closed_and_truncates_long_messages() {
    let mut machine = Machine::new();
    // A socket connected elsewhere holds the port but receives nothing from the exporter.
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
    socket.connect("127.0.0.1:9").await.expect("connected");
    let address = socket.local_addr().expect("bound");
    machine.write(WEB, 0, &["héllo".to_owned(), "é".repeat(2000)]);
    machine.ship(json!({"syslog": {"endpoint": format!("udp://{address}")}})).await;
    until(|| machine.metrics().contains("failures_total{receiver=\"syslog\"")).await;
    drop(socket);
    let (socket, mut datagram) = (UdpSocket::bind(address).await.expect("the port"), [0; 4096]);
    let mut next = async || {
        let length = with_timeout(socket.recv(&mut datagram)).await.expect("a datagram");
        String::from_utf8(datagram[..length].to_vec()).expect("whole letters")
    };
    while next().await != MESSAGE {}
    assert!((2047..=2048).contains(&next().await.len()));
}

//! Tests of Machine subresources: log, report and image upload.

use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt as _};
use podium_api::Status;
use podium_api::machines::{
    BootLog, ImageArchive, ImageBody, LoadedImage, MachineCommand, MachineStreams, OsImageUpload,
};
use podium_types::OsRefusal;
use podium_types::kinds::metrics::summary::{StatsDetail, Summary};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::client::{DEADLINE, TestServer};
use crate::{parsed, request, server};

const MACHINES: &str = "/apis/podium.dev/v1/machines";
/// Size of the test image, which is larger than the connection's buffers.
const IMAGE_BYTES: usize = 8 << 20;

/// A fake machine that accepts images with the right digest, unless they start with X.
#[derive(Default)]
pub(super) struct Machines {
    taken_bytes: Mutex<usize>,
    /// The pod UIDs that n1 reports.
    pods: Mutex<Vec<Value>>,
    /// The audit log directory.
    audit: std::path::PathBuf,
}

impl Machines {
    pub(super) fn with_audit(audit: std::path::PathBuf) -> Self {
        Self { audit, ..Self::default() }
    }
}

fn refused(check: &str) -> Status {
    let (found, advice) = ("it is another".to_owned(), "name the right one".to_owned());
    Status::refused_image("n1", &[OsRefusal { check: check.to_owned(), found, advice }])
}

impl MachineStreams for Machines {
    fn log<'a>(
        &'a self,
        machine: &'a str,
        options: BootLog,
    ) -> BoxFuture<'a, Result<BoxStream<'static, io::Result<Bytes>>, Status>> {
        let line = format!("{machine} {options:?}\n");
        Box::pin(async move { Ok(stream::once(async move { Ok(line.into()) }).boxed()) })
    }

    fn audit<'a>(
        &'a self,
        _: &'a str,
    ) -> BoxFuture<'a, Result<BoxStream<'static, io::Result<Bytes>>, Status>> {
        let folder = self.audit.clone();
        Box::pin(async { podium_api::audit::files::read(folder).await.map_err(Status::internal) })
    }

    fn report<'a>(&'a self, machine: &'a str) -> BoxFuture<'a, Result<Value, Status>> {
        Box::pin(async move { Ok(json!({"name": machine})) })
    }

    fn order<'a>(
        &'a self,
        _: &'a str,
        order: MachineCommand,
    ) -> BoxFuture<'a, Result<Value, Status>> {
        Box::pin(async move { Ok(json!(format!("{order:?}"))) })
    }

    fn usage<'a>(
        &'a self,
        machine: &'a str,
        _: StatsDetail,
    ) -> BoxFuture<'a, Result<Summary, Status>> {
        let load = |name: &str| {
            let cpu = json!({"usageNanoCores": 250_000_000, "usageCoreNanoSeconds": 1_500_000_000, "windowMilliseconds": 7500});
            json!({"name": name, "cpu": cpu, "memory": {"workingSetBytes": 3 << 20}})
        };
        let uids = self.pods.lock().expect("nobody panics");
        let pod = |uid| json!({"podRef": {"name": "p", "namespace": "default", "uid": uid}, "containers": [load("a"), load("b")]});
        let summary = json!({"node": load(""), "pods": uids.iter().map(pod).collect::<Value>()});
        Box::pin(async move {
            match machine {
                "n1" => serde_json::from_value(summary).map_err(Status::internal),
                _ => Err(Status::service_unavailable(format!("{machine} is off"))),
            }
        })
    }

    fn load_images<'a>(
        &'a self,
        machine: &'a str,
        archive: ImageArchive,
        mut body: ImageBody,
    ) -> BoxFuture<'a, Result<Vec<LoadedImage>, Status>> {
        Box::pin(async move {
            let mut bytes = 0;
            while let Some(piece) = body.next().await {
                bytes += piece.map_err(Status::internal)?.len() as u64;
            }
            assert_eq!(bytes, archive.bytes);
            let name = archive.name.ok_or_else(|| Status::bad_request("it has no name"))?;
            Ok(vec![LoadedImage { name, digest: machine.to_owned(), bytes }])
        })
    }

    fn take_image<'a>(
        &'a self,
        _: &'a str,
        upload: OsImageUpload,
        bytes: u64,
        mut body: ImageBody,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if upload.image.digest != "right" {
                return Err(refused("digest"));
            }
            let mut taken = 0;
            while let Some(piece) = body.next().await {
                let piece = piece.map_err(Status::internal)?;
                if taken == 0 && piece.starts_with(b"X") {
                    return Err(refused("image"));
                }
                taken += piece.len();
            }
            assert_eq!(u64::try_from(taken).ok(), Some(bytes));
            *self.taken_bytes.lock().expect("nobody panics") = taken;
            Ok(())
        })
    }
}

/// Starts an API server that can reach the fake machine n1.
async fn with_machine() -> (TestServer, Arc<Machines>) {
    let (server, machines) = (server().await, Arc::<Machines>::default());
    server.create(MACHINES, &json!({"metadata": {"name": "n1"}})).await;
    let (code, _, _) = server.get(&format!("{MACHINES}/n1/report"), &[]).await;
    assert_eq!(code, 503, "nobody to ask yet");
    server.server.set_machine_streams(machines.clone());
    (server, machines)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machine_reads_require_authorization() {
    let (server, _) = with_machine().await;
    let log = format!("{MACHINES}/n1/log?boot=-1&tailLines=7");
    let (code, headers, text) = server.get(&log, &[]).await;
    assert_eq!(
        (code, &*text),
        (200, "n1 BootLog { boot: -1, follow: false, tail_lines: Some(7) }\n")
    );
    assert_eq!(headers["content-type"], "text/plain; charset=utf-8");
    let (_, _, report) = server.get(&format!("{MACHINES}/n1/report"), &[]).await;
    assert_eq!(parsed(&report), json!({"name": "n1"}));
    for (method, path, expected) in [
        ("GET", "n2/log", 404),
        ("GET", "n1/log?boot=1", 400),
        ("POST", "n1/log", 405),
        ("GET", "n1/image", 405),
    ] {
        let (code, _, text) = server.call(method, &format!("{MACHINES}/{path}"), &[], "").await;
        assert_eq!(code, expected, "{method} {path}: {text}");
    }
    let bob = server.pki.identity("bob", &[]);
    let answer = server.send(Some(bob), request("GET", &log, &[], "")).await.expect("an answer");
    assert_eq!(answer.status(), 403);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machine_commands_require_authorization() {
    let (server, _) = with_machine().await;
    for (method, path, code, said) in [
        ("GET", "n1/config", 200, "show"),
        ("PUT", "n1/config", 200, "try 4 bytes for 40 s, dry: false"),
        ("PUT", "n1/config?dryRun=All&trialSeconds=9", 200, "for 9 s, dry: true"),
        ("POST", "n1/config?digest=ab", 200, "keep ab"),
        ("POST", "n1/reset?what=images", 200, "reset images"),
        ("POST", "n1/reset", 400, "what is missing"),
        ("POST", "n1/reset?what=all&dryRun=All", 400, "dry run"),
        ("GET", "n1/reset", 405, ""),
        ("GET", "n1/drops", 200, "show drops"),
        ("POST", "n1/drops", 405, ""),
        ("GET", "n1/containerimages", 200, "show images"),
        ("DELETE", "n1/containerimages?name=shop/web:1", 200, "unload shop/web:1"),
        ("DELETE", "n1/containerimages", 400, "name is missing"),
        ("DELETE", "n1/containerimages?name=a&dryRun=All", 400, "dry run"),
        ("PUT", "n1/containerimages", 405, ""),
        ("DELETE", "n1/config", 405, ""),
        ("PUT", "n2/config", 404, ""),
    ] {
        let path = format!("{MACHINES}/{path}");
        let body = if method == "PUT" { "a: b" } else { "" };
        let (found, _, text) = server.call(method, &path, &[], body).await;
        assert!(found == code && text.contains(said), "{method} {path}: {found} {text}");
        if code == 200 {
            let bob = server.pki.identity("bob", &[]);
            let answer = server.send(Some(bob), request(method, &path, &[], body)).await;
            assert_eq!(answer.expect("an answer").status(), 403, "{method} {path}");
        }
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn os_image_is_streamed_and_a_rejection_reaches_the_client_while_it_uploads() {
    let (server, machines) = with_machine().await;
    let send = async |digest: &str, first: u8| {
        let mut image = vec![0; IMAGE_BYTES];
        image[0] = first;
        let path = format!("{MACHINES}/n1/image?digest={digest}");
        let (code, _, text) = server.call("POST", &path, &[], &image).await;
        let check = parsed(&text)["details"]["causes"][0]["reason"].clone();
        (code, check.as_str().unwrap_or_default().to_owned())
    };
    assert_eq!(send("right", b'M').await, (200, String::new()));
    assert_eq!(*machines.taken_bytes.lock().expect("nobody panics"), IMAGE_BYTES);
    assert_eq!(send("wrong", b'M').await, (422, "digest".to_owned()));
    assert_eq!(send("right", b'X').await, (422, "image".to_owned()));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn image_archive_is_streamed_for_authorized_users() {
    let (server, _) = with_machine().await;
    let path = |rest: &str| format!("{MACHINES}/{rest}");
    let named = path("n1/containerimages?name=app:1");
    let (code, _, text) = server.call("POST", &named, &[], &vec![0; IMAGE_BYTES]).await;
    let loaded = json!({"images": [{"name": "app:1", "digest": "n1", "bytes": IMAGE_BYTES}]});
    assert_eq!((code, parsed(&text)), (200, loaded));
    for (rest, expected) in [("n1/containerimages", 400), ("n2/containerimages?name=a", 404)] {
        assert_eq!(server.call("POST", &path(rest), &[], "tar").await.0, expected, "{rest}");
    }
    let bob = server.pki.identity("bob", &[]);
    let answer = server.send(Some(bob), request("POST", &named, &[], "tar")).await;
    assert_eq!(answer.expect("an answer").status(), 403);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn image_body_is_requested_only_if_needed() {
    let (server, _) = with_machine().await;
    for (digest, expected) in [("right", "HTTP/1.1 100 "), ("wrong", "HTTP/1.1 422 ")] {
        let mut stream = server.connect(Some(server.pki.self_signed(true))).await.expect("TLS");
        let head = format!(
            "POST {MACHINES}/n1/image?digest={digest} HTTP/1.1\r\nhost: localhost\r\n\
             content-length: 4\r\nexpect: 100-continue\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).await.expect("sent");
        let mut first = vec![0; expected.len()];
        let answer = tokio::time::timeout(DEADLINE, stream.read_exact(&mut first)).await;
        answer.expect("in time").expect("an answer");
        assert_eq!(String::from_utf8_lossy(&first), expected);
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resource_metrics_include_only_responsive_nodes_and_their_own_pods() {
    let (server, machines) = with_machine().await;
    for (pod, node) in [("p", "n1"), ("q", "n2")] {
        server.create("/api/v1/nodes", &json!({"metadata": {"name": node}})).await;
        let spec = json!({"nodeName": node, "containers": [{"name": "a", "image": "i"}]});
        let pod = json!({"metadata": {"name": pod, "labels": {"on": node}}, "spec": spec});
        let mut pod = server.create("/api/v1/namespaces/default/pods", &pod).await;
        machines.pods.lock().expect("nobody panics").push(pod["metadata"]["uid"].take());
    }
    let path = |rest: &str| format!("/apis/metrics.k8s.io/v1beta1/{rest}");
    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    for (all, row) in
        [("nodes", ["n1", "250m", "3Mi", "7.500s"]), ("pods", ["p", "500m", "6Mi", "7.500s"])]
    {
        let (_, headers, text) = server.get(&path(all), &table).await;
        let rows = parsed(&text)["rows"].take();
        assert_eq!((&rows[0]["cells"], rows.get(1)), (&json!(row), None), "{text}");
        assert!(headers["warning"].to_str().is_ok_and(|it| it.contains("n2 is off")));
    }
    assert_eq!(
        parsed(&server.get(&path("pods?labelSelector=on%3Dn3"), &[]).await.2)["items"],
        json!([])
    );
    for (pod, code) in [("p", 200), ("q", 503), ("r", 404)] {
        assert_eq!(server.get(&path(&format!("namespaces/default/pods/{pod}")), &[]).await.0, code);
    }
    let (_, _, text) = server.get("/api/v1/nodes/n1/proxy/metrics/resource", &[]).await;
    let line =
        r#"container_cpu_usage_seconds_total{container="b",namespace="default",pod="p"} 1.5 0"#;
    assert!(text.lines().any(|it| it == line), "{text}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_wide_config_setting_needs_every_machine_to_support_it() {
    let (server, _) = with_machine().await;
    server.create(MACHINES, &json!({"metadata": {"name": "n2"}})).await;
    let patch = async |path: &str, patch: Value| {
        let headers = [("content-type", "application/merge-patch+json")];
        assert_eq!(server.call("PATCH", path, &headers, &patch.to_string()).await.0, 200);
    };
    let apply_beside = async |version: &str| {
        let status = json!({"status": {"version": version, "os": {}}});
        patch(&format!("{MACHINES}/n2/status"), status).await;
        let config = "cluster:\n  nodeEvictionSeconds: 60\n---\n";
        server.call("PUT", &format!("{MACHINES}/n1/config"), &[], config).await
    };
    let (code, _, text) = apply_beside("0.1.0").await;
    assert!(
        code == 403 && text.contains("cluster.nodeEvictionSeconds requires Podium 0.2.0"),
        "{text}"
    );
    assert_eq!(apply_beside("0.2.0").await.0, 200);
    let delay = json!({"metadata": {"annotations": {"podium.dev/node-eviction-seconds": "60"}}});
    patch("/api/v1/namespaces/kube-system", delay).await;
    assert_eq!(apply_beside("0.1.0").await.0, 200, "the setting is already in effect");
    server.stop().await;
}

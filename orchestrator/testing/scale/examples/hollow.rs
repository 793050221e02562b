//! A control plane with hollow (simulated) nodes, for testing real clients without machines. Pods run as soon as they are bound, `exec`
//! runs host commands, and `port-forward` reaches host ports. Pods that do not restart complete after a few seconds.
//!
//! `cargo run -p podium-scale --example hollow -- [PORT [FOLDER]]` listens on 127.0.0.1 and writes `kubeconfig` into the directory
//! (default: `.podium/hollow`).

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::stream::{self, BoxStream, StreamExt as _};
use podium_api::http::Server;
use podium_control_plane::serve_api;
use podium_controllers::machines::node_health::{Heartbeat, Timings};
use podium_scale::client::Client;
use podium_scale::control_plane::ControlPlane;
use podium_scale::hollow::{self, Pod, Stage};
use podium_scale::leader::Leader;
use podium_store::{Member, MemberId, NoTransport, Revision, StoreHandle};
use podium_types::kind::resources;
use podium_types::{ObjectKey, Step};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

#[path = "../../../api/server/examples/serve.rs"]
#[allow(dead_code, reason = "it is a program of its own, and only its containers are wanted")]
mod api;

use api::LocalStreams;
use api::pki::Pki;

const NODES: usize = 2;
const MEMBER: MemberId = MemberId(1);
/// Run time of a terminating container: long enough for a client to attach.
const WORK: Duration = Duration::from_secs(3);

fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt()
        .with_env_filter("warn,openraft=error")
        .with_writer(std::io::stderr)
        .init();
    let mut arguments = std::env::args().skip(1);
    let port: u16 = arguments.next().map_or(Ok(6443), |port| port.parse()).context("the port")?;
    let folder = PathBuf::from(arguments.next().unwrap_or_else(|| ".podium/hollow".to_owned()));
    std::fs::create_dir_all(&folder)?;
    let files = tempfile::tempdir_in(&folder)?;
    podium_limits::MachineSize::detect()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let plane =
        runtime.block_on(ControlPlane::open(files.path(), MEMBER, 1, Arc::new(NoTransport)))?;
    let served = runtime.block_on(run(&plane, port, &folder.join("kubeconfig")));
    runtime.block_on(plane.member.shutdown());
    served
}

async fn run(plane: &ControlPlane, port: u16, kubeconfig: &std::path::Path) -> anyhow::Result<()> {
    plane.member.initialise(vec![Member { id: MEMBER, public_key: Vec::new() }]).await?;
    plane.lead(Arc::new(Leader::new(&hollow::name(0), Timings::default(), beats)));
    tokio::spawn(answer_for_pods(Arc::clone(&plane.store), plane.pipeline.clone()));
    let admin = Client::admin(&plane.pipeline);
    for index in 0..NODES {
        let object = hollow::node(index);
        let made = admin.call(Step::Create { resource: resources::NODES, object }).await;
        made.map_err(|refusal| anyhow::anyhow!("{refusal}"))?;
    }
    let pki = Pki::new();
    let listener = TcpListener::bind(("127.0.0.1", port)).await?;
    std::fs::write(kubeconfig, pki.kubeconfig(&format!("https://{}", listener.local_addr()?)))?;
    println!("export KUBECONFIG={}", kubeconfig.display());
    let acceptor = TlsAcceptor::from(Arc::new(pki.server_config()));
    let server = Server::new(plane.pipeline.clone(), Arc::new(LocalStreams));
    let interrupted = async { drop(tokio::signal::ctrl_c().await) };
    serve_api(listener, acceptor, server, pki.admin_key(), Box::pin(interrupted)).await;
    Ok(())
}

/// Generates heartbeats for all nodes.
fn beats() -> BoxStream<'static, Heartbeat> {
    let beat = |index| async move {
        tokio::time::sleep(Timings::default().heartbeat_interval / NODES as u32).await;
        Heartbeat { from: hollow::name(index), ready: true, peer_contact_ages: Default::default() }
    };
    stream::iter((0..NODES).cycle()).then(beat).boxed()
}

/// Simulates pod startup, completion and deletion.
async fn answer_for_pods(store: Arc<dyn StoreHandle>, pipeline: podium_api::Pipeline) {
    let prefix = ObjectKey::prefix(&resources::PODS, None);
    let mut watch = store.watch(&prefix, Revision(0)).expect("a new store has forgotten nothing");
    while let Ok(event) = watch.next().await {
        let Some(record) = &event.record else { continue };
        let (Some(pod), Some(key)) = (Pod::read(record), ObjectKey::parse(&event.key)) else {
            continue;
        };
        let object: Value = serde_json::from_slice(&record.value).unwrap_or_default();
        let pipeline = pipeline.clone();
        tokio::spawn(async move {
            if pod.stage != Stage::Running {
                drop(pod.sync(&key, &pipeline).await);
            } else if object["spec"]["restartPolicy"] != "Always" {
                tokio::time::sleep(WORK).await;
                end(&key, &object, &Client::node(&pipeline, &pod.node)).await;
            }
        });
    }
}

/// Reports that all of a pod's containers have succeeded.
async fn end(key: &ObjectKey, object: &Value, node: &Client) {
    let mut statuses = object["status"]["containerStatuses"].clone();
    let ended = json!({"exitCode": 0, "reason": "Completed", "finishedAt": node.now().time()});
    for status in statuses.as_array_mut().into_iter().flatten() {
        status["ready"] = json!(false);
        status["state"] = json!({"terminated": ended});
    }
    let patch = json!({
        "metadata": {"uid": object["metadata"]["uid"]},
        "status": {"phase": "Succeeded", "containerStatuses": statuses},
    });
    // The pod may be deleted or already updated.
    drop(node.call(Step::Patch { key: key.clone(), subresource: Some("status"), patch }).await);
}

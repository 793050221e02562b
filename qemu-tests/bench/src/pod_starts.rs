//! Image pull and pod start benchmarks: a native machine beside containerd.

use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use podium_init::config::document;
use podium_local_cluster::process::Child;
use podium_local_cluster::registry::content;
use podium_local_cluster::{ClusterOptions, debian};
use podium_qemu_tests::scenario::{Rig, WAIT_TIMEOUT};
use serde_json::{Value, json};

use crate::api::client::{self, Call, Connection, JSON};
use crate::comparison::{Better, Rounds, Row};
use crate::containerd::{self, Containerd};
use crate::{Bench, api, native};

const ROUNDS: usize = 3;
const PODS: usize = 100;
const PODS_PATH: &str = "/api/v1/namespaces/created/pods";
/// A registry in the machine's network namespace, so that pulls bypass the userspace switch.
const REGISTRY: &str = "127.0.0.1:5001";
/// About 500 MB in 12,000 files.
const LARGE_PACKAGES: [&str; 3] = ["golang-1.19-go", "golang-1.19-src", "containerd"];
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<Vec<Row>> {
    push_images(bench)?;
    let (mut pulls, mut starts) = (Rounds::default(), Rounds::default());
    for _ in 0..ROUNDS {
        let mut rig = Rig::boot(&ClusterOptions {
            edit_config: allow_registry,
            ..bench.native_options("bench-pods", 1)?
        })?;
        containerd::start(&rig)?;
        let server = api::podium_server(&mut rig, 0)?;
        native::in_network_of(server.processes[0], || {
            let _registry = serve_images(bench, &mut rig)?;
            client::block_on(async {
                let runtimes = [
                    Runtime::Podium(server.connect(1).await?),
                    Runtime::Peer(Containerd::connect(server.processes[0]).await?),
                ];
                for (side, runtime) in runtimes.iter().enumerate() {
                    runtime.time_start("small", 1).await?;
                    pulls[side].push(runtime.time_start("large", 1).await?);
                    starts[side].push(runtime.time_start("small", PODS).await?);
                }
                Ok(())
            })
        })?;
    }
    let row = |label, rounds| Row::beside(label, "s", "containerd", rounds, Better::Lower);
    Ok(vec![
        row("pull a 500 MB image and start it", &pulls),
        row("start 100 pods at once", &starts),
    ])
}

fn allow_registry(config: &mut document::Document) {
    let registry = document::Registry {
        host: REGISTRY.to_owned(),
        plain_http: Some(true),
        ..Default::default()
    };
    config.registries.push(registry);
}

fn push_images(bench: &mut Bench) -> anyhow::Result<()> {
    let registry = bench.cluster.registry().context("the cluster has no registry")?;
    let files = debian::unpack(&bench.cache, "large-image", &LARGE_PACKAGES)?;
    let small = content::labelled(&bench.cache, "bench/small", "small")?;
    let large = content::labelled(&bench.cache, "bench/large", "large")?.with("opt", &files)?;
    for mut image in [small, large] {
        image.command = vec!["sleep", "1000000"];
        registry.push(&image)?;
    }
    registry.push(&containerd::build_image(&bench.cache)?)
}

/// Serves the images of the local registry at [`REGISTRY`].
fn serve_images(bench: &Bench, rig: &mut Rig) -> anyhow::Result<Child> {
    let storage =
        json!({"filesystem": {"rootdirectory": rig.cluster.layout().registry().join("data")}});
    let config = bench.folder.join("registry.json");
    std::fs::write(&config, json!({"version": 0.1, "log": {"level": "error"}, "storage": storage, "http": {"addr": REGISTRY}}).to_string())?;
    let package = debian::unpack(&bench.cache, "docker-registry", &["docker-registry"])?;
    let mut command = Command::new(package.join("usr/bin/docker-registry"));
    command.arg("serve").arg(config).stdout(Stdio::null());
    let process = Child::spawn(command)?;
    rig.until("the registry", |_| Ok(TcpStream::connect(REGISTRY).ok()))?;
    Ok(process)
}

enum Runtime {
    Podium(Vec<Connection>),
    Peer(Containerd),
}

impl Runtime {
    /// Returns the seconds until this many pods run. A single pod is the first to use its image.
    async fn time_start(&self, image: &str, count: usize) -> anyhow::Result<f64> {
        let names: Vec<String> =
            (0..count).map(|index| format!("{image}-{index}-of-{count}")).collect();
        let image = format!("{REGISTRY}/bench/{image}:latest");
        // Neither side pays for writing back the other's files.
        rustix::fs::sync();
        let began = Instant::now();
        match self {
            Self::Podium(connections) => {
                create_pods(connections, &names, &image).await?;
                wait_until_running(connections[0].clone()).await?;
            }
            Self::Peer(containerd) => {
                if count == 1 {
                    containerd.pull(&image).await?;
                }
                try_join_all(names.iter().map(|name| containerd.start_pod(name, &image))).await?;
            }
        }
        Ok(began.elapsed().as_secs_f64())
    }
}

async fn create_pods(
    connections: &[Connection],
    names: &[String],
    image: &str,
) -> anyhow::Result<()> {
    let spec = json!({"containers": [{"name": "main", "image": image, "imagePullPolicy": "IfNotPresent"}]});
    let calls: Vec<Call> = names
        .iter()
        .map(|name| Call::post(PODS_PATH, &json!({"metadata": {"name": name}, "spec": spec})))
        .collect();
    client::run(connections, 16, &calls).await.map(drop)
}

async fn wait_until_running(mut connection: Connection) -> anyhow::Result<()> {
    let list = Call::get(format!("{PODS_PATH}?limit=1&fieldSelector=status.phase!=Running"), JSON);
    let began = Instant::now();
    loop {
        let pending: Value = serde_json::from_slice(&connection.call(&list).await?)?;
        let Some(pod) = pending["items"].get(0) else { return Ok(()) };
        ensure!(began.elapsed() < WAIT_TIMEOUT, "a pod did not start: {}", pod["status"]);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

//! API server benchmark: a native machine's `node` beside kube-apiserver and etcd, in one network namespace and on one disk.

pub(crate) mod client;
mod client_go;
pub(crate) mod objects;

use std::time::Instant;

use anyhow::Context as _;
use futures::future::try_join_all;
use podium_qemu_tests::scenario::Rig;
use serde_json::Value;

use crate::comparison::{Better, Rounds, Row};
use crate::kubernetes::Kubernetes;
use crate::statistics::quantile;
use crate::{Bench, native};
use client::{Call, Connection, JSON, Server};
use objects::{Kind, NAMESPACES};

const ROUNDS: usize = 5;
const CLIENTS: usize = 32;
const CONNECTIONS: usize = 4;
/// Objects created in each round.
const OBJECTS: usize = 1000;
const LISTED_OBJECTS: usize = 500;
/// Each watcher has its own connection.
const WATCHERS: usize = 50;
const WATCHED_OBJECTS: usize = 150;

/// Prepares a machine's API server for the load, which must run in the network namespace of its process.
pub(crate) fn podium_server(rig: &mut Rig, machine: u16) -> anyhow::Result<Server> {
    let (ca, token) = (rig.cluster.fetch_ca(machine)?, objects::set_up(&rig.kubectl)?);
    Ok(Server { port: 6443, ca, token, processes: vec![rig.node_process(machine)?] })
}

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<Vec<Row>> {
    let mut rig = Rig::boot(&bench.native_options("bench-api", 1)?)?;
    let podium = podium_server(&mut rig, 0)?;
    native::in_network_of(podium.processes[0], || {
        let kubernetes = Kubernetes::start(bench)?;
        let peer =
            Server { token: objects::set_up(&kubernetes.kubectl)?, ..kubernetes.server.clone() };
        let mut rows = Vec::new();
        for kind in [Kind::ConfigMap, Kind::Pod, Kind::Custom] {
            client::block_on(measure_kind(bench, [&podium, &peer], kind, &mut rows))?;
        }
        Ok(rows)
    })
}

async fn measure_kind(
    bench: &Bench,
    servers: [&Server; 2],
    kind: Kind,
    rows: &mut Vec<Row>,
) -> anyhow::Result<()> {
    let ([created, listed, _], name) = (NAMESPACES, kind.label());
    let pair = Pair {
        servers,
        connections: [servers[0].connect(WATCHERS).await?, servers[1].connect(WATCHERS).await?],
    };
    let numbers = |round: usize| round * OBJECTS..(round + 1) * OBJECTS;
    rows.push(
        pair.requests(format!("create {name}"), CLIENTS, |round| {
            kind.create(created, numbers(round))
        })
        .await?,
    );
    let get = |number| kind.get(created, &format!("/object-{number}"));
    rows.push(
        pair.requests(format!("get {name}"), CLIENTS, |round| {
            Ok(numbers(round).map(get).collect())
        })
        .await?,
    );
    for connections in &pair.connections {
        client::run(connections, CLIENTS, &kind.create(listed, 0..LISTED_OBJECTS)?).await?;
    }
    rows.push(
        pair.requests(format!("repeated list of 500 {name}"), CONNECTIONS, |_| {
            Ok(vec![kind.get(listed, ""); 20])
        })
        .await?,
    );
    // No object is listed twice here, so Podium's cache of encoded objects has no hits from earlier requests.
    let by_label = |round| Ok(vec![kind.get(created, &format!("?labelSelector=round={round}"))]);
    rows.push(pair.requests(format!("first list of 1,000 {name}"), 1, by_label).await?);
    if kind == Kind::Pod {
        rows.push(client_go::measure(bench, servers[0])?);
    }
    let watch = async |connections: &[Connection], round| fan_out(connections, kind, round).await;
    rows.push(pair.compare(format!("watch events, {name}"), watch).await?);
    Ok(())
}

/// Podium and its peer.
struct Pair<'a> {
    servers: [&'a Server; 2],
    connections: [Vec<Connection>; 2],
}

impl Pair<'_> {
    async fn requests(
        &self,
        label: String,
        clients: usize,
        calls: impl Fn(usize) -> anyhow::Result<Vec<Call>>,
    ) -> anyhow::Result<Row> {
        self.compare(label, async |all, round| {
            client::run(&all[..CONNECTIONS], clients, &calls(round)?).await
        })
        .await
    }

    /// Runs each round of a load on both servers in turn. The load returns one latency for each unit of work.
    async fn compare(
        &self,
        label: String,
        load: impl AsyncFn(&[Connection], usize) -> anyhow::Result<Vec<f64>>,
    ) -> anyhow::Result<Row> {
        let (mut rates, mut p99) = (Rounds::default(), Rounds::default());
        for round in 0..ROUNDS {
            for (side, server) in self.servers.iter().enumerate() {
                let before = server.cpu_seconds()?;
                let latencies = load(&self.connections[side], round).await?;
                rates[side].push(latencies.len() as f64 / (server.cpu_seconds()? - before));
                p99[side].push(quantile(&latencies, 0.99));
            }
        }
        Ok(Row::beside(label, "per CPU-second", "Kubernetes", &rates, Better::Higher)
            .with_p99(&p99))
    }
}

/// Creates objects one after another. Returns the milliseconds from the start of each write to its arrival at each watcher.
async fn fan_out(connections: &[Connection], kind: Kind, round: usize) -> anyhow::Result<Vec<f64>> {
    let ([.., watched], mut writer) = (NAMESPACES, connections[0].clone());
    let empty = Call { media_type: JSON, ..kind.get(watched, "?fieldSelector=metadata.name=none") };
    let list: Value = serde_json::from_slice(&writer.call(&empty).await?)?;
    let revision =
        list["metadata"]["resourceVersion"].as_str().context("the list has no resourceVersion")?;
    let (watch, mut readers) =
        (kind.get(watched, &format!("?watch=1&resourceVersion={revision}")), Vec::new());
    for connection in connections {
        readers.push(tokio::spawn(client::events(
            connection.clone().send(&watch).await?,
            WATCHED_OBJECTS,
        )));
    }
    let (mut starts, mut latencies) = (Vec::new(), Vec::new());
    for create in kind.create(watched, round * WATCHED_OBJECTS..(round + 1) * WATCHED_OBJECTS)? {
        starts.push(Instant::now());
        writer.call(&create).await?;
    }
    for arrivals in try_join_all(readers).await? {
        latencies.extend(
            arrivals?.iter().zip(&starts).map(|(end, start)| (*end - *start).as_secs_f64() * 1e3),
        );
    }
    Ok(latencies)
}

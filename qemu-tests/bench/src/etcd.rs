//! Minimal etcd client for benchmarks: `etcdserverpb.KV/Put`, member status and leader transfer, over plaintext gRPC with hand-encoded
//! messages.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use podium_types::protobuf::{Message, WireValue};
use tokio::net::TcpStream;

use crate::grpc::{self, Sender, call, field};

/// Connection limit. Clients share the connections, which are spread across the members.
const CONNECTIONS_MAX: usize = 8;
const START_LIMIT: Duration = Duration::from_secs(30);
/// The value size of the store's own benchmark.
const VALUE_BYTES: usize = 1024;

/// Clients, members and duration of a write load.
pub(crate) struct Load {
    pub(crate) ports: Vec<u16>,
    pub(crate) clients: usize,
    pub(crate) span: Duration,
}

/// Runs the load and returns each put's latency in milliseconds.
pub(crate) fn put(load: &Load) -> anyhow::Result<Vec<f64>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut connections = Vec::new();
        for index in 0..load.clients.min(CONNECTIONS_MAX) {
            let port = load.ports.get(index % load.ports.len()).context("no member")?;
            connections.push(connect(*port).await?);
        }
        let begun = Instant::now();
        let tasks = (0..load.clients).map(|client| {
            let sender = connections[client % connections.len()].clone();
            tokio::spawn(one_client(sender, client, begun, load.span))
        });
        let mut times = Vec::new();
        for task in futures::future::join_all(tasks).await {
            times.extend(task??);
        }
        Ok(times)
    })
}

async fn one_client(
    mut sender: Sender,
    client: usize,
    begun: Instant,
    span: Duration,
) -> anyhow::Result<Vec<f64>> {
    let mut times = Vec::new();
    while begun.elapsed() < span {
        let key = format!("/registry/core/configmaps/bench/{client}-{}", times.len() % 100);
        let sent = Instant::now();
        put_one(&mut sender, &key).await?;
        times.push(sent.elapsed().as_secs_f64() * 1e3);
    }
    Ok(times)
}

/// Connects to a member that may still be starting, and puts once, so that it has a leader.
pub(crate) async fn connect(port: u16) -> anyhow::Result<Sender> {
    let deadline = Instant::now() + START_LIMIT;
    loop {
        let tried = async {
            let stream = TcpStream::connect(("127.0.0.1", port)).await?;
            stream.set_nodelay(true)?;
            let mut sender = grpc::connect(stream).await?;
            put_one(&mut sender, "/ready").await?;
            anyhow::Ok(sender)
        };
        match tried.await {
            Ok(sender) => return Ok(sender),
            Err(error) if Instant::now() > deadline => {
                return Err(error.context("etcd does not start"));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

pub(crate) async fn put_one(sender: &mut Sender, key: &str) -> anyhow::Result<()> {
    let mut message = Message::with_capacity(VALUE_BYTES + key.len() + 16);
    message.bytes(1, key.as_bytes());
    message.bytes(2, &[7; VALUE_BYTES]);
    call(sender, "etcdserverpb.KV/Put", message.as_bytes()).await.map(drop)
}

/// Returns the IDs of a member and of its leader.
pub(crate) async fn status(sender: &mut Sender) -> anyhow::Result<(u64, u64)> {
    let status = call(sender, "etcdserverpb.Maintenance/Status", &[]).await?;
    let Some(WireValue::Bytes(header)) = field(&status, 1) else { bail!("no ResponseHeader") };
    let Some(WireValue::Number(member)) = field(header, 2) else { bail!("no member_id") };
    // Protobuf omits the field when it is 0, which means no leader.
    let Some(WireValue::Number(leader)) = field(&status, 4) else { return Ok((member, 0)) };
    Ok((member, leader))
}

/// Transfers leadership to member `to`. `sender` must be connected to the leader.
pub(crate) async fn move_leader(sender: &mut Sender, to: u64) -> anyhow::Result<()> {
    let mut message = Message::default();
    message.number(1, to);
    call(sender, "etcdserverpb.Maintenance/MoveLeader", message.as_bytes()).await.map(drop)
}

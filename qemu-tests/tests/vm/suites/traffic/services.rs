//! Network programming latency: the time from an EndpointSlice write until three nodes have programmed it, with many Services.
//!
//! Polling the nodes takes time too, so the report includes a baseline with the same write and polls but no waiting.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_client::https::{HttpsClient, Session};
use podium_qemu_tests::scenario::{Rig, WAIT_TIMEOUT, blank};
use serde_json::{Value, json};

const SERVICES: &str = "/api/v1/namespaces/default/services";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
/// Number of Services with endpoints. Ten thousand writes already take emulated machines minutes.
const WITH_ENDPOINTS: usize = 1000;
/// Concurrent writers, whose writes share log transactions. More would displace each other, because connections from one address count as
/// unauthenticated until their handshake completes.
const WRITERS: usize = 8;
const ROUNDS: usize = 200;

fn slice(index: usize, last: usize) -> Value {
    let endpoints = [2, 3, last].map(|last| json!({"addresses": [format!("10.244.200.{last}")]}));
    json!({"metadata": {"name": format!("s{index}"), "labels": {"kubernetes.io/service-name": format!("s{index}")}},
        "addressType": "IPv4", "ports": [{"port": 8080}], "endpoints": endpoints})
}

fn fill(api: &HttpsClient, count: usize) -> anyhow::Result<()> {
    let write = |first: usize| {
        let mut session = api.session()?;
        for index in (first..count).step_by(WRITERS) {
            let service = json!({"metadata": {"name": format!("s{index}")}, "spec": {"ports": [{"port": 80}]}});
            session.request("POST", SERVICES, &service)?.json()?;
            if index < WITH_ENDPOINTS {
                session.request("POST", SLICES, &slice(index, 4))?.json()?;
            }
        }
        anyhow::Ok(())
    };
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS).map(|first| scope.spawn(move || write(first))).collect();
        writers
            .into_iter()
            .try_for_each(|writer| writer.join().ok().context("a writer has panicked")?)
    })
}

/// Returns the revision up to which a node has programmed its kernel.
fn programmed(session: &mut Session, node: usize) -> anyhow::Result<u64> {
    let page = session
        .request("GET", &format!("/api/v1/nodes/n{}/proxy/metrics", node + 1), &Value::Null)?
        .body;
    let page = String::from_utf8_lossy(&page);
    let revision = page.lines().find_map(|line| line.strip_prefix("podium_services_revision "));
    Ok(revision.with_context(|| format!("no revision in {page}"))?.parse()?)
}

/// Writes an EndpointSlice and polls each node's API, until it is programmed if `waits` is set, and otherwise once.
fn change(sessions: &mut [Session], round: usize, waits: bool) -> anyhow::Result<Duration> {
    let (index, began) = (round % WITH_ENDPOINTS, Instant::now());
    let changed = slice(index, 5);
    let path = format!("{SLICES}/s{index}");
    let written = sessions[0].request("PUT", &path, &changed)?.json()?;
    let revision: u64 =
        written["metadata"]["resourceVersion"].as_str().context("a revision")?.parse()?;
    for (node, session) in sessions.iter_mut().enumerate() {
        while programmed(session, node)? < revision && waits {
            ensure!(
                began.elapsed() < WAIT_TIMEOUT,
                "n{} does not come to revision {revision}",
                node + 1
            );
        }
    }
    Ok(began.elapsed())
}

#[test]
fn one_endpoint_among_1k_services() -> anyhow::Result<()> {
    one_endpoint_among(1000)
}

#[test]
fn one_endpoint_among_10k_services() -> anyhow::Result<()> {
    one_endpoint_among(10_000)
}

fn one_endpoint_among(count: usize) -> anyhow::Result<()> {
    let mut options = blank("traffic-services")?;
    options.machines = 3;
    let mut rig = Rig::boot(&options)?;
    let began = Instant::now();
    fill(&rig.cluster.api()?, count)?;
    println!(
        "{count} Services, {WITH_ENDPOINTS} of them with three endpoints, made in {:.0?}",
        began.elapsed()
    );
    let mut sessions = (0..3)
        .map(|node| rig.cluster.api_of(node)?.session())
        .collect::<anyhow::Result<Vec<_>>>()?;
    change(&mut sessions, 2 * ROUNDS, true)?;
    let mut times = [Vec::new(), Vec::new()];
    for round in 0..2 * ROUNDS {
        times[round % 2].push(change(&mut sessions, round, round % 2 == 0)?);
    }
    for (what, mut times) in
        ["written and programmed on three nodes", "floor: written, and each node asked once"]
            .into_iter()
            .zip(times)
    {
        times.sort_unstable();
        println!(
            "one endpoint among {count} Services, {what}: median {:.1?}, p99 {:.1?}",
            times[ROUNDS / 2],
            times[ROUNDS * 99 / 100 - 1]
        );
    }
    Ok(())
}

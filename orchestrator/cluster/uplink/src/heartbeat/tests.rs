//! Heartbeat tests with three in-process nodes and partitionable pipes.

use std::sync::atomic::{AtomicBool, Ordering};

use futures::{FutureExt as _, StreamExt as _};
use podium_api::host_traits::SystemClock;
use podium_store::{CacheChange, HistoryLimits, MemberId, Record, Revision, WatchCache};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use crate::endpoint_draining::withdrawn;
use crate::golden::check;

use super::*;

const DEADLINE: Duration = Duration::from_secs(30);

/// Connections from one node to the others.
struct Pipes {
    from: String,
    boards: BTreeMap<String, Arc<HeartbeatTable>>,
    /// When set, all traffic is silently dropped.
    cut: Arc<AtomicBool>,
}

impl HeartbeatDialer for Pipes {
    fn find_address(&self, _: &str) -> Option<Ipv4Addr> {
        Some(Ipv4Addr::LOCALHOST)
    }

    fn dial(&self, voter: String) -> BoxFuture<'_, OpenResult> {
        Box::pin(async move {
            let heartbeat_table =
                Arc::clone(self.boards.get(&voter).ok_or(DialError::UnknownVoter)?);
            if self.cut.load(Ordering::Relaxed) {
                return Err(std::io::Error::other("no route").into());
            }
            let (here, relay_here) = tokio::io::duplex(4096);
            let (relay_there, there) = tokio::io::duplex(4096);
            let cut = Arc::clone(&self.cut);
            tokio::spawn(relay(relay_here, relay_there, cut));
            let (from, votes) = (self.from.clone(), self.from != "n3");
            tokio::spawn(async move { drop(serve(there, &from, votes, &heartbeat_table).await) });
            Ok(Box::new(here) as Box<dyn Session>)
        })
    }
}

/// Relays bytes in both directions, and drops them while partitioned.
async fn relay(one: impl Session, other: impl Session, cut: Arc<AtomicBool>) {
    let ((mut a, mut b), (mut c, mut d)) = (split(one), split(other));
    let there = pass(&mut a, &mut d, &cut);
    let back = pass(&mut c, &mut b, &cut);
    tokio::select! {
        () = there => {}
        () = back => {}
    }
}

async fn pass(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    cut: &AtomicBool,
) {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let mut bytes = [0; 512];
    while let Ok(count @ 1..) = from.read(&mut bytes).await {
        if !cut.load(Ordering::Relaxed) && to.write_all(&bytes[..count]).await.is_err() {
            return;
        }
    }
}

/// Short timings for tests.
fn timings() -> Timings {
    let millis = Duration::from_millis;
    Timings {
        heartbeat_interval: millis(20),
        heartbeat_timeout: millis(300),
        unconfirmed_timeout: millis(900),
        ..Timings::default()
    }
}

fn progress(name: &str) -> Arc<DrainProgress> {
    DrainProgress::new(name, watch::channel(MachineDirectory::new()).1)
}

struct Fixture {
    boards: BTreeMap<String, Arc<HeartbeatTable>>,
    cuts: BTreeMap<String, Arc<AtomicBool>>,
    cut_off: BTreeMap<String, watch::Receiver<Option<String>>>,
}

/// Builds a cluster with the voters `n1` and `n2` and the worker `n3`.
fn room() -> Fixture {
    start_cluster(progress)
}

fn start_cluster(progress: fn(&str) -> Arc<DrainProgress>) -> Fixture {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::default());
    let names = ["n1", "n2", "n3"];
    let heartbeat_table = |name: &&str| {
        let heartbeat_table =
            HeartbeatTable::new(name, timings(), Arc::clone(&clock), progress(name));
        heartbeat_table.accept_datagrams(0);
        ((*name).to_owned(), heartbeat_table)
    };
    let boards: BTreeMap<_, _> = names.iter().map(heartbeat_table).collect();
    let mut room = Fixture { boards, cuts: BTreeMap::new(), cut_off: BTreeMap::new() };
    for (name, heartbeat_table) in &room.boards {
        let cut = Arc::new(AtomicBool::new(false));
        let voters = BTreeSet::from(["n1".to_owned(), "n2".to_owned()]);
        let pipes =
            Pipes { from: name.clone(), boards: room.boards.clone(), cut: Arc::clone(&cut) };
        let (cut_off, told) = watch::channel(None);
        let heart = HeartbeatSender {
            heartbeat_table: Arc::clone(heartbeat_table),
            voters: watch::channel(voters).1,
            dialer: Arc::new(pipes),
            ready: watch::channel(true).1,
            isolation_message: cut_off,
        };
        tokio::spawn(heart.run());
        room.cuts.insert(name.clone(), cut);
        room.cut_off.insert(name.clone(), told);
    }
    room
}

async fn until(
    beats: &mut BoxStream<'static, Heartbeat>,
    what: impl Fn(&Heartbeat) -> bool,
) -> Heartbeat {
    let mut such = beats.filter(|beat| std::future::ready(what(beat)));
    timeout(DEADLINE, such.next()).await.expect("such a beat in time").expect("beats have no end")
}

#[tokio::test]
async fn voters_receive_all_heartbeats_but_accept_peer_reports_only_from_voters() {
    let room = room();
    let mut beats = room.boards["n1"].subscribe();
    let hears = |beat: &Heartbeat, of: &str| beat.peer_contact_ages.contains_key(of);
    until(&mut beats, |beat| beat.from == "n2" && hears(beat, "n1") && hears(beat, "n3")).await;
    let beat = until(&mut beats, |beat| beat.from == "n2" && hears(beat, "n3")).await;
    assert!(beat.ready && beat.peer_contact_ages.values().all(|age| *age < DEADLINE));
    let says = async {
        while !hears(&room.boards["n3"].build_heartbeat(true), "n2") {
            tokio::task::yield_now().await;
        }
    };
    timeout(DEADLINE, says).await.expect("n3 hears the answers of n2");
    let mut beats = room.boards["n1"].subscribe();
    // The first heartbeats may have been built earlier.
    for _ in 0..3 {
        let beat = until(&mut beats, |beat| beat.from == "n3").await;
        assert!(
            beat.ready && beat.peer_contact_ages.is_empty(),
            "it does not vote: {:?}",
            beat.peer_contact_ages
        );
    }
    let last = |node: &str| room.boards["n1"].last(node);
    assert!(last("n3").is_some() && last("n3") <= last("n1"), "its own node it always hears");
    assert_eq!(last("n9"), None);
}

#[tokio::test]
async fn partitioned_node_reports_it_and_recovers_after_healing() {
    let mut room = room();
    let mut beats = room.boards["n1"].subscribe();
    until(&mut beats, |beat| beat.from == "n3").await;
    room.cuts["n3"].store(true, Ordering::Relaxed);
    let told = room.cut_off.get_mut("n3").expect("n3");
    let line = timeout(DEADLINE, told.wait_for(Option::is_some)).await.expect("in time");
    let line = line.expect("told").clone().expect("a line");
    assert_eq!(line, "cut off: none of the voters answers (n1, n2); the pods go on");
    let old = Duration::from_millis(300);
    until(&mut beats, |beat| {
        beat.from == "n2" && beat.peer_contact_ages.get("n3").is_some_and(|it| *it > old)
    })
    .await;
    room.cuts["n3"].store(false, Ordering::Relaxed);
    until(&mut beats, |beat| beat.from == "n3").await;
    let told = room.cut_off.get_mut("n3").expect("n3");
    let _ =
        timeout(DEADLINE, told.wait_for(Option::is_none)).await.expect("in time").expect("told");
}

#[tokio::test]
async fn busy_leader_gets_latest_heartbeat_of_every_node() {
    const NODES: usize = 20_000;
    let heartbeat_table =
        HeartbeatTable::new("n1", timings(), Arc::new(SystemClock::default()), progress("n1"));
    let mut beats = heartbeat_table.subscribe();
    for (ready, node) in [false, true].into_iter().flat_map(|it| (0..NODES).map(move |n| (it, n))) {
        heartbeat_table.record_heartbeat(Heartbeat {
            from: format!("w{node}"),
            ready,
            peer_contact_ages: BTreeMap::new(),
        });
    }
    let waiting = std::iter::from_fn(|| beats.next().now_or_never()?);
    let (ready, not): (Vec<Heartbeat>, Vec<Heartbeat>) = waiting.partition(|beat| beat.ready);
    assert_eq!((ready.len(), not.len()), (NODES, 0));
}

#[tokio::test]
async fn malformed_heartbeat_is_not_recorded() {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::default());
    let heartbeat_table = HeartbeatTable::new("n1", timings(), clock, progress("n1"));
    let (mut here, there) = tokio::io::duplex(64);
    frame::send(&mut here, &(99_u8, "x"), DEADLINE).await.expect("written");
    let ended = serve(there, "n2", true, &heartbeat_table).await;
    assert!(matches!(ended, Err(FrameError::Malformed(_))));
    assert!(heartbeat_table.build_heartbeat(true).peer_contact_ages.is_empty());
}

fn record(key: &ObjectKey, revision: u64, value: &Value) -> Record {
    let at = Revision(revision);
    let (key, value) = (key.storage_key().into(), value.to_string().into_bytes().into());
    Record { key, value, create_revision: at, mod_revision: at, version: 1 }
}

/// The EndpointSlice of a Service with one pod, `web`.
fn slice(revision: u64, ending: bool) -> Record {
    let conditions = json!({"ready": !ending, "serving": true, "terminating": ending});
    let endpoint =
        json!({"addresses": ["10.244.0.2"], "conditions": conditions, "targetRef": {"uid": "web"}});
    let value =
        json!({"metadata": {"name": "web"}, "addressType": "IPv4", "endpoints": [endpoint]});
    record(&ObjectKey::new(resources::ENDPOINT_SLICES, "default", "web"), revision, &value)
}

#[tokio::test]
async fn terminating_pod_waits_until_all_nodes_remove_its_endpoint() {
    let room = room();
    let store = WatchCache::new(MemberId(1), HistoryLimits::default());
    let node = |name: &String| {
        let key = ObjectKey::new(resources::NODES, "", name.clone());
        record(&key, 4, &json!({"metadata": {"name": name}}))
    };
    let pod = |name: &str| {
        let key = ObjectKey::new(resources::PODS, "default", name);
        let deleted = "2026-12-18T12:00:00Z";
        let metadata = json!({"name": name, "namespace": "default", "uid": name, "deletionTimestamp": deleted});
        record(&key, 5, &json!({"metadata": metadata}))
    };
    let nodes = room.boards.keys().map(node);
    let objects = nodes.chain([slice(5, false), pod("web"), pod("alone")]).collect();
    assert!(store.reset(Revision(5), objects));
    for name in ["n1", "n2"] {
        tokio::spawn(Arc::clone(&room.boards[name].progress).follow(Arc::new(store.clone())));
    }
    let pod = |name: &str| ObjectKey::new(resources::PODS, "default", name);
    let waiter = Arc::clone(&room.boards["n3"].progress);
    withdrawn(Arc::new(store.clone()), &waiter, pod("alone"), "alone").await;
    let is_last = Arc::new(AtomicBool::new(false));
    let (seen, of, from) = (Arc::clone(&is_last), pod("web"), Arc::new(store.clone()));
    let waiting = tokio::spawn(async move {
        withdrawn(from, &waiter, of, "web").await;
        seen.load(Ordering::SeqCst)
    });
    let programmed =
        |name: &str, revision| room.boards[name].progress.record_service_revision(revision);
    room.boards.keys().for_each(|name| programmed(name, 5));
    assert!(store.apply(Revision(7), vec![CacheChange::Put(Arc::new(slice(7, true)))]));
    programmed("n1", 7);
    programmed("n3", 8);
    // n3's service table progress arrives before the last of these heartbeats.
    let mut beats = room.boards["n1"].subscribe();
    for _ in 0..3 {
        until(&mut beats, |beat| beat.from == "n3").await;
    }
    is_last.store(true, Ordering::SeqCst);
    programmed("n2", 7);
    let was_last = timeout(DEADLINE, waiting).await.expect("in time").expect("no panic");
    assert!(was_last, "the pod was let go before n2 had taken it out");
}

#[test]
fn heartbeat_encoding_is_stable() {
    let hears = vec![("n2".to_owned(), 300)];
    check(&HeartbeatMessage::V1 { ready: true, hears }, b"\x00\x01\x01\x02n2\xac\x02");
    check(
        &HeartbeatMessage::Services(DrainStatus { programmed: 300, waiting: 1 }),
        b"\x01\xac\x02\x01",
    );
    check(&HeartbeatAck::V1, b"\x00");
    check(&HeartbeatAck::Services { everywhere: 300 }, b"\x01\xac\x02");
}

#[test]
fn large_cluster_sends_fewer_heartbeats_within_timeout() {
    assert_eq!([0, 3000, 3001, 10_000, 100_000].map(heartbeat_stride), [1, 1, 2, 3, 3]);
    let timings = Timings::default();
    let longest = timings.heartbeat_interval * BEATS_APART_MAX;
    assert!(
        longest < timings.overdue_after
            && longest + Duration::from_secs(2) < timings.heartbeat_timeout
    );
}

#[test]
fn peer_beat_format_matches_its_fixtures() {
    podium_formats::Format::new("peer-beat", 2)
        .postcard::<HeartbeatMessage>("request")
        .postcard::<HeartbeatAck>("response")
        .check();
}

#[tokio::test]
async fn heartbeat_and_acknowledgement_stay_small() -> Result<(), FrameError> {
    let hears = ["n1", "n2", "n3"].map(|voter| (voter.to_owned(), Duration::from_millis(900)));
    let heartbeat = session::to_message(Heartbeat {
        from: "worker".to_owned(),
        ready: true,
        peer_contact_ages: hears.into(),
    });
    let (mut sent, mut received) = (Vec::new(), Vec::new());
    frame::send(&mut sent, &heartbeat, DEADLINE).await?;
    frame::send(&mut received, &HeartbeatAck::V1, DEADLINE).await?;
    assert_eq!((sent.len(), received.len()), (22, 5));
    Ok(())
}

#[tokio::test]
async fn worker_of_a_large_cluster_is_cut_off_if_only_its_datagrams_arrive() {
    let mut cluster = start_cluster(|name| {
        let machines =
            (0..datagram::MACHINES_MIN).map(|index| (index.to_string(), Default::default()));
        DrainProgress::new(name, watch::channel(machines.collect()).1)
    });
    let from_worker =
        cluster.boards["n1"].subscribe().filter(|beat| std::future::ready(beat.from == "n3"));
    assert_eq!(timeout(DEADLINE, from_worker.take(50).count()).await, Ok(50));
    for is_cut in [true, false] {
        cluster.cuts["n3"].store(is_cut, Ordering::Relaxed);
        let reported =
            cluster.cut_off.get_mut("n3").unwrap().wait_for(|message| message.is_some() == is_cut);
        timeout(DEADLINE, reported).await.unwrap().unwrap();
    }
}

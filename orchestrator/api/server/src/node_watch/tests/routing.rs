//! Node-scoped watch tests: wakeups, shared batches and slow nodes.

use std::future::poll_fn;
use std::task::Poll;

use super::*;

/// The task that reads the store for all node watches, advanced step by step by the test.
struct Reader {
    run: BoxFuture<'static, ()>,
    /// Counters of short and long steps, which replace the clock. A short sleep ends at the next step, and a sleep of
    /// [`HEARTBEAT_INTERVAL`] at the next long step.
    steps: Arc<[AtomicUsize; 2]>,
}

impl Reader {
    fn new(cluster: &Cluster) -> Self {
        let steps: Arc<[AtomicUsize; 2]> = Arc::default();
        let clock = Arc::clone(&steps);
        let sleep = move |span| {
            let (clock, which) = (Arc::clone(&clock), usize::from(span == HEARTBEAT_INTERVAL));
            let begun = clock[which].load(Ordering::Relaxed);
            poll_fn(move |_| match clock[which].load(Ordering::Relaxed) > begun {
                true => Poll::Ready(()),
                false => Poll::Pending,
            })
        };
        Self { run: cluster.feeds.clone().run(sleep).boxed(), steps }
    }

    fn step(&mut self) {
        self.steps[0].fetch_add(1, Ordering::Relaxed);
        assert!(self.run.as_mut().now_or_never().is_none());
    }

    fn long_step(&mut self) {
        self.steps[1].fetch_add(1, Ordering::Relaxed);
        self.step();
    }
}

#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Delivers a change and returns which nodes it woke.
fn woken<const N: usize>(
    reader: &mut Reader,
    nodes: &mut [Node; N],
    change: impl FnOnce(),
) -> [bool; N] {
    let bells = nodes.each_mut().map(|node| {
        node.listen();
        let bell = Arc::new(WakeFlag::default());
        let waker = Waker::from(Arc::clone(&bell));
        let next = pin!(node.feed.next(pending()));
        assert!(next.poll(&mut Context::from_waker(&waker)).is_pending());
        bell
    });
    change();
    reader.step();
    let rung = bells.map(|bell| bell.0.load(Ordering::Relaxed));
    for node in nodes {
        node.listen();
    }
    rung
}

fn node(name: &str, range: &str, ready: &str) -> Value {
    json!({"kind": "Node", "metadata": {"name": name, "labels": {"rack": "7"}},
        "spec": {"podCIDR": range, "unschedulable": true},
        "status": {"addresses": [{"address": "10.0.0.1", "type": "InternalIP"}],
            "conditions": [{"type": "Ready", "status": ready}]}})
}

fn held(node: &Node, resource: GroupResource, name: &str) -> Value {
    serde_json::from_slice(&node.values()[&key(resource, name)]).expect("JSON")
}

#[test]
fn change_wakes_only_affected_nodes() {
    let mut cluster = Cluster::new();
    let mut reader = Reader::new(&cluster);
    let mut nodes =
        [("n2", NodeDetail::Digests), ("n3", NodeDetail::Digests), ("old", NodeDetail::Whole)]
            .map(|(name, detail)| Node::new(&cluster.feeds, name, detail));
    let mut put = |resource, name: &str, object: Value| {
        woken(&mut reader, &mut nodes, || cluster.put(resource, name, &object))
    };
    assert_eq!(put(resources::PODS, "a", pod("", "s")), [false; 3]);
    assert_eq!(put(resources::PODS, "a", pod("n2", "s")), [true, false, false]);
    assert_eq!(put(resources::SECRETS, "s", json!({})), [true, false, false]);
    assert_eq!(put(resources::SECRETS, "other", json!({})), [false; 3]);
    assert_eq!(put(resources::SERVICES, "web", json!({})), [true; 3]);
    assert_eq!(put(resources::NODES, "n3", node("n3", "10.1.0.0/24", "True")), [true; 3]);
    let unready = node("n3", "10.1.0.0/24", "False");
    assert_eq!(put(resources::NODES, "n3", unready.clone()), [false, true, true]);
    let digest = json!({"kind": "Node", "metadata": {"name": "n3"}, "spec": {"podCIDR": "10.1.0.0/24"},
        "status": {"addresses": unready["status"]["addresses"]}});
    let seen = nodes.each_ref().map(|node| held(node, resources::NODES, "n3"));
    assert_eq!(seen, [digest, unready.clone(), unready]);
}

#[test]
fn trimmed_machine_keeps_its_connectivity_fields() {
    let mut cluster = Cluster::new();
    let slot = json!({"version": "1.0.0", "digest": "sha256:1"});
    let digest = json!({
        "metadata": {"name": "n2", "annotations": {"podium.dev/proven-addresses": ""}},
        "spec": {"identityKey": "AQ==", "publicKey": "Ag==", "pathMTU": 1400, "voting": "Expelled"},
        "status": {"voter": false, "os": {"running": slot}},
    });
    let mut machine = digest.clone();
    machine["metadata"]["annotations"]["note"] = json!("x");
    machine["spec"]["os"] = json!({"generation": 1});
    machine["status"]["os"]["phase"] = json!("Fetching");
    machine["status"]["bootID"] = json!("b");
    cluster.put(resources::MACHINES, "n2", &machine);
    cluster.send();
    assert_eq!(held(&cluster.node, resources::MACHINES, "n2"), digest);
}

fn shared(telling: &WatchBatch) -> Vec<*const SharedChanges> {
    let parcel = |piece: &BatchPart| match piece {
        BatchPart::Shared(parcel) => Some(Arc::as_ptr(parcel)),
        BatchPart::Own(_) => None,
    };
    telling.pieces.iter().filter_map(parcel).collect()
}

#[test]
fn nodes_share_snapshot_pages_and_a_change_rebuilds_only_one_page() {
    let mut cluster = Cluster::new();
    let mut reader = Reader::new(&cluster);
    let service = |letter: &str| json!({"data": letter.repeat(10_000)});
    for number in 0..100 {
        cluster.put(resources::SERVICES, &number.to_string(), &service("x"));
    }
    reader.step();
    let mut nodes = ["n2", "n3"].map(|name| Node::new(&cluster.feeds, name, NodeDetail::Digests));
    let first = nodes.each_mut().map(Node::listen);
    assert!(shared(&first[0]).len() > 10);
    assert_eq!(shared(&first[0]), shared(&first[1]));
    let parts = first[0].clone().into_news();
    assert!(matches!(parts[..], [CacheUpdate::Part(_), CacheUpdate::Whole(_)]), "{}", parts.len());
    cluster.put(resources::SERVICES, "50", &service("y"));
    reader.step();
    let next = nodes.each_mut().map(Node::listen);
    assert_eq!((shared(&next[0]).len(), shared(&next[0])), (1, shared(&next[1])));
    let later = Node::new(&cluster.feeds, "n4", NodeDetail::Digests).listen();
    let before = shared(&first[0]);
    assert_eq!(shared(&later).iter().filter(|page| !before.contains(page)).count(), 1);
}

#[test]
fn slow_node_resyncs_without_blocking_others() {
    let mut cluster = Cluster::new();
    let mut reader = Reader::new(&cluster);
    let mut slow = Node::new(&cluster.feeds, "n2", NodeDetail::Digests);
    slow.listen();
    for number in 0..1000 {
        cluster.put(resources::PODS, &number.to_string(), &pod("n2", "s"));
        reader.step();
        cluster.delete(resources::PODS, &number.to_string());
    }
    reader.step();
    assert!(slow.listen().pieces.is_empty(), "what came and went has left nothing");
    for round in 0..12 {
        let large = json!({"data": "x".repeat(500_000), "round": round});
        cluster.put(resources::SERVICES, "large", &large);
        reader.step();
        cluster.send();
    }
    let told = slow.feed.next(pending()).now_or_never().expect("at once");
    assert_eq!(told.err(), Some(FeedError::Behind));
    cluster.check();
}

#[test]
fn partitioned_voter_stops_sending_heartbeats() {
    let mut cluster = Cluster::new();
    let mut reader = Reader::new(&cluster);
    reader.step();
    reader.long_step();
    cluster.is_cut_off.store(true, Ordering::Relaxed);
    cluster.put(resources::SERVICES, "web", &json!({}));
    cluster.send();
    assert_eq!(cluster.held(&resources::SERVICES), ["web"], "what it knows it tells");
    reader.long_step();
    let told = cluster.node.feed.next(ready(())).now_or_never().expect("at once");
    assert_eq!(told.err(), Some(FeedError::Ended));
    assert_eq!(cluster.feeds.followers(), 0);
}

#[test]
fn after_random_changes_each_node_has_exactly_the_objects_that_it_needs() {
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    let mut draw = move |below: u64| {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        random % below
    };
    let mut cluster = Cluster::new();
    let mut reader = Reader::new(&cluster);
    let who = [("n0", NodeDetail::Digests), ("n1", NodeDetail::Whole)];
    let mut nodes = who.map(|(name, detail)| Node::new(&cluster.feeds, name, detail));
    for step in 0..3_000 {
        let (name, other) = (format!("x{}", draw(4)), format!("x{}", draw(4)));
        let (host, which) = (format!("n{}", draw(3)), draw(2) as usize);
        match draw(16) {
            0 | 1 => cluster.put(resources::PODS, &name, &pod(&host, &other)),
            2 => cluster.delete(resources::PODS, &name),
            3 | 4 => {
                let kind = ["Opaque", "kubernetes.io/tls"][which];
                cluster.put(resources::SECRETS, &name, &json!({"type": kind, "step": step}));
            }
            5 => cluster.delete(resources::SECRETS, &name),
            6 => cluster.put(resources::NODES, &host, &node(&host, &name, &other)),
            7 => cluster.delete(resources::NODES, &host),
            8 => cluster.put(resources::SERVICES, &name, &json!({"data": other.repeat(15_000)})),
            9 => cluster.delete(resources::SERVICES, &name),
            10 => serve_certificate(&mut cluster, Some(&name)),
            11 => cluster.store.compact(cluster.store.local().revision()),
            12 | 13 => reader.step(),
            _ => {
                while nodes[which].listen().revision < cluster.store.local().revision() {}
                let (name, detail) = who[which];
                assert!(nodes[which].values() == cluster.fresh(name, detail).values(), "{step}");
            }
        }
    }
}

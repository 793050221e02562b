mod resumption;

use podium_api::Pipeline;
use podium_api::host_traits::{SystemClock, SystemIds};
use podium_api::pipeline::Config;
use podium_bootstrap::{ListedMember, LogPosition, MemberList};
use podium_store::{
    EphemeralStore, EventKind, HistoryLimits, MemberId, Operation, Revision, StoreHandle,
    Transaction, TransactionId, WatchCache,
};
use podium_types::kind::resources;
use podium_types::{GroupResource, object};
use serde_json::json;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::super::watch_client::follow;
use super::super::{AuthenticatedNode, NodeCertSigner, NodeService, serve};
use super::*;
use crate::endpoint_draining::DrainProgress;
use crate::heartbeat::HeartbeatTable;
use crate::mux::{self, MuxConnection, SessionKind};
use crate::transport::OpenResult;

const LIMIT: Duration = Duration::from_secs(60);

struct NoAuthority;

impl NodeCertSigner for NoAuthority {
    fn certify_node(&self, _: &str, _: &[u8], _: &[u8]) -> Result<String, String> {
        Err("none is asked for here".to_owned())
    }
}

/// A voter with a store and a connection that can be broken.
struct Voter {
    store: EphemeralStore,
    desk: NodeService,
    members: watch::Sender<MemberList>,
    sessions: Mutex<Option<JoinSet<()>>>,
    transactions: AtomicU64,
}

impl Voter {
    fn new() -> Arc<Self> {
        let store = EphemeralStore::default();
        let clock = Arc::new(SystemClock::default());
        let pipeline =
            Pipeline::new(Arc::new(store.clone()), clock, Arc::new(SystemIds), Config::default());
        let sessions = Mutex::new(Some(JoinSet::new()));
        let members = watch::Sender::new(members(1, &[1]));
        let transactions = AtomicU64::new(0);
        let desk = NodeService::start(pipeline, members.subscribe(), Arc::new(NoAuthority));
        let voter = Arc::new(Self { store, desk, members, sessions, transactions });
        voter.put(
            resources::NAMESPACES,
            "default",
            json!({"kind": "Namespace", "apiVersion": "v1"}),
        );
        voter
    }

    fn put(&self, resource: GroupResource, name: &str, mut object: Value) {
        let key = key(resource, name);
        object["metadata"] =
            json!({"name": name, "namespace": key.namespace, "uid": format!("uid of {name}")});
        let value = object.to_string().into_bytes().into();
        let operations = vec![Operation::Put { key: key.storage_key().into(), value }];
        let id = TransactionId(u128::from(self.transactions.fetch_add(1, Ordering::Relaxed)));
        let transaction = Transaction { id, guards: Vec::new(), operations };
        futures::executor::block_on(self.store.transact(transaction)).expect("committed");
    }

    fn put_pod(&self, name: &str, node: &str, secret: &str) {
        let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "i"}],
            "volumes": [{"name": "v", "secret": {"secretName": secret}}]});
        let pod = json!({"kind": "Pod", "apiVersion": "v1", "spec": spec, "status": {"phase": "Pending"}});
        self.put(resources::PODS, name, pod);
    }

    /// Breaks all sessions, and rejects new ones until [`Voter::mend`] is called.
    fn cut(&self) {
        self.sessions.lock().expect("it").take();
    }

    fn mend(&self) {
        *self.sessions.lock().expect("it") = Some(JoinSet::new());
    }
}

/// Builds a member list with these voters, each keyed by its number, and member 9 as a learner.
fn members(index: u64, voters: &[u8]) -> MemberList {
    let at = LogPosition { term: 1, index };
    let member = |key: u8| (u64::from(key), ListedMember { key: vec![key], votes: key != 9 });
    MemberList { at, members: voters.iter().copied().chain([9]).map(member).collect() }
}

fn key(resource: GroupResource, name: &str) -> ObjectKey {
    let namespaced = resource != resources::NODES && resource != resources::NAMESPACES;
    ObjectKey::new(resource, if namespaced { "default" } else { "" }, name)
}

struct TestDialer(Arc<Voter>);

impl Dial for TestDialer {
    fn dial(&self) -> BoxFuture<'_, OpenResult> {
        Box::pin(async {
            let mut sessions = self.0.sessions.lock().expect("it");
            let sessions =
                sessions.as_mut().ok_or_else(|| std::io::Error::other("the cable is cut"))?;
            let (here, there) = tokio::io::duplex(4096);
            let desk = self.0.desk.clone();
            let visitor = AuthenticatedNode { node: "n1".to_owned(), key: vec![1], address: None };
            sessions.spawn(async move { drop(serve(there, &desk, &visitor).await) });
            Ok(Box::new(here) as Box<dyn Session>)
        })
    }
}

fn remote(voter: &Arc<Voter>) -> RemoteClient {
    RemoteClient::new(Arc::new(TestDialer(Arc::clone(voter))))
}

#[tokio::test]
async fn node_reads_and_writes_its_own_objects() {
    let voter = Voter::new();
    voter.put_pod("mine", "n1", "secret");
    let remote = remote(&voter);
    let mut pod = remote.get(&key(resources::PODS, "mine")).await.expect("read").expect("there");
    pod["status"]["phase"] = json!("Running");
    let step = Step::Update {
        key: key(resources::PODS, "mine"),
        subresource: Some("status"),
        object: pod.clone(),
    };
    let revision = remote.call(step.clone()).await.expect("written");
    assert_eq!(revision, voter.store.local().revision().0);
    let again = remote.call(step).await.expect_err("it carries an old revision");
    assert!(again.is("Conflict"), "{again:?}");
    let pod = remote.get(&key(resources::PODS, "mine")).await.expect("read").expect("there");
    assert_eq!(pod["status"]["phase"], "Running");
    assert_eq!(remote.get(&key(resources::PODS, "none")).await, Ok(None));
}

#[tokio::test]
async fn node_is_denied_access_to_other_objects() {
    let voter = Voter::new();
    voter.put_pod("mine", "n1", "seen");
    voter.put_pod("other", "n2", "unseen");
    for secret in ["seen", "unseen"] {
        voter.put(resources::SECRETS, secret, json!({"kind": "Secret", "apiVersion": "v1"}));
    }
    voter.put(resources::NODES, "n2", json!({"kind": "Node", "apiVersion": "v1"}));
    let remote = remote(&voter);
    assert!(remote.get(&key(resources::SECRETS, "seen")).await.expect("allowed").is_some());
    let refused = remote.get(&key(resources::SECRETS, "unseen")).await.expect_err("refused");
    assert_eq!(refused.code, 403, "{refused:?}");
    let object = remote.get(&key(resources::NODES, "n2")).await.expect("read").expect("there");
    let key = key(resources::NODES, "n2");
    let step = Step::Update { key, subresource: Some("status"), object };
    assert_eq!(remote.call(step).await.expect_err("refused").code, 403);
    let bind = Step::Bind { pods: Vec::new() };
    assert_eq!(remote.call(bind).await.expect_err("no call of nodes").code, 400);
}

#[tokio::test]
async fn call_reconnects_after_partition() {
    let voter = Voter::new();
    voter.put_pod("mine", "n1", "secret");
    let remote = remote(&voter);
    let key = key(resources::PODS, "mine");
    assert!(remote.get(&key).await.expect("read").is_some());
    voter.cut();
    assert_eq!(remote.get(&key).await.expect_err("nobody is there").code, 503);
    voter.mend();
    assert!(remote.get(&key).await.expect("read").is_some());
}

#[tokio::test]
async fn watch_cache_has_no_gap_across_reconnects() {
    let voter = Voter::new();
    voter.put(resources::SECRETS, "secret", json!({"kind": "Secret", "apiVersion": "v1"}));
    voter.put_pod("a", "n1", "secret");
    voter.put_pod("b", "n2", "none");
    let mirror = WatchCache::new(MemberId(1), HistoryLimits::default());
    let mut watch = mirror.watch("", Revision::ZERO).expect("a watch");
    let following =
        tokio::spawn(follow(Arc::new(TestDialer(Arc::clone(&voter))), mirror.clone(), drop));
    let seen = async |watch: &mut podium_store::Watch, count: usize| {
        let mut names = Vec::new();
        for _ in 0..count {
            let event = timeout(LIMIT, watch.next()).await.expect("in time").expect("an event");
            let key = ObjectKey::parse(&event.key).expect("a key");
            names.push((event.kind == EventKind::Put, key.name));
        }
        names.sort();
        names
    };
    let put = |name: &str| (true, name.to_owned());
    assert_eq!(seen(&mut watch, 3).await, [put("a"), put("default"), put("secret")]);
    voter.put_pod("c", "n1", "secret");
    assert_eq!(seen(&mut watch, 1).await, [put("c")]);
    voter.cut();
    voter.put_pod("a", "n2", "secret");
    voter.put_pod("d", "n1", "secret");
    voter.mend();
    assert_eq!(seen(&mut watch, 2).await, [(false, "a".to_owned()), put("d")]);
    assert_eq!(mirror.local().revision(), voter.store.local().revision());
    following.abort();
}

#[tokio::test]
async fn object_larger_than_one_chunk_is_delivered() {
    let voter = Voter::new();
    let data = "x".repeat(1024 * 1024);
    let secret = json!({"kind": "Secret", "apiVersion": "v1", "data": {"k": data}});
    voter.put(resources::SECRETS, "large", secret.clone());
    voter.put(resources::SECRETS, "larger", secret);
    voter.put_pod("a", "n1", "large");
    voter.put_pod("b", "n1", "larger");
    let mirror = WatchCache::new(MemberId(1), HistoryLimits::default());
    let mut watch = mirror.watch("", Revision::ZERO).expect("a watch");
    let following =
        tokio::spawn(follow(Arc::new(TestDialer(Arc::clone(&voter))), mirror.clone(), drop));
    timeout(LIMIT, watch.next()).await.expect("in time").expect("an event");
    let records = mirror.local();
    for name in ["large", "larger"] {
        let record = records.get(&key(resources::SECRETS, name).storage_key()).expect("there");
        let secret: Value = serde_json::from_slice(&record.value).expect("JSON");
        assert_eq!(object::str_at(&secret, &["data", "k"]).map(str::len), Some(data.len()));
    }
    following.abort();
}

#[tokio::test]
async fn node_receives_member_list_and_every_change() {
    let voter = Voter::new();
    let mirror = WatchCache::new(MemberId(1), HistoryLimits::default());
    let (heard, mut told) = tokio::sync::mpsc::unbounded_channel();
    let following = follow(Arc::new(TestDialer(Arc::clone(&voter))), mirror, move |list| {
        drop(heard.send(list));
    });
    let following = tokio::spawn(following);
    let mut next = async || timeout(LIMIT, told.recv()).await.expect("in time").expect("it runs");
    assert_eq!(next().await, members(1, &[1]));
    voter.members.send_replace(members(2, &[2, 3]));
    voter.put_pod("a", "n1", "secret");
    let list = next().await;
    assert_eq!((list.voters(), list.at.index), (vec![vec![2], vec![3]], 2));
    following.abort();
    let mut session = TestDialer(Arc::clone(&voter)).dial().await.expect("a session");
    let asked = super::super::members(&mut session);
    assert_eq!(timeout(LIMIT, asked).await.expect("in time").expect("an answer"), list);
}

/// A dialler that opens streams on one multiplexed connection to the voter.
struct MuxDialer(MuxConnection);

impl MuxDialer {
    fn to(voter: &Voter) -> Arc<Self> {
        let (here, there) = tokio::io::duplex(4096);
        let desk = voter.desk.clone();
        let progress = DrainProgress::new("n0", watch::channel(Default::default()).1);
        let heartbeat_table = HeartbeatTable::new(
            "n0",
            Default::default(),
            Arc::new(SystemClock::default()),
            progress,
        );
        let visitor = AuthenticatedNode { node: "n1".to_owned(), key: vec![1], address: None };
        tokio::spawn(
            async move { mux::serve(there, &visitor, Some(&desk), &heartbeat_table).await },
        );
        Arc::new(Self(MuxConnection::start(here)))
    }
}

impl Dial for MuxDialer {
    fn dial(&self) -> BoxFuture<'_, OpenResult> {
        Box::pin(async { self.0.open(SessionKind::Calls) })
    }
}

#[tokio::test]
async fn multiplexed_worker_gets_trimmed_objects_and_older_worker_gets_full_objects() {
    let voter = Voter::new();
    let ready = json!([{"type": "Ready", "status": "True"}]);
    let status = json!({"images": [{"names": ["web:1"]}], "conditions": ready});
    for name in ["n1", "n2"] {
        voter.put(resources::NODES, name, json!({"status": status}));
    }
    let service = |number: usize| json!({"spec": {"data": number.to_string().repeat(1000)}});
    for number in 0..300 {
        voter.put(resources::SERVICES, &number.to_string(), service(number));
    }
    let streams = MuxDialer::to(&voter);
    let ways: [Arc<dyn Dial>; 2] = [streams.clone(), Arc::new(TestDialer(Arc::clone(&voter)))];
    for (transport, is_told_whole) in ways.into_iter().zip([false, true]) {
        let mirror = WatchCache::new(MemberId(1), HistoryLimits::default());
        let mut watch = mirror.watch("", Revision::ZERO).expect("a watch");
        let following = tokio::spawn(follow(transport, mirror.clone(), drop));
        timeout(LIMIT, watch.next()).await.expect("in time").expect("the whole");
        for number in 100..400 {
            voter.put(resources::SERVICES, &number.to_string(), service(number + 1));
        }
        let state = voter.store.local();
        while mirror.local().revision() < state.revision() {
            timeout(LIMIT, watch.next()).await.expect("in time").expect("an event");
        }
        let (held, other) = (mirror.local(), key(resources::NODES, "n2").storage_key());
        assert_eq!(held.len(), state.len());
        for record in state.range("") {
            let is_whole = held.get(&record.key) == Some(record);
            assert_eq!(is_whole, is_told_whole || *record.key != *other, "{}", record.key);
        }
        following.abort();
    }
    assert_eq!(RemoteClient::new(streams).list_image_peers("web:1").await, ["n2"]);
}

/// A scripted voter that hands the test a response channel for each call.
struct ScriptedVoter(mpsc::UnboundedSender<oneshot::Sender<VoterResponse>>);

impl Dial for ScriptedVoter {
    fn dial(&self) -> BoxFuture<'_, OpenResult> {
        let ((here, mut there), calls) = (tokio::io::duplex(1024), self.0.clone());
        tokio::spawn(async move {
            while frame::receive::<WorkerRequest>(&mut there, FRAME_BYTES, LIMIT).await.is_ok() {
                let (answer, answered) = oneshot::channel();
                calls.send(answer).expect("the test goes on");
                frame::send(&mut there, &answered.await.expect("an answer"), LIMIT)
                    .await
                    .expect("said");
            }
        });
        Box::pin(async { Ok(Box::new(here) as Box<dyn Session>) })
    }
}

#[tokio::test(start_paused = true)]
async fn node_serializes_calls_while_voter_is_busy() {
    let (played, mut calls) = mpsc::unbounded_channel();
    let (remote, key) =
        (RemoteClient::new(Arc::new(ScriptedVoter(played))), ObjectKey::of_namespace("a"));
    let three = || futures::future::try_join_all([0; 3].map(|_| remote.get(&key)));
    let busy =
        || VoterResponse::Refused { code: 429, reason: String::new(), message: BUSY.to_owned() };
    // The paused clock advances only when all tasks are idle.
    let mut answer_all = async |is_busy: bool| {
        tokio::time::sleep(Duration::from_millis(1)).await;
        let waiting: Vec<_> = std::iter::from_fn(|| calls.try_recv().ok()).collect();
        let answer = || if is_busy { busy() } else { VoterResponse::Object(None) };
        waiting.into_iter().filter_map(|call| call.send(answer()).ok()).count()
    };
    for (rounds, expected) in
        [(&[true, false, false, false][..], &[3, 1, 1, 1][..]), (&[false], &[3])]
    {
        let voter = async {
            for (is_busy, expected) in rounds.iter().zip(expected) {
                assert_eq!(answer_all(*is_busy).await, *expected);
            }
        };
        assert_eq!(tokio::join!(three(), voter).0.expect("answers").len(), 3);
    }
}

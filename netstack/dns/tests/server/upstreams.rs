//! Forwarder tests with dead, slow, spoofing and looping upstreams. They count queries instead of measuring time.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use hickory_resolver::proto::op::{Message, Query, ResponseCode};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use podium_dns::{Backend, DnsResolver, DnsStats, Service, ServiceKind, Source, Upstreams, Zone};
use tokio::net::UdpSocket;
use tokio::time::{sleep, timeout};

use super::{addresses, cluster, resolver, start, zone};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A scriptable upstream DNS server.
struct FakeUpstream {
    address: SocketAddr,
    is_dead: Arc<AtomicBool>,
    received: Arc<Mutex<Vec<String>>>,
}

impl FakeUpstream {
    /// Starts a server that replies with the messages `respond` returns for each query.
    async fn with_handler(respond: impl Fn(Message) -> Vec<Message> + Send + 'static) -> Self {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let address = socket.local_addr().expect("its address");
        let other = Self { address, is_dead: Arc::default(), received: Arc::default() };
        let (is_dead, received) = (Arc::clone(&other.is_dead), Arc::clone(&other.received));
        tokio::spawn(async move {
            let mut bytes = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut bytes).await {
                let question = Message::from_vec(&bytes[..length]).expect("a question");
                received.lock().expect("the list").push(question.queries[0].name.to_ascii());
                if !is_dead.load(Ordering::Relaxed) {
                    for answer in respond(question) {
                        let _ = socket.send_to(&answer.to_vec().expect("an answer"), from).await;
                    }
                }
            }
        });
        other
    }

    /// Starts a server that resolves every name to the address ending in `last`.
    async fn resolving_to(last: u8) -> Self {
        Self::with_handler(move |question| vec![answer(question, last)]).await
    }

    fn set_dead(&self, is_dead: bool) {
        self.is_dead.store(is_dead, Ordering::Relaxed);
    }

    /// The number of queries received for names with this prefix.
    fn received(&self, front: &str) -> usize {
        self.received.lock().expect("the list").iter().filter(|it| it.starts_with(front)).count()
    }
}

fn answer(question: Message, last: u8) -> Message {
    let mut answer = question.into_response();
    let data = RData::from(IpAddr::from([192, 0, 2, last]));
    answer.answers.push(Record::from_rdata(answer.queries[0].name.clone(), 60, data));
    answer
}

/// The server under test.
struct TestServer {
    address: SocketAddr,
    names: DnsResolver,
    observed: Arc<DnsStats>,
}

impl TestServer {
    async fn with_upstreams(machine: &[SocketAddr]) -> Self {
        let observed = Arc::new(DnsStats::default());
        let names = DnsResolver::new(Zone::new("cluster.local", &[]), Arc::clone(&observed));
        let ours = Self { address: start(names.clone()).await, names, observed };
        ours.route(machine, &[]);
        ours
    }

    fn route(&self, machine: &[SocketAddr], stubs: &[(&str, SocketAddr)]) {
        let stubs = stubs.iter().map(|(domain, at)| ((*domain).to_owned(), vec![*at])).collect();
        self.names.forward_to(&Upstreams { machine: machine.to_vec(), stubs });
    }

    /// Sends one query and returns the last octet of the address.
    async fn resolve(&self, name: &str) -> Result<u8, ResponseCode> {
        let mut question = Message::query();
        question.queries.push(Query::query(Name::from_ascii(name).expect("a name"), RecordType::A));
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        socket.send_to(&question.to_vec().expect("a question"), self.address).await.expect("sent");
        let mut bytes = [0; 512];
        let length = timeout(TIMEOUT, socket.recv(&mut bytes)).await.expect("in time");
        let answer = Message::from_vec(&bytes[..length.expect("received")]).expect("an answer");
        match answer.answers.first().and_then(|it| it.data.ip_addr()) {
            Some(IpAddr::V4(address)) => Ok(address.octets()[3]),
            Some(IpAddr::V6(_)) | None => Err(answer.metadata.response_code),
        }
    }

    fn silent(&self) -> Vec<SocketAddr> {
        self.observed.silent().iter().map(|it| it.address).collect()
    }

    /// Queries new names until one resolves to the address ending in `last`.
    async fn until_answered(&self, last: u8) {
        let mut number = 0;
        until("the answer", async || {
            number += 1;
            self.resolve(&format!("again{number}.org.")).await == Ok(last)
        })
        .await;
    }
}

async fn until(what: &str, mut is_so: impl AsyncFnMut() -> bool) {
    let look = async {
        while !is_so().await {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, look).await.unwrap_or_else(|_| panic!("waited in vain for {what}"));
}

#[tokio::test]
async fn dead_upstream_is_skipped_until_it_recovers() {
    let (first, second) =
        (FakeUpstream::resolving_to(1).await, FakeUpstream::resolving_to(2).await);
    let ours = TestServer::with_upstreams(&[first.address, second.address]).await;
    first.set_dead(true);
    for number in 0..30 {
        assert_eq!(ours.resolve(&format!("n{number}.org.")).await, Ok(2));
    }
    // A background probe may repeat one of the queries.
    assert!((1..=3).contains(&first.received("n")), "{} tries", first.received("n"));
    until("silence", async || ours.silent() == [first.address]).await;
    first.set_dead(false);
    until("its answer to a probe", async || ours.silent().is_empty()).await;
    ours.until_answered(1).await;
}

#[tokio::test]
async fn down_upstreams_fail_fast_and_recover_despite_ignored_probes() {
    let is_known = |question: &Message| question.queries[0].name.to_ascii().ends_with("org.");
    let respond = move |it: Message| if is_known(&it) { vec![answer(it, 1)] } else { Vec::new() };
    let only = FakeUpstream::with_handler(respond).await;
    let ours = TestServer::with_upstreams(&[only.address]).await;
    only.set_dead(true);
    assert_eq!(ours.resolve("first.org.").await, Err(ResponseCode::ServFail));
    until("silence", async || ours.silent() == [only.address]).await;
    for number in 0..30 {
        assert_eq!(ours.resolve(&format!("n{number}.org.")).await, Err(ResponseCode::ServFail));
    }
    assert!(only.received("n") <= 3, "{} tries", only.received("n"));
    only.set_dead(false);
    ours.until_answered(1).await;
}

#[tokio::test]
async fn queries_for_one_slow_name_are_coalesced_and_do_not_mark_upstream_down() {
    let is_slow = |question: &Message| question.queries[0].name.to_ascii().starts_with("slow");
    let only =
        FakeUpstream::with_handler(
            move |it| if is_slow(&it) { Vec::new() } else { vec![answer(it, 1)] },
        );
    let only = only.await;
    let ours = TestServer::with_upstreams(&[only.address]).await;
    let all = join_all((0..20).map(|_| ours.resolve("slow.org."))).await;
    assert_eq!(all, [Err(ResponseCode::ServFail); 20]);
    assert_eq!(only.received("slow"), 2, "once, and once more for a lost datagram");
    assert_eq!((ours.resolve("www.org.").await, ours.silent()), (Ok(1), Vec::new()));
}

#[tokio::test]
async fn refusing_upstreams_are_skipped_and_response_is_cached() {
    let refuse = |it: Message| {
        vec![Message::error_msg(it.metadata.id, it.metadata.op_code, ResponseCode::Refused)]
    };
    let (refuses, knows) =
        (FakeUpstream::with_handler(refuse).await, FakeUpstream::resolving_to(3).await);
    let nobody = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
    let ours = TestServer::with_upstreams(&[nobody, refuses.address, knows.address]).await;
    assert_eq!((ours.resolve("www.org.").await, ours.resolve("WWW.org.").await), (Ok(3), Ok(3)));
    assert_eq!((knows.received("www"), knows.received("WWW")), (1, 0));
    let remembered = ours.observed.answers().filter(|(source, ..)| *source == Source::Cache);
    assert_eq!(remembered.map(|(.., count)| count).sum::<u64>(), 1);
}

#[tokio::test]
async fn responses_with_wrong_id_or_name_are_ignored() {
    let forger = FakeUpstream::with_handler(|question| {
        let (mut other_id, mut other_name) = (question.clone(), question.clone());
        other_id.metadata.id ^= 1;
        other_name.queries[0].name = Name::from_ascii("bank.org.").expect("a name");
        vec![answer(other_id, 66), answer(other_name, 66), answer(question, 1)]
    });
    assert_eq!(
        TestServer::with_upstreams(&[forger.await.address]).await.resolve("www.org.").await,
        Ok(1)
    );
}

#[tokio::test]
async fn longest_stub_domain_wins_and_updates_apply_immediately() {
    let (world, corp, lab) = (
        FakeUpstream::resolving_to(1).await,
        FakeUpstream::resolving_to(2).await,
        FakeUpstream::resolving_to(3).await,
    );
    let ours = TestServer::with_upstreams(&[world.address]).await;
    assert_eq!(ours.resolve("a.lab.corp.").await, Ok(1));
    ours.route(&[world.address], &[("corp", corp.address), ("lab.corp", lab.address)]);
    for (name, last) in [("a.Lab.corp.", 3), ("alab.corp.", 2), ("corp.", 2), ("acorp.", 1)] {
        assert_eq!(ours.resolve(name).await, Ok(last), "{name}");
    }
    ours.route(&[world.address], &[("corp", corp.address)]);
    assert_eq!(ours.resolve("a.lab.corp.").await, Ok(2));
    assert_eq!(ours.observed.upstreams().len(), 2);
}

#[tokio::test]
async fn truncated_response_is_retried_over_tcp() {
    let upstream = zone("example.org", &[("www", cluster(9))]);
    let pod = |last| Backend { hostname: None, address: [10, 0, 0, last].into(), ports: [].into() };
    upstream.zone().replace(Service {
        namespace: "a".to_owned(),
        name: "many".to_owned(),
        kind: ServiceKind::Headless,
        ports: Vec::new(),
        backends: (0..200).map(pod).collect(),
    });
    let ours = TestServer::with_upstreams(&[start(upstream).await]).await;
    let found = addresses(&resolver(ours.address, true), "many.a.svc.example.org.").await;
    assert_eq!(found.map(|all| all.len()), Ok(200));
}

#[tokio::test]
async fn forwarding_loop_is_detected_and_contained() {
    let world = FakeUpstream::resolving_to(1).await;
    let ours = TestServer::with_upstreams(&[]).await;
    let back = TestServer::with_upstreams(&[ours.address]).await;
    ours.route(&[world.address], &[("corp", back.address)]);
    assert!(ours.resolve("www.corp.").await.is_err());
    let loops =
        || ours.observed.upstreams().iter().any(|it| it.address == back.address && it.loops);
    until("the loop to be found", async || loops()).await;
    assert_eq!(ours.resolve("www.org.").await, Ok(1));
    assert!(ours.observed.queries() < 100, "{} questions", ours.observed.queries());
    back.route(&[world.address], &[]);
    until("the loop to be over", async || ours.resolve("www.corp.").await == Ok(1)).await;
    assert!(!loops());
}

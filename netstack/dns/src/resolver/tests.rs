//! Resolver tests on encoded messages, without sockets.

use hickory_resolver::proto::op::{Message, MessageType, OpCode, Query};
use hickory_resolver::proto::rr::DNSClass;
use proptest::prelude::*;

use super::*;
use crate::zone::{Backend, Port, Service, ServiceKind};

const PODS: u16 = 300;

fn names() -> DnsResolver {
    let mut zone = Zone::new("cluster.local", &[]);
    let ports = vec![Port { name: "web".to_owned(), protocol: "tcp", port: 80 }];
    let pod = |number: u16| {
        let [high, low] = number.to_be_bytes();
        Backend {
            hostname: None,
            address: [10, 244, high, low].into(),
            ports: ports.clone().into(),
        }
    };
    let alias = |to: &str| ServiceKind::External(format!("{to}.a.svc.cluster.local"));
    for (name, kind, backends) in [
        ("web", ServiceKind::Cluster(vec![[10, 96, 0, 7].into()]), Vec::new()),
        ("many", ServiceKind::Headless, (0..PODS).map(pod).collect()),
        ("to-web", alias("web"), Vec::new()),
        ("to-many", alias("many"), Vec::new()),
        ("to-nobody", alias("nobody"), Vec::new()),
        ("circle", alias("circle"), Vec::new()),
    ] {
        let (namespace, name, ports) = ("a".to_owned(), name.to_owned(), ports.clone());
        zone.replace(Service { namespace, name, kind, ports, backends });
    }
    zone.set_ranges(vec![([10, 96, 0, 0].into(), 16)]);
    zone.set_synced();
    DnsResolver::new(zone, Arc::default())
}

fn question(name: &str, kind: RecordType) -> Message {
    let mut message = Message::new(7, MessageType::Query, OpCode::Query);
    let name = if name.ends_with('.') { name } else { &format!("{name}.a.svc.cluster.local") };
    message.queries.push(Query::query(wire::name(name).expect("a name"), kind));
    message
}

fn say(names: &DnsResolver, bytes: &[u8], transport: Transport) -> Option<Vec<u8>> {
    let mut desk = QueryBuffers::default();
    let step = names.answer(bytes, ([127, 0, 0, 1].into(), transport), &mut desk);
    matches!(step, Resolution::Answered).then_some(desk.out)
}

fn ask_by(question: &Message, transport: Transport) -> (Message, usize) {
    let bytes =
        say(&names(), &question.to_vec().expect("a message"), transport).expect("an answer");
    let answer = Message::from_vec(&bytes).expect("an answer that can be read");
    assert_eq!(answer.metadata.id, question.metadata.id);
    (answer, bytes.len())
}

fn ask(name: &str, kind: RecordType) -> Message {
    ask_by(&question(name, kind), Transport::Udp).0
}

fn texts(records: &[Record]) -> Vec<String> {
    records.iter().map(|it| format!("{} {} {}", it.name.to_ascii(), it.ttl, it.data)).collect()
}

#[test]
fn response_preserves_the_case_of_the_query() {
    let answer = ask("WEB.a.Svc.cluster.LOCAL.", RecordType::A);
    assert!(answer.metadata.authoritative && answer.metadata.recursion_available);
    assert_eq!(texts(&answer.answers), ["WEB.a.Svc.cluster.LOCAL. 5 10.96.0.7"]);
}

#[test]
fn negative_response_includes_soa() {
    let data = "5 ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 5";
    for (name, kind, code, apex) in [
        ("nobody", RecordType::A, ResponseCode::NXDomain, "cluster.local"),
        ("web", RecordType::AAAA, ResponseCode::NoError, "cluster.local"),
        ("cluster.local.", RecordType::A, ResponseCode::NoError, "cluster.local"),
        ("to-nobody", RecordType::A, ResponseCode::NXDomain, "cluster.local"),
        ("9.0.96.10.in-addr.arpa.", RecordType::PTR, ResponseCode::NXDomain, "in-addr.arpa"),
    ] {
        let answer = ask(name, kind);
        assert_eq!(answer.metadata.response_code, code, "{name}");
        assert_eq!(texts(&answer.authorities), [format!("{apex}. {data}")], "{name}");
    }
    let own = ask("cluster.local.", RecordType::SOA);
    assert_eq!(texts(&own.answers), [format!("cluster.local. {data}")]);
}

#[test]
fn cnames_are_followed_and_loops_are_cut() {
    let alias = "to-web.a.svc.cluster.local. 5 web.a.svc.cluster.local.";
    let address = "web.a.svc.cluster.local. 5 10.96.0.7";
    assert_eq!(texts(&ask("to-web", RecordType::A).answers), [alias, address]);
    assert_eq!(texts(&ask("to-web", RecordType::CNAME).answers), [alias]);
    assert_eq!(ask("circle", RecordType::A).metadata.response_code, ResponseCode::ServFail);
}

#[test]
fn srv_response_includes_target_address() {
    let answer = ask("_web._tcp.web", RecordType::SRV);
    let server = "_web._tcp.web.a.svc.cluster.local. 5 0 100 80 web.a.svc.cluster.local.";
    assert_eq!(texts(&answer.answers), [server]);
    assert_eq!(texts(&answer.additionals), ["web.a.svc.cluster.local. 5 10.96.0.7"]);
}

#[test]
fn oversized_response_is_truncated_and_flagged() {
    for (name, kind) in [("many", RecordType::A), ("_web._tcp.many", RecordType::SRV)] {
        let mut question = question(name, kind);
        let (whole, _) = ask_by(&question, Transport::Tcp);
        assert_eq!((whole.answers.len(), whole.metadata.truncation), (PODS.into(), false));
        for (offered, room) in [(None, 512), (Some(700), 700), (Some(4096), 1232)] {
            question.edns = offered.map(|bytes| wire::edns(false).set_max_payload(bytes).clone());
            let (cut, bytes) = ask_by(&question, Transport::Udp);
            assert!(cut.metadata.truncation && !cut.answers.is_empty());
            assert!((room - 100..=room).contains(&bytes), "{bytes} of {room}");
            assert_eq!(cut.edns.is_some(), offered.is_some());
        }
    }
}

#[test]
fn headless_service_addresses_rotate() {
    let (names, mut question) = (names(), question("many", RecordType::A));
    let first = |id| {
        question.metadata.id = id;
        let bytes = say(&names, &question.to_vec().ok()?, Transport::Udp)?;
        Message::from_vec(&bytes).ok()?.answers.first()?.data.ip_addr()
    };
    let firsts: std::collections::BTreeSet<IpAddr> = (0..PODS).filter_map(first).collect();
    assert_eq!(firsts.len(), usize::from(PODS));
}

#[test]
fn invalid_queries_get_errors_and_responses_are_ignored() {
    let code = |change: fn(&mut Message)| {
        let mut question = question("web", RecordType::A);
        change(&mut question);
        u16::from(ask_by(&question, Transport::Udp).0.metadata.response_code)
    };
    assert_eq!(code(|it| it.queries.clear()), u16::from(ResponseCode::FormErr));
    assert_eq!(code(|it| it.metadata.op_code = OpCode::Update), u16::from(ResponseCode::NotImp));
    let refused = u16::from(ResponseCode::Refused);
    assert_eq!(code(|it| it.queries[0].query_type = RecordType::AXFR), refused);
    assert_eq!(code(|it| it.queries[0].query_class = DNSClass::CH), refused);
    let newer = code(|it| it.edns = Some(wire::edns(false).set_version(1).clone()));
    assert_eq!(newer, u16::from(ResponseCode::BADVERS));
    let answer = ask("web", RecordType::A).to_vec().expect("a message");
    assert_eq!(say(&names(), &answer, Transport::Udp), None);
}

#[test]
fn dot_inside_a_label_is_not_a_separator() {
    let mut question = question("web", RecordType::A);
    let labels = ["web.a", "svc", "cluster", "local"].map(str::as_bytes);
    question.queries[0].name = Name::from_labels(labels).expect("a name");
    assert_eq!(ask_by(&question, Transport::Udp).0.metadata.response_code, ResponseCode::NXDomain);
}

#[test]
fn answers_are_counted() {
    let names = names();
    for name in ["web", "web", "nobody", "example.org."] {
        say(&names, &question(name, RecordType::A).to_vec().expect("a message"), Transport::Udp);
    }
    let counts = names.0.stats.answers().filter(|(_, _, count)| *count > 0);
    let counts: Vec<_> = counts.map(|(_, outcome, count)| (outcome.as_str(), count)).collect();
    assert_eq!(counts, [("NOERROR", 2), ("NXDOMAIN", 1), ("REFUSED", 1)]);
}

#[test]
fn mutated_queries_yield_parsable_responses() {
    let names = names();
    let mut question = question("_web._tcp.web", RecordType::SRV);
    question.edns = Some(wire::edns(true));
    let sound = question.to_vec().expect("a message");
    let changes = prop::collection::vec((0..sound.len(), any::<u8>()), 0..4);
    proptest!(|(changes in changes, length in 0..4 * sound.len())| {
        let mut bytes = sound.clone();
        changes.into_iter().for_each(|(at, byte)| bytes[at] = byte);
        bytes.truncate(length);
        if let Some(answer) = say(&names, &bytes, Transport::Udp) {
            prop_assert!(Message::from_vec(&answer).is_ok(), "{answer:?}");
        }
    });
}

/// Forwarded and cached answers are encoded in the same way as those behind an alias.
#[test]
fn addresses_behind_an_alias_rotate_and_the_alias_stays_first() {
    let (names, mut question) = (names(), question("to-many", RecordType::A));
    let first = |id| {
        question.metadata.id = id;
        let bytes = say(&names, &question.to_vec().ok()?, Transport::Tcp)?;
        let answers = Message::from_vec(&bytes).ok()?.answers;
        assert_eq!(answers[0].record_type(), RecordType::CNAME);
        answers[1].data.ip_addr()
    };
    let firsts: std::collections::BTreeSet<IpAddr> = (0..10).filter_map(first).collect();
    assert_eq!(firsts.len(), 10);
}

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

const REDIS: &str = "redis.default.svc.cluster.local";
const DB: &str = "db.default.svc.cluster.local";
const SRV: QueryType = QueryType::Servers(100);

fn v4(last: u8) -> IpAddr {
    IpAddr::from([10, 96, 0, last])
}

fn v6(last: u16) -> IpAddr {
    IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, last])
}

fn port(name: &str, port: u16) -> Port {
    Port { name: name.to_owned(), protocol: "tcp", port }
}

fn redis() -> Service {
    Service {
        namespace: "default".to_owned(),
        name: "redis".to_owned(),
        kind: ServiceKind::Cluster(vec![v4(7)]),
        ports: vec![port("redis", 6379)],
        backends: Vec::new(),
    }
}

fn headless(backends: Vec<Backend>) -> Service {
    Service { kind: ServiceKind::Headless, name: "db".to_owned(), backends, ..redis() }
}

fn backend(address: IpAddr, hostname: Option<&str>) -> Backend {
    Backend { address, hostname: hostname.map(str::to_owned), ports: [port("redis", 7000)].into() }
}

fn zone(services: &[Service]) -> Zone {
    let mut zone = Zone::new("cluster.local", &[v4(10)]);
    services.iter().for_each(|service| zone.replace(service.clone()));
    zone.set_synced();
    zone
}

fn found(addresses: &[IpAddr]) -> Answer<'static> {
    Answer::Addresses(addresses.to_vec().into())
}

fn called(name: &str) -> Answer<'static> {
    Answer::Records(vec![RecordData::Pointer(name.to_owned())])
}

fn server(port: u16, target: &str, addresses: &[IpAddr]) -> RecordData {
    RecordData::Server { port, target: target.to_owned(), addresses: addresses.into() }
}

#[test]
fn service_has_address_srv_and_ptr_records() {
    let zone = zone(&[redis()]);
    assert_eq!(zone.lookup(REDIS, QueryType::V4), found(&[v4(7)]));
    assert_eq!(zone.lookup(REDIS, QueryType::V6), Answer::NoData);
    let servers = Answer::Records(vec![server(6379, REDIS, &[v4(7)])]);
    assert_eq!(zone.lookup(&format!("_redis._tcp.{REDIS}"), SRV), servers);
    assert_eq!(zone.lookup(REDIS, SRV), servers);
    assert_eq!(zone.lookup("7.0.96.10.in-addr.arpa", QueryType::Pointer), called(REDIS));
}

#[test]
fn dual_stack_service_has_records_for_both_families() {
    let both = Service { kind: ServiceKind::Cluster(vec![v6(0x1a), v4(7)]), ..redis() };
    let pods = vec![backend(v6(0), None), backend(v6(1), Some("a")), backend(v4(1), Some("a"))];
    let zone = zone(&[both, headless(pods)]);
    assert_eq!(zone.lookup(REDIS, QueryType::V4), found(&[v4(7)]));
    assert_eq!(zone.lookup(REDIS, QueryType::V6), found(&[v6(0x1a)]));
    let back = format!("a.1.{}0.0.d.f.ip6.arpa", "0.".repeat(26));
    assert_eq!(zone.lookup(&back, QueryType::Pointer), called(REDIS));
    assert_eq!(zone.lookup(&format!("fd00--0.{DB}"), QueryType::V6), found(&[v6(0)]));
    assert_eq!(zone.lookup("fd00--9.a.pod.cluster.local", QueryType::V6), found(&[v6(9)]));
    let servers = vec![
        server(7000, &format!("fd00--0.{DB}"), &[v6(0)]),
        server(7000, &format!("a.{DB}"), &[v4(1), v6(1)]),
    ];
    assert_eq!(zone.lookup(&format!("_redis._tcp.{DB}"), SRV), Answer::Records(servers));
}

#[test]
fn lookup_distinguishes_nxdomain_nodata_and_external() {
    let zone = zone(&[redis(), headless(Vec::new())]);
    let ask = |name: &str| zone.lookup(&format!("{name}cluster.local"), QueryType::V4);
    for absent in [
        "nobody.default.svc.",
        "db.default.svc.",
        "other.svc.",
        "redis.",
        "redis.default.",
        "x.redis.default.svc.",
        "_udp.redis.default.svc.",
        "_web._tcp.redis.default.svc.",
        "x._redis._tcp.redis.default.svc.",
        "x.dns-version.",
        "redis.default.svc.cluster.local.default.svc.",
    ] {
        assert_eq!(ask(absent), Answer::NoSuchName, "{absent}");
    }
    for inner in [
        "",
        "svc.",
        "default.svc.",
        "_tcp.redis.default.svc.",
        "_redis._tcp.redis.default.svc.",
        "pod.",
        "default.pod.",
        "dns.",
        "dns-version.",
    ] {
        assert_eq!(ask(inner), Answer::NoData, "{inner}");
    }
    for other in ["example.org", "notcluster.local", "1.0.0.127.in-addr.arpa", ""] {
        assert_eq!(zone.lookup(other, QueryType::V4), Answer::OutOfZone, "{other}");
    }
}

#[test]
fn headless_service_resolves_to_endpoints() {
    let zone = zone(&[headless(vec![backend(v4(1), Some("db-0")), backend(v4(2), None)])]);
    let (named, unnamed) = (format!("db-0.{DB}"), format!("10-96-0-2.{DB}"));
    assert_eq!(zone.lookup(DB, QueryType::V4), found(&[v4(1), v4(2)]));
    assert_eq!(zone.lookup(&named, QueryType::V4), found(&[v4(1)]));
    assert_eq!(zone.lookup(&unnamed, QueryType::V4), found(&[v4(2)]));
    assert_eq!(zone.lookup(&format!("10-96-0-3.{DB}"), QueryType::V4), Answer::NoSuchName);
    assert_eq!(zone.lookup("1.0.96.10.in-addr.arpa", QueryType::Pointer), called(&named));
    assert_eq!(zone.lookup("2.0.96.10.in-addr.arpa", QueryType::Pointer), called(&unnamed));
    let servers = vec![server(7000, &unnamed, &[v4(2)]), server(7000, &named, &[v4(1)])];
    let name = format!("_redis._tcp.{DB}");
    assert_eq!(zone.lookup(&name, QueryType::Servers(1)), Answer::Records(servers[..1].to_vec()));
    assert_eq!(zone.lookup(&name, SRV), Answer::Records(servers));
}

#[test]
fn cluster_ip_service_has_endpoint_hostnames() {
    let zone = zone(&[Service { backends: vec![backend(v4(1), Some("r-0"))], ..redis() }]);
    assert_eq!(zone.lookup(REDIS, QueryType::V4), found(&[v4(7)]));
    assert_eq!(zone.lookup(&format!("r-0.{REDIS}"), QueryType::V4), found(&[v4(1)]));
}

#[test]
fn external_name_is_a_cname_for_every_query_type() {
    let zone =
        zone(&[Service { kind: ServiceKind::External("Example.org.".to_owned()), ..redis() }]);
    for kind in [QueryType::V4, QueryType::V6, SRV] {
        assert_eq!(zone.lookup(REDIS, kind), Answer::Alias("example.org".into()));
    }
}

#[test]
fn dashed_pod_names_resolve() {
    let zone = zone(&[]);
    assert_eq!(zone.lookup("10-96-0-9.default.pod.cluster.local", QueryType::V4), found(&[v4(9)]));
    for wrong in ["x.default", "10-96-0.default", "10-96-0-9.a.default"] {
        let name = format!("{wrong}.pod.cluster.local");
        assert_eq!(zone.lookup(&name, QueryType::V4), Answer::NoSuchName, "{wrong}");
    }
}

#[test]
fn reverse_lookups_in_cluster_cidrs_are_not_forwarded() {
    let mut zone = zone(&[]);
    zone.set_ranges(vec![(v4(0), 24)]);
    assert_eq!(zone.lookup("255.0.96.10.in-addr.arpa", QueryType::Pointer), Answer::NoSuchName);
    assert_eq!(zone.lookup("0.1.96.10.in-addr.arpa", QueryType::Pointer), Answer::OutOfZone);
}

#[test]
fn zone_publishes_schema_version_and_nameserver() {
    let zone = zone(&[]);
    let version = Answer::Records(vec![RecordData::Text("1.1.0")]);
    assert_eq!(zone.lookup("dns-version.cluster.local", QueryType::Text), version);
    let server = Answer::Records(vec![RecordData::NameServer("ns.dns.cluster.local".to_owned())]);
    assert_eq!(zone.lookup("cluster.local", QueryType::NameServer), server);
    assert_eq!(zone.lookup("ns.dns.cluster.local", QueryType::V4), found(&[v4(10)]));
}

#[test]
fn unsynced_zone_returns_no_nxdomain() {
    let mut zone = Zone::new("cluster.local", &[]);
    zone.replace(redis());
    assert_eq!(zone.lookup(REDIS, QueryType::V4), found(&[v4(7)]));
    assert_eq!(zone.lookup(DB, QueryType::V4), Answer::NotKnownYet);
}

fn services() -> impl Strategy<Value = Service> {
    let backend = (0u8..5, prop::option::of("[a-c]"))
        .prop_map(|(last, hostname)| backend(v4(last), hostname.as_deref()));
    let kind = prop_oneof![
        prop::collection::vec((0u8..5).prop_map(v4), 0..3).prop_map(ServiceKind::Cluster),
        Just(ServiceKind::Headless),
        "[a-c]\\.org".prop_map(ServiceKind::External),
    ];
    ("[a-b]", "[a-c]", kind, prop::collection::vec(backend, 0..4)).prop_map(
        |(namespace, name, kind, backends)| Service { namespace, name, kind, backends, ..redis() },
    )
}

proptest! {
    #[test]
    fn zone_depends_only_on_latest_service_state(history in prop::collection::vec((services(), any::<bool>()), 0..12)) {
        let (mut lived, mut last) = (zone(&[]), BTreeMap::new());
        for (service, keep) in history {
            let id = (service.namespace.clone(), service.name.clone());
            lived.replace(service.clone());
            last.insert(id.clone(), service);
            if !keep {
                lived.remove(&id.0, &id.1);
                last.remove(&id);
            }
        }
        prop_assert_eq!(lived, zone(&last.into_values().collect::<Vec<_>>()));
    }

    #[test]
    fn names_below_a_nonexistent_name_are_nxdomain_too(
        all in prop::collection::vec(services(), 0..6),
        name in r"(_redis\.)?((_tcp|[a-c]|10-96-0-[0-4])\.)?([a-c]\.)?([ab]\.)?(svc|pod)\.cluster\.local",
    ) {
        let zone = zone(&all);
        let above = name.split_once('.').map_or("", |(_, above)| above);
        if zone.lookup(above, QueryType::V4) == Answer::NoSuchName {
            prop_assert_eq!(zone.lookup(&name, QueryType::V4), Answer::NoSuchName);
        }
    }
}

#[test]
fn unnamed_port_has_an_srv_record_only_at_the_services_name() {
    let zone = zone(&[Service { ports: vec![port("", 6379)], ..redis() }]);
    assert_eq!(zone.lookup(REDIS, SRV), Answer::Records(vec![server(6379, REDIS, &[v4(7)])]));
    for prefix in ["_._tcp", "_tcp"] {
        assert_eq!(zone.lookup(&format!("{prefix}.{REDIS}"), SRV), Answer::NoSuchName);
    }
}

#[test]
fn alias_resolves_only_in_its_namespace_and_hides_no_service() {
    let mut zone = zone(&[redis(), headless(vec![backend(v4(1), None)])]);
    let aliases = ["My_DB", "db.example.org", "redis", "web.other", "web.other.svc.cluster.local."];
    zone.set_aliases("default", "db", &aliases.map(str::to_owned));
    let lookup = |name| zone.lookup(name, QueryType::V4);
    assert_eq!(lookup("my_db.default.svc.cluster.local"), found(&[v4(1)]));
    assert_eq!(lookup("db.example.org.default.svc.cluster.local"), found(&[v4(1)]));
    assert_eq!(lookup(REDIS), found(&[v4(7)]));
    assert_eq!(lookup("my_db.other.svc.cluster.local"), Answer::NoSuchName);
    assert_eq!(lookup("web.other.svc.cluster.local"), Answer::NoSuchName);
    assert_eq!(lookup("db.example.org"), Answer::OutOfZone);
}

#[test]
fn shared_alias_has_the_addresses_of_the_services_that_still_have_it() {
    const BOTH: &str = "both.default.svc.cluster.local";
    let mut zone = zone(&[redis(), headless(vec![backend(v4(1), None)])]);
    let before = zone.clone();
    zone.set_aliases("default", "db", &["both".to_owned()]);
    zone.set_aliases("default", "redis", &["both".to_owned()]);
    assert_eq!(zone.lookup(BOTH, QueryType::V4), found(&[v4(1), v4(7)]));
    zone.set_aliases("default", "db", &[]);
    assert_eq!(zone.lookup(BOTH, QueryType::V4), found(&[v4(7)]));
    zone.set_aliases("default", "redis", &[]);
    assert_eq!(zone, before);
}

#[test]
fn alias_on_a_network_resolves_only_for_namespaces_that_accept_each_other() {
    let member = |is_admitted, peers: &[&str]| {
        Some(Membership {
            is_admitted,
            peers: peers.iter().map(|peer| (*peer).to_owned()).collect(),
        })
    };
    for (owner, client, resolves) in [
        (member(true, &[]), member(true, &[]), true),
        (member(false, &["proxy"]), member(false, &["default"]), true),
        (member(true, &["proxy"]), member(false, &["default"]), true),
        (member(true, &[]), member(false, &["default"]), false),
        (member(false, &["proxy"]), member(true, &[]), false),
        (member(true, &["proxy"]), None, false),
    ] {
        let mut zone = zone(&[redis()]);
        zone.set_aliases("default", "redis", &["cache.front".to_owned(), "cache.back".to_owned()]);
        zone.set_membership("default", "front", owner);
        zone.set_membership("proxy", "front", client);
        let lookup = |name| zone.lookup(name, QueryType::V4);
        let expected = if resolves { found(&[v4(7)]) } else { Answer::NoSuchName };
        assert_eq!(lookup("cache.front.proxy.svc.cluster.local"), expected);
        assert_eq!(lookup("cache.back.proxy.svc.cluster.local"), Answer::NoSuchName);
    }
}

//! Cluster DNS tests, from stored objects to lookups by a resolver with a pod's search path.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU64, Ordering};

use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::rr::RecordType::{self, A, AAAA, CNAME, PTR, SRV};
use hickory_resolver::{Resolver, TokioResolver};
use podium_dns::process::{ControlClient, serve_control};
use podium_dns::{DnsResolver, Server, Zone};
use podium_store::{EphemeralStore, Operation, Transaction, TransactionId};
use podium_types::GroupResource;
use serde_json::json;
use tokio::time::Instant;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);
const DOMAIN: &str = "cluster.local";
const ABSENT: &str = "Non-Existent Domain";

struct Node {
    store: Arc<EphemeralStore>,
    writes: AtomicU64,
    address: SocketAddr,
    /// One UDP resolver and one TCP resolver.
    resolvers: [TokioResolver; 2],
}

impl Node {
    async fn start(domain: &str) -> Self {
        let store = Arc::new(EphemeralStore::default());
        let names = DnsResolver::new(Zone::new(domain, &[]), Arc::default());
        let pods = "10.244.0.0/16".parse().expect("a range");
        let (parent, child) = tokio::net::UnixStream::pair().expect("a socket pair");
        tokio::spawn(serve_control(names.clone(), child));
        let mut process =
            DnsProcess { connection: ControlClient::new(parent), report: watch::Sender::default() };
        let handle = store.clone();
        tokio::spawn(async move {
            sync_zone(handle, &mut process, pods, watch::channel(Vec::new()).1).await
        });
        let address = loop {
            // The same port must be free for UDP and TCP.
            let free = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0));
            let address = free.and_then(|socket| socket.local_addr()).expect("a free port");
            if let Ok(server) = Server::bind(&[address], names.clone()).await {
                tokio::spawn(server.run());
                break address;
            }
        };
        let ways = [ConnectionConfig::udp(), ConnectionConfig::tcp()];
        let resolvers = ways.map(|transport| resolver(address, transport));
        Self { store, writes: AtomicU64::new(1), address, resolvers }
    }

    /// Writes an object, or deletes it if the value is null.
    async fn put(&self, resource: GroupResource, namespace: &str, name: &str, object: Value) {
        let key = ObjectKey::new(resource, namespace, name).storage_key().into();
        let operations = vec![match object {
            Value::Null => Operation::Delete { key },
            object => Operation::Put { key, value: object.to_string().into() },
        }];
        let id = TransactionId(self.writes.fetch_add(1, Ordering::Relaxed).into());
        let transaction = Transaction { id, guards: Vec::new(), operations };
        self.store.transact(transaction).await.expect("written");
    }

    async fn service(&self, name: &str, mut spec: Value) {
        spec["ports"] = json!([{"name": "http", "port": 80, "protocol": "TCP"}]);
        self.put(resources::SERVICES, "shop", name, json!({"spec": spec})).await;
    }

    async fn slice(&self, name: &str, service: &str, endpoints: Value) {
        let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": service}},
            "endpoints": endpoints, "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}]});
        self.put(resources::ENDPOINT_SLICES, "shop", name, slice).await;
    }

    /// Waits until a lookup returns the expected sorted record data or response code.
    async fn finds(&self, name: &str, kind: RecordType, expected: &[&str]) {
        let deadline = Instant::now() + TIMEOUT;
        for resolver in &self.resolvers {
            loop {
                let found = look_up(resolver, name, kind).await;
                if found == expected {
                    break;
                }
                assert!(Instant::now() < deadline, "{name} {kind}: {found:?}, not {expected:?}");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
}

fn resolver(server: SocketAddr, mut transport: ConnectionConfig) -> TokioResolver {
    transport.port = server.port();
    let server = NameServerConfig::new(server.ip(), true, vec![transport]);
    let mut config = ResolverConfig::from_name_servers(vec![server]);
    for domain in ["shop.svc.cluster.local.", "svc.cluster.local.", "cluster.local."] {
        config.add_search(domain.parse().expect("a name"));
    }
    let mut builder = Resolver::builder_with_config(config, TokioRuntimeProvider::default());
    let options = builder.options_mut();
    (options.cache_size, options.ndots) = (0, 5);
    builder.build().expect("a resolver")
}

async fn look_up(resolver: &TokioResolver, name: &str, kind: RecordType) -> Vec<String> {
    resolver.clear_cache();
    let mut found = match resolver.lookup(name, kind).await {
        Ok(found) => {
            let asked = found.answers().iter().filter(|it| it.record_type() == kind);
            asked.map(|it| it.data.to_string()).collect()
        }
        Err(NetError::Dns(DnsError::NoRecordsFound(none))) => vec![none.response_code.to_string()],
        Err(NetError::Dns(DnsError::ResponseCode(code))) => vec![code.to_string()],
        Err(other) => vec![other.to_string()],
    };
    found.sort();
    found
}

#[tokio::test]
async fn services_resolve_by_fqdn_and_short_name_with_srv_and_ptr() {
    let node = Node::start(DOMAIN).await;
    node.service("web", json!({"clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7", "fd00::7"]}))
        .await;
    node.service("db", json!({"clusterIP": "None"})).await;
    node.slice("db-1", "db", json!([{"addresses": ["10.244.0.2"]}])).await;
    for end in ["", ".shop", ".shop.svc", ".shop.svc.cluster.local."] {
        node.finds(&format!("web{end}"), A, &["10.96.0.7"]).await;
        node.finds(&format!("web{end}"), AAAA, &["fd00::7"]).await;
        node.finds(&format!("db{end}"), A, &["10.244.0.2"]).await;
        let (web, db) = (
            "0 100 80 web.shop.svc.cluster.local.",
            "0 100 8080 10-244-0-2.db.shop.svc.cluster.local.",
        );
        node.finds(&format!("_http._tcp.web{end}"), SRV, &[web]).await;
        node.finds(&format!("_http._tcp.db{end}"), SRV, &[db]).await;
    }
    node.finds("7.0.96.10.in-addr.arpa.", PTR, &["web.shop.svc.cluster.local."]).await;
    node.finds("10-244-0-2.shop.pod.cluster.local.", A, &["10.244.0.2"]).await;
    node.put(resources::SERVICES, "shop", "web", Value::Null).await;
    let range = json!({"spec": {"cidrs": ["10.96.0.0/16"]}});
    node.put(resources::SERVICE_CIDRS, "", "kubernetes", range).await;
    node.finds("web.shop.svc.cluster.local.", A, &[ABSENT]).await;
    node.finds("7.0.96.10.in-addr.arpa.", PTR, &[ABSENT]).await;
    node.finds("9.9.244.10.in-addr.arpa.", PTR, &[ABSENT]).await;
}

#[tokio::test]
async fn ready_pods_resolve_by_hostname_and_subdomain() {
    let node = Node::start(DOMAIN).await;
    let pod = |number: u8, ready: bool| json!([{"addresses": [format!("10.244.0.{number}")], "hostname": format!("db-{number}"), "conditions": {"ready": ready}}]);
    node.slice("one", "db", pod(1, true)).await;
    node.slice("two", "db", pod(2, true)).await;
    node.service("db", json!({"clusterIP": "None"})).await;
    node.finds("db", A, &["10.244.0.1", "10.244.0.2"]).await;
    node.finds("db-2.db.shop.svc.cluster.local.", A, &["10.244.0.2"]).await;
    node.finds("2.0.244.10.in-addr.arpa.", PTR, &["db-2.db.shop.svc.cluster.local."]).await;
    node.slice("two", "db", pod(2, false)).await;
    node.finds("db-2.db.shop.svc.cluster.local.", A, &[ABSENT]).await;
    node.finds("db", A, &["10.244.0.1"]).await;
    node.slice("one", "another", pod(1, true)).await;
    node.finds("db.shop.svc.cluster.local.", A, &[ABSENT]).await;
}

#[tokio::test]
async fn external_name_tracks_updates_and_conversion_to_cluster_ip() {
    let node = Node::start(DOMAIN).await;
    for name in ["foo.example.com", "bar.example.com"] {
        node.service("out", json!({"type": "ExternalName", "externalName": name})).await;
        node.finds("out", CNAME, &[&format!("{name}.")]).await;
    }
    node.service("out", json!({"type": "ClusterIP", "clusterIP": "10.96.0.9"})).await;
    node.finds("out", A, &["10.96.0.9"]).await;
}

#[tokio::test]
async fn stub_domain_applies_until_deleted() {
    let (node, corp) = (Node::start(DOMAIN).await, Node::start("corp").await);
    corp.service("www", json!({"clusterIP": "192.0.2.1"})).await;
    let alias = json!({"type": "ExternalName", "externalName": "www.shop.svc.corp"});
    node.service("out", alias).await;
    let stub = json!({"spec": {"nameservers": [corp.address.to_string()]}});
    node.put(resources::STUB_DOMAINS, "", "corp", stub).await;
    node.finds("www.shop.svc.corp.", A, &["192.0.2.1"]).await;
    node.finds("out", A, &["192.0.2.1"]).await;
    node.put(resources::STUB_DOMAINS, "", "corp", Value::Null).await;
    node.finds("www.shop.svc.corp.", A, &["Query Refused"]).await;
}

#[tokio::test]
async fn unsynced_node_returns_servfail_instead_of_nxdomain() {
    let node = Node::start(DOMAIN).await;
    node.finds("db.shop.svc.cluster.local.", A, &["Server Failure"]).await;
    node.service("web", json!({"clusterIP": "10.96.0.7"})).await;
    node.finds("db.shop.svc.cluster.local.", A, &[ABSENT]).await;
}

#[tokio::test]
async fn alias_follows_the_annotation() {
    let node = Node::start(DOMAIN).await;
    let spec = json!({"clusterIP": "10.96.0.7"});
    let metadata = json!({"annotations": {"podium.dev/dns-aliases": "sql, db.example"}});
    node.put(resources::SERVICES, "shop", "db", json!({"metadata": metadata, "spec": spec})).await;
    node.finds("sql", A, &["10.96.0.7"]).await;
    node.finds("db.example", A, &["10.96.0.7"]).await;
    node.service("db", spec).await;
    node.finds("sql.shop.svc.cluster.local.", A, &[ABSENT]).await;
}

#[tokio::test]
async fn alias_of_another_namespace_resolves_while_both_are_admitted_to_its_network() {
    let node = Node::start(DOMAIN).await;
    let annotated = |key: &str, value: &str, address: &str| json!({"metadata": {"annotations": {key: value}}, "spec": {"clusterIP": address}});
    let server = annotated("podium.dev/dns-aliases", "books.network-proxy", "10.96.0.9");
    node.put(resources::SERVICES, "wiki", "server", server).await;
    for namespace in ["shop", "wiki"] {
        let network = annotated("podium.dev/dns-peers", "", "None");
        node.put(resources::SERVICES, namespace, "network-proxy", network).await;
        let admitted = json!({"metadata": {"labels": {"network.podium.dev/proxy": "true"}}});
        node.put(resources::NAMESPACES, "", namespace, admitted).await;
    }
    let name = "books.network-proxy.shop.svc.cluster.local.";
    node.finds(name, A, &["10.96.0.9"]).await;
    node.put(resources::NAMESPACES, "", "wiki", json!({})).await;
    node.finds(name, A, &[ABSENT]).await;
}

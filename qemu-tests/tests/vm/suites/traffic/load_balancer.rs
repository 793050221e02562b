//! LoadBalancer tests: address assignment and failover time, BGP announcements, and external cloud controllers.

mod bird;
mod webhook_outage;

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::links::{machine_name, parse_machine};
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, WAIT_TIMEOUT, blank};
use podium_switch::OutsidePort;
use serde_json::{Value, json};

use self::bird::{Bird, INNER_ASN, OUTER_ASN};

const API: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 200);
const WEB: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 201);
/// Timeout per connection attempt, which bounds the measurement error.
const ATTEMPT: Duration = Duration::from_millis(500);
/// Failover target in seconds, at default timings.
const MOVES_WITHIN: f64 = 5.0;

const WEB_EVERYWHERE: &str = "
apiVersion: podium.dev/v1
kind: AddressPool
metadata: {name: lan}
spec: {addresses: [10.77.0.200-10.77.0.209], apiAddress: 10.77.0.200}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - {name: web, image: busybox, imagePullPolicy: IfNotPresent, command: [httpd, -f]}
";

fn service(policy: &str) -> Value {
    let spec = json!({"type": "LoadBalancer", "externalTrafficPolicy": policy, "selector": {"app": "web"}, "ports": [{"port": 80}]});
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": spec})
}

#[test]
fn an_address_outlives_its_node() -> anyhow::Result<()> {
    let mut options = blank("traffic-balancer")?;
    options.machines = 3;
    let mut rig = Rig::boot(&options)?;
    let factor = f64::from(rig.cluster.accelerator().0.timings_factor());
    rig.apply(WEB_EVERYWHERE)?;
    rig.kubectl.run(&["rollout", "status", "daemonset/web", POD_LIMIT])?;
    let web = rig.cluster.switch().forward(0, SocketAddrV4::new(WEB, 80))?;
    an_address_is_given(&mut rig, web)?;

    let drained = machine_name(announcer(&mut rig, WEB)?);
    rig.kubectl.run(&["cordon", &drained])?;
    rig.until("another announcer", |rig| {
        Ok((machine_name(announcer(rig, WEB)?) != drained).then_some(()))
    })?;
    rig.kubectl.run(&["uncordon", &drained])?;

    let (victim, leader) = (announcer(&mut rig, WEB)?, rig.leader()?);
    let began = Instant::now();
    rig.cluster.machine(victim).cut_power()?;
    let seconds = answered_after(web, began)?;
    let (real, which) = (seconds / factor, if victim == leader { "the leader" } else { "a voter" });
    println!(
        "address failover after a power cut of {which}: {seconds:.1} s at timing factor {factor}"
    );
    ensure!(victim == leader || real <= MOVES_WITHIN, "the address has moved too late");
    rig.cluster.power_on()?;
    rig.wait_for_ready(&[0, 1, 2])?;
    the_api_outlives_its_machine(&mut rig, factor)?;
    an_address_outlives_the_quorum(&mut rig, web, factor)
}

fn an_address_is_given(rig: &mut Rig, web: SocketAddr) -> anyhow::Result<()> {
    let (path, mut session) =
        ("/api/v1/namespaces/default/services", rig.cluster.api()?.session()?);
    let began = Instant::now();
    let mut made = session.request("POST", path, &service("Local"))?.json()?;
    while made["status"]["loadBalancer"]["ingress"][0]["ip"] != WEB.to_string() {
        ensure!(began.elapsed() < WAIT_TIMEOUT, "no address is given: {made}");
        made = session.request("GET", &format!("{path}/web"), &Value::Null)?.json()?;
    }
    let given = began.elapsed().as_secs_f64();
    let answered = answered_after(web, began)?;
    println!(
        "from the request to an address: {given:.2} s; to an answer from outside: {answered:.2} s (no timer is part of these)"
    );
    Ok(())
}

fn the_api_outlives_its_machine(rig: &mut Rig, factor: f64) -> anyhow::Result<()> {
    let outside = rig.cluster.switch().forward(0, SocketAddrV4::new(API, 6443))?;
    let (server, name) =
        (format!("--server=https://{outside}"), format!("--tls-server-name={API}"));
    let ask =
        [&*server, &name, "--request-timeout=2s", "get", "--raw", "/api/v1/namespaces/default"];
    let answers = |rig: &mut Rig| rig.kubectl.run(&ask).map(|_| Some(()));
    rig.until("the API at its address", answers)?;
    rig.until("no taint", |rig| {
        Ok(rig.list("/api/v1/nodes")?.iter().all(|it| it["spec"]["taints"].is_null()).then_some(()))
    })?;
    let (victim, began) = (announcer(rig, API)?, Instant::now());
    rig.cluster.machine(victim).cut_power()?;
    rig.until("the API at its address again", answers)?;
    let seconds = began.elapsed().as_secs_f64();
    println!("API address failover: {seconds:.1} s at timing factor {factor}");
    Ok(())
}

/// With two machines left, powers off the one that does not announce the address.
fn an_address_outlives_the_quorum(
    rig: &mut Rig,
    web: SocketAddr,
    factor: f64,
) -> anyhow::Result<()> {
    answered_after(web, Instant::now())?;
    let last = announcer(rig, WEB)?;
    for other in rig.cluster.on().into_iter().filter(|it| *it != last) {
        rig.cluster.machine(other).cut_power()?;
    }
    // Longer than both the node's pause and the host's ARP cache lifetime.
    let (began, longest) = (Instant::now(), Duration::from_secs_f64((15.0 * factor).max(70.0)));
    while began.elapsed() < longest {
        answered_after(web, began)?;
        std::thread::park_timeout(ATTEMPT);
    }
    println!(
        "without a quorum the address is still answered after {:.0} s",
        began.elapsed().as_secs_f64()
    );
    Ok(())
}

fn announcer(rig: &mut Rig, address: Ipv4Addr) -> anyhow::Result<u16> {
    rig.until("an announcer", |rig| {
        let given =
            rig.cluster.api()?.get(&format!("/apis/podium.dev/v1/announcements/{address}"))?;
        given.json()?["spec"]["nodes"][0].as_str().map(parse_machine).transpose()
    })
}

/// Returns the seconds from `began` until a web server responds on a new connection.
fn answered_after(server: SocketAddr, began: Instant) -> anyhow::Result<f64> {
    let attempt = || {
        let mut stream = TcpStream::connect(server)?;
        stream.set_read_timeout(Some(ATTEMPT))?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        stream.read_exact(&mut [0; 4])
    };
    while let Err(error) = attempt() {
        ensure!(began.elapsed() < WAIT_TIMEOUT, "no response from the pool's address: {error}");
        std::thread::park_timeout(ATTEMPT / 10);
    }
    Ok(began.elapsed().as_secs_f64())
}

#[test]
fn a_node_in_a_cloud_with_a_router() -> anyhow::Result<()> {
    let bird = Bird::start()?;
    let mut options = blank("traffic-cloud")?;
    options
        .outside_ports
        .push(OutsidePort { port: 179, target: (Ipv4Addr::LOCALHOST, bird.port).into() });
    options.edit_config = |config| {
        config.cluster.cloud_provider = Some("external".to_owned());
        config.cluster.api_names = vec!["api.example.com".to_owned()];
    };
    let mut rig = Rig::boot(&options)?;
    rig.kubectl.run(&["--tls-server-name=api.example.com", "get", "--raw", "/readyz"])?;
    a_cloud_completes_the_node(&mut rig)?;

    let own = |kind: &str, spec: Value| json!({"apiVersion": "podium.dev/v1", "kind": kind, "metadata": {"name": "rack"}, "spec": spec});
    let router = json!({"address": "10.77.0.1", "peerASN": INNER_ASN, "localASN": OUTER_ASN, "holdSeconds": 30});
    let pool =
        json!({"addresses": ["203.0.113.0/24"], "announce": "BGP", "communities": ["64512:7"]});
    for object in [own("BGPPeer", router), own("AddressPool", pool), service("Cluster")] {
        rig.apply(&object.to_string())?;
    }
    let next_hop = format!("next_hop: {}", rig.cluster.address(0));
    bird.wait(&["203.0.113.1/32", "(64512,7)", &next_hop], &[])?;
    let sessions = rig.kubectl.run(&["get", "bgppeers"])?;
    ensure!(sessions.contains("1/1"), "{sessions}");
    rig.kubectl.run(&["delete", "service", "web"])?;
    bird.wait(&[], &["203.0.113.1/32"])
}

/// Replays the API calls of a cloud controller manager's node controller.
fn a_cloud_completes_the_node(rig: &mut Rig) -> anyhow::Result<()> {
    let node = |rig: &mut Rig| rig.list("/api/v1/nodes")?.pop().context("there is no Node");
    let (new, own) = (node(rig)?, rig.cluster.address(0).to_string());
    let waits = new["spec"]["taints"]
        .to_string()
        .contains("node.cloudprovider.kubernetes.io/uninitialized")
        && new["spec"]["providerID"].is_null()
        && new["metadata"]["annotations"]["alpha.kubernetes.io/provided-node-ip"] == own;
    ensure!(waits, "the Node does not wait for its cloud: {new}");
    let (spec, zone) =
        (json!({"providerID": "example:///i-1", "taints": null}), "topology.kubernetes.io/zone");
    let patch = json!({"metadata": {"labels": {zone: "a"}}, "spec": spec});
    rig.kubectl.run(&["patch", "node", "n1", "--type=merge", "-p", &patch.to_string()])?;
    let addresses = json!([{"type": "InternalIP", "address": own}, {"type": "ExternalIP", "address": "198.51.100.5"}]);
    // The node owns the version field, so its correction shows that the node has updated its status.
    let patch = json!({"status": {"addresses": addresses, "nodeInfo": {"kubeletVersion": "v0"}}});
    rig.kubectl.run(&[
        "patch",
        "node",
        "n1",
        "--subresource=status",
        "--type=merge",
        "-p",
        &patch.to_string(),
    ])?;
    let later = rig.until("the node to write its status", |rig| {
        Ok(Some(node(rig)?).filter(|it| it["status"]["nodeInfo"]["kubeletVersion"] != "v0"))
    })?;
    let stays = later["status"]["addresses"] == addresses
        && later["spec"]["providerID"] == "example:///i-1"
        && later["metadata"]["labels"][zone] == "a"
        && !later["spec"]["taints"].to_string().contains("uninitialized");
    ensure!(stays, "the node overwrote the cloud controller's fields: {later}");
    Ok(())
}

//! Tests of the node firewall, and of how NetworkPolicies apply to the node itself.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;

use podium_dataplane::network_policy::DropReason;
use podium_dataplane::overlay::{OverlayMode, VXLAN_PORT};
use podium_dataplane::{Endpoint, Protocol, ServiceAddress, ServiceTable};
use podium_link::Cidr;
use podium_network_policy::{Labels, METADATA_LABEL};
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use serde_json::{Value, json};

use crate::changes::{named, only_from};
use crate::lan::{
    API_PORT, DNS, DNS_USER, EXTERNAL_HOST, GATEWAY_USER, Lan, NODE_EXTERNAL_IP, Node, both,
    configure, listen, machine, send,
};
use crate::namespace::Namespace;

const SERVICE: [u8; 4] = [10, 96, 0, 50];

/// Returns whether a TCP connection is established.
pub(crate) fn connects(lan: &Lan, from: &Namespace, to: &Namespace, server: SocketAddr) -> bool {
    let listener = to
        .run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, crate::lan::listening_port(server))))
        .expect("listen");
    listener.set_nonblocking(true).expect("without waiting");
    let family = if server.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let client = from
        .run(|| rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::NONBLOCK, None));
    let client = TcpStream::from(client.expect("a socket"));
    let _under_way = rustix::net::connect(&client, &server);
    (0..3).for_each(|_| lan.settle());
    listener.accept().is_ok()
}

/// Makes the first node forward port 80 of these addresses to the first pod.
fn publish(lan: &mut Lan, addresses: &[[u8; 4]]) {
    let row = |(address, pod): (IpAddr, IpAddr)| {
        (
            ServiceAddress { address, protocol: Protocol::Udp, port: 80 },
            [Endpoint { address: pod, port: 80 }].into_iter().collect(),
        )
    };
    let table: ServiceTable = addresses
        .iter()
        .flat_map(|it| both(*it).into_iter().zip(lan.pods[0].addresses))
        .map(row)
        .collect();
    let Node { namespace, dataplane, .. } = &mut lan.nodes[0];
    namespace.run(|| dataplane.apply_services(&table)).expect("services");
}

/// Sends datagrams to a pod as a user of each node, and returns the sources of those that arrive.
pub(crate) fn arrives_from_user(lan: &Lan, user: u32, pod: usize, port: u16) -> Vec<IpAddr> {
    let server = listen(&lan.pods[pod].namespace, port);
    for node in &lan.nodes {
        node.namespace.run(|| {
            rustix::thread::set_thread_uid(rustix::thread::Uid::from_raw(user))
                .expect("another user");
            let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).expect("bind");
            for address in lan.pods[pod].addresses {
                // A packet dropped by the local kernel makes the send fail.
                let _ = socket.send_to(&[0], (address, port));
            }
        });
    }
    lan.arrived(&server)
}

fn egress(rules: &Value) -> Value {
    json!({"policyTypes": ["Egress"], "egress": rules})
}

#[test]
fn external_host_reaches_published_ports_but_no_pod_or_cluster_ip() {
    let mut lan = Lan::new();
    publish(&mut lan, &[SERVICE, NODE_EXTERNAL_IP]);
    let reaches =
        |lan: &Lan, address| lan.passes(&lan.external_host, &lan.pods[0].namespace, address, 80);
    for (family, stranger) in both(EXTERNAL_HOST).into_iter().enumerate() {
        for address in [lan.pods[0].addresses[family], both(SERVICE)[family]] {
            assert!(!reaches(&lan, address), "{address}");
            assert!(lan.nodes[0].has_dropped(stranger, address, 80, DropReason::Stranger));
        }
        assert!(reaches(&lan, both(NODE_EXTERNAL_IP)[family]));
    }
    assert!(!lan.passes(&lan.external_host, &lan.nodes[0].namespace, DNS.into(), 53));
    // Policies see the original source address of traffic to a published port.
    lan.enforce(&only_from(&json!([{"ipBlock": {"cidr": "192.0.2.0/24"}}])));
    assert_eq!(both(NODE_EXTERNAL_IP).map(|it| reaches(&lan, it)), [true, false]);
}

#[test]
fn policies_apply_to_service_endpoints_and_allow_hairpin_traffic() {
    let mut lan = Lan::new();
    publish(&mut lan, &[SERVICE]);
    lan.enforce(&only_from(&named("pod1")));
    for address in both(SERVICE) {
        let reach = [0, 1, 2]
            .map(|from| lan.passes(&lan.pods[from].namespace, &lan.pods[0].namespace, address, 80));
        assert_eq!(reach, [true, true, false], "{address}");
    }
}

#[test]
fn pod_cannot_spoof_its_source_address() {
    let lan = Lan::new();
    let (spoofer, server) = (&lan.pods[2].namespace, listen(&lan.pods[0].namespace, 80));
    for (stolen, to) in [lan.pods[1].addresses, both([198, 51, 100, 1])]
        .concat()
        .into_iter()
        .zip(lan.pods[0].addresses.repeat(2))
    {
        spoofer.run(|| configure("eth0", &[Cidr::new(stolen, 128)]));
        send(&spoofer.run(|| UdpSocket::bind((stolen, 0))).expect("bind"), to, 80);
        assert_eq!(lan.arrived(&server), [] as [IpAddr; 0]);
        assert!(lan.nodes[0].has_dropped(stolen, to, 80, DropReason::Source));
    }
}

#[test]
fn vxlan_is_accepted_only_from_nodes_and_pod_traffic_only_via_tunnel() {
    let mut lan = Lan::new();
    lan.nodes.iter_mut().for_each(|node| node.surroundings.overlay = OverlayMode::Vxlan);
    lan.program();
    let node = &lan.nodes[0].namespace;
    for address in both(machine(0)) {
        // The last sender's packets would arrive with its node's address.
        let senders = [
            &lan.nodes[1].namespace,
            &lan.external_host,
            &lan.pods[0].namespace,
            &lan.pods[3].namespace,
        ];
        assert_eq!(
            senders.map(|from| lan.passes(from, node, address, VXLAN_PORT)),
            [true, false, false, false]
        );
    }
    assert!(!lan.passes(
        &lan.pods[3].namespace,
        &lan.pods[0].namespace,
        lan.pods[0].addresses[0],
        80
    ));
}

#[test]
fn pod_traffic_uses_only_the_tunnel_and_tunnel_does_not_loop() {
    let mut lan = Lan::new();
    // The node keeps its LAN routes, as it would after a rogue route advertisement.
    lan.nodes[0].surroundings.overlay = OverlayMode::Vxlan;
    lan.program();
    let (node, near, far) = (&lan.nodes[0].namespace, &lan.pods[0], &lan.pods[3]);
    for address in far.addresses {
        assert!(!lan.passes(&near.namespace, &far.namespace, address, 80));
    }
    for address in near.addresses {
        assert!(lan.passes(node, &near.namespace, address, 80));
        // A packet dropped by the local kernel makes the send fail.
        assert!(listen(node, VXLAN_PORT).send_to(&[0], (address, 80)).is_err());
    }
}

#[test]
fn cloud_metadata_is_limited_to_nodes_and_labelled_namespaces() {
    let mut lan = Lan::new();
    for service in ["169.254.169.254", "fd00:ec2::254"] {
        let service: IpAddr = service.parse().expect("an address");
        lan.add_external_address(service);
        let asks = |lan: &Lan, from, port| {
            connects(lan, from, &lan.external_host, SocketAddr::new(service, port))
        };
        assert!(asks(&lan, &lan.nodes[0].namespace, 80));
        assert_eq!([80, 53].map(|port| asks(&lan, &lan.pods[0].namespace, port)), [false, true]);
    }
    lan.namespaces
        .insert("one".into(), Arc::new(Labels::from([(METADATA_LABEL.into(), "allow".into())])));
    lan.program();
    let asks = |pod: usize| {
        connects(
            &lan,
            &lan.pods[pod].namespace,
            &lan.external_host,
            ([169, 254, 169, 254], 80).into(),
        )
    };
    assert_eq!([asks(0), asks(2)], [true, false]);
}

#[test]
fn volume_replicas_are_reachable_from_nodes_but_not_pods() {
    let lan = Lan::new();
    let (pod, other) = (&lan.pods[0], &lan.pods[2]);
    for (number, node) in lan.nodes.iter().enumerate() {
        let address = podium_dataplane::node_address(node.surroundings.node_pods[0]);
        let asks = |from, port| connects(&lan, from, &node.namespace, (address, port).into());
        assert_eq!([4420, 4421].map(|port| asks(&pod.namespace, port)), [false, true]);
        assert!(asks(&lan.nodes[1 - number].namespace, 4420));
    }
    assert!(connects(&lan, &pod.namespace, &other.namespace, (other.addresses[0], 4420).into()));
}

#[test]
fn standard_dns_and_api_egress_rules_allow_the_local_node() {
    let mut lan = Lan::new();
    let system = json!({"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}});
    let kube_dns = json!({"namespaceSelector": system, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}});
    let all_except =
        |range: &str| json!({"to": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": [range]}}]});
    for (rule, udp, tcp, api) in [
        (json!({"to": [kube_dns], "ports": [{"protocol": "UDP", "port": 53}]}), true, false, false),
        (json!({"to": [{"namespaceSelector": {}}]}), true, true, false),
        (json!({"ports": [{"port": 53}]}), false, true, false),
        (json!({"ports": [{"protocol": "UDP", "port": "dns"}]}), true, false, false),
        (json!({"to": [{"ipBlock": {"cidr": "10.96.0.10/32"}}]}), true, true, false),
        (json!({"to": [{"podSelector": {}}]}), false, false, false),
        (json!({}), true, true, true),
        (json!({"to": [{"ipBlock": {"cidr": "10.244.0.0/16"}}]}), true, true, false),
        (all_except("10.77.0.0/24"), true, true, false),
        (all_except("10.244.0.0/16"), false, false, true),
        (all_except("10.96.0.0/16"), true, true, true),
        (
            json!({"to": [{"ipBlock": {"cidr": "10.77.0.2/32"}}], "ports": [{"port": API_PORT}]}),
            false,
            false,
            true,
        ),
    ] {
        lan.enforce(&egress(&json!([rule])));
        let (pod, node) = (&lan.pods[0].namespace, &lan.nodes[0].namespace);
        let by_tcp = |server: ([u8; 4], u16)| connects(&lan, pod, node, server.into());
        let found = (
            lan.passes(pod, node, DNS.into(), 53),
            by_tcp((DNS, 53)),
            by_tcp(([10, 244, 0, 1], API_PORT)),
        );
        assert_eq!(found, (udp, tcp, api), "{rule}");
        let other_node = ([10, 244, 1, 1], API_PORT).into();
        assert_eq!(connects(&lan, pod, &lan.nodes[1].namespace, other_node), api, "{rule}");
    }
}

#[test]
fn local_node_bypasses_policy_and_gateway_counts_as_kube_system_pod() {
    let mut lan = Lan::new();
    lan.enforce(&json!({"policyTypes": ["Ingress", "Egress"]}));
    let pod = |lan: &Lan, from: usize| {
        lan.pods[0].addresses.map(|it| {
            connects(lan, &lan.nodes[from].namespace, &lan.pods[0].namespace, (it, 80).into())
        })
    };
    assert_eq!([pod(&lan, 0), pod(&lan, 1)], [[true; 2], [false; 2]]);
    let gateways = |lan: &Lan| arrives_from_user(lan, GATEWAY_USER, 0, 80);
    assert_eq!(gateways(&lan), [] as [IpAddr; 0]);
    let labels = json!({"matchLabels": {"app.kubernetes.io/name": "podium-gateway"}});
    lan.enforce(&only_from(&json!([{"namespaceSelector": {}, "podSelector": labels}])));
    assert_eq!(gateways(&lan), [both([10, 244, 0, 0]), both([10, 244, 1, 0])].concat());
    assert_eq!(pod(&lan, 1), [false; 2], "another node is not its gateway");
}

#[test]
fn no_packet_leaves_a_tunnelling_node_with_a_pod_source() {
    let mut lan = Lan::new();
    // Without masquerading, as for a packet that conntrack finds invalid.
    let Node { namespace, dataplane, .. } = &mut lan.nodes[0];
    namespace.run(|| dataplane.apply_nodes(&both(EXTERNAL_HOST).into())).expect("an exemption");
    for (overlay, leaves) in [(OverlayMode::Routes, true), (OverlayMode::Vxlan, false)] {
        lan.nodes[0].surroundings.overlay = overlay;
        lan.program();
        for address in both(EXTERNAL_HOST) {
            assert_eq!(lan.passes(&lan.pods[0].namespace, &lan.external_host, address, 80), leaves);
        }
    }
}

#[test]
fn dns_queries_to_pods_count_as_those_of_a_kube_dns_pod() {
    let mut lan = Lan::new();
    let all = [both([10, 244, 0, 255]), both([10, 244, 1, 255])].concat();
    for (label, value, arrived) in
        [("k8s-app", "kube-dns", all), ("app.kubernetes.io/name", "podium-gateway", Vec::new())]
    {
        let pods = json!({"matchLabels": {label: value}});
        lan.enforce(&only_from(&json!([{"namespaceSelector": {}, "podSelector": pods}])));
        assert_eq!(arrives_from_user(&lan, DNS_USER, 0, 53), arrived, "{value}");
    }
}

#[test]
fn egress_rules_select_the_gateway_and_exclude_the_nodes_with_the_machines() {
    const TARGET: u16 = 61_443;
    let mut lan = Lan::new();
    let service = json!({
        "metadata": {"namespace": "kube-system", "annotations": {"gateway.podium.dev/created-for": "Gateway/a/b"}},
        "spec": {"ports": [{"port": 443, "protocol": "TCP", "targetPort": TARGET}]},
        "status": {"loadBalancer": {"ingress": [{"ip": "10.77.0.200"}]}},
    });
    lan.gateway_ports
        .insert("own".into(), podium_network_policy::GatewayPort::list_own(&service).into());
    let gateway = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"app.kubernetes.io/name": "podium-gateway"}}});
    let block = |cidr: &str, except: &[&str]| json!({"ipBlock": {"cidr": cidr, "except": except}});
    let outside = block("0.0.0.0/0", &["10.77.0.0/24"]);
    // The own address, port 443 of a machine, another port of a node's pod address, and one of a machine.
    for (rule, expected) in [
        (json!({"to": [gateway]}), [true, true, false, false]),
        (json!({"to": [gateway], "ports": [{"port": 80}]}), [false; 4]),
        (json!({"to": [{"namespaceSelector": {}}]}), [true, true, false, false]),
        (json!({"to": [{"podSelector": {}}]}), [false; 4]),
        (json!({"ports": [{"port": 443}]}), [true, true, false, false]),
        (json!({"to": [block("10.77.0.200/32", &[])]}), [true, false, false, false]),
        (json!({"to": [outside]}), [false; 4]),
        (json!({"to": [outside, block("10.244.0.0/16", &[])]}), [true, false, true, false]),
        (json!({"to": [block("0.0.0.0/0", &["198.51.100.0/24"])]}), [true; 4]),
    ] {
        lan.enforce(&egress(&json!([rule])));
        for (number, node) in (0..).zip(&lan.nodes) {
            let (in_pod_network, machine) = ([10, 244, number, 1], crate::lan::machine(number));
            let servers =
                [(in_pod_network, TARGET), (machine, 443), (in_pod_network, 9100), (machine, 9100)];
            let found = servers.map(|server| {
                connects(&lan, &lan.pods[0].namespace, &node.namespace, server.into())
            });
            assert_eq!(found, expected, "node {number}, {rule}");
        }
    }
    lan.enforce(&egress(&json!([{"to": [outside]}])));
    let [client, server] = [&lan.pods[0], &lan.pods[3]];
    assert!(lan.passes(&client.namespace, &server.namespace, server.addresses[0], 80));
}

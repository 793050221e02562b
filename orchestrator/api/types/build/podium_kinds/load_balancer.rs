//! OpenAPI schemas of the load balancer kinds: AddressPool, Announcement and BGPPeer.

use serde_json::{Value, json};

use super::{METADATA, flag, kind, list, number, object, own, text};

const SELECTOR: &str = "#/$defs/io.k8s.apimachinery.pkg.apis.meta.v1.LabelSelector";

/// The schemas, by unqualified type name.
pub(super) fn definitions() -> impl Iterator<Item = (&'static str, Value)> {
    pool().into_iter().chain(announcement()).chain(peer())
}

fn texts(description: &str) -> Value {
    list(&json!({"type": "string"}), description)
}

fn selector(description: &str) -> Value {
    json!({"$ref": SELECTOR, "description": description})
}

fn pool() -> [(&'static str, Value); 3] {
    let about = "AddressPool is a set of IP addresses that the cluster assigns to LoadBalancer Services and announces to the network.";
    let parts = ["Addresses, and the Services that may use them.", "Pool usage. Read-only."];
    let spec = json!({
        "addresses": texts("IPv4 or IPv6 ranges (192.0.2.200-192.0.2.249), CIDRs (192.0.2.128/28) or single addresses."),
        "nodeAddresses": flag("Publishes Services on the nodes' own addresses instead of assigning any."),
        "ports": list(&json!({"type": "integer", "format": "int32"}), "Restricts a pool of node addresses to these ports. Empty allows any."),
        "onRequest": flag("Restricts the pool to Services that request it or one of its addresses."),
        "namespaceSelector": selector("Restricts the pool to Services in matching namespaces."),
        "serviceSelector": selector("Restricts the pool to Services with matching labels."),
        "nodeSelector": selector("Selects the nodes that may announce the addresses."),
        "announce": text("Link (default): one node answers ARP and NDP for each address. BGP: nodes advertise routes to their BGPPeers."),
        "communities": texts("BGP communities of the routes, such as 64512:100 or no-export."),
        "apiAddress": text("An address in the pool that serves the cluster's API on port 6443."),
    });
    let status = json!({
        "size": number("int64", "Number of addresses in the pool."),
        "used": number("int64", "Number of assigned addresses. Each has an Announcement."),
    });
    [
        ("AddressPool", kind("AddressPool", about, "used by Services to request the pool", parts)),
        (
            "AddressPoolSpec",
            object(
                "AddressPoolSpec lists the addresses and selects the Services that may use them.",
                &spec,
            ),
        ),
        ("AddressPoolStatus", object("AddressPoolStatus reports pool usage.", &status)),
    ]
}

fn announcement() -> [(&'static str, Value); 3] {
    let about = "Announcement records an address assigned from an AddressPool, its owner, and the nodes that announce it. The \
     cluster manages it.";
    let announcement = json!({
        "apiVersion": text("The version of this representation: podium.dev/v1."),
        "kind": text("The kind of this object: Announcement."),
        "metadata": {"$ref": METADATA, "description": "Standard object metadata; the name is the address."},
        "spec": own("AnnouncementSpec", "Owner of the address, and the announcing nodes."),
    });
    let spec = json!({
        "pool": text("AddressPool that the address belongs to."),
        "service": own("AnnouncedService", "Service that owns the address. If unset, the address serves the API."),
        "announce": text("Link or BGP, copied from the pool."),
        "communities": texts("BGP communities, copied from the pool."),
        "nodes": texts("Nodes that announce the address; at most one in Link mode."),
    });
    let service = json!({
        "namespace": text("Namespace of the Service."),
        "name": text("Name of the Service."),
        "uid": text("UID of the Service. A new Service with the same name does not inherit the address."),
    });
    [
        ("Announcement", object(about, &announcement)),
        ("AnnouncementSpec", object("AnnouncementSpec identifies the owner of an address.", &spec)),
        ("AnnouncedService", object("AnnouncedService is a Service with an address.", &service)),
    ]
}

fn peer() -> [(&'static str, Value); 4] {
    let about = "BGPPeer is a router to which nodes advertise AddressPool addresses. Nodes import no routes from it.";
    let parts = ["Router address, and the nodes that peer with it.", "Session states. Read-only."];
    let spec = json!({
        "address": text("IP address of the router. Only addresses of the same family are advertised to it."),
        "port": number("int32", "Default: 179."),
        "peerASN": number("int64", "Autonomous system number of the router."),
        "localASN": number("int64", "Autonomous system number of the nodes."),
        "holdSeconds": number("int32", "BGP hold time: how long the router keeps the routes of a failed node. At least 3; default: 9."),
        "nodeSelector": selector("Selects the nodes that peer with the router."),
    });
    let status =
        json!({"sessions": list(&own("BGPSession", "One session."), "One session per node.")});
    let session = json!({
        "node": text("Name of the node."),
        "established": flag("Whether the session is established and routes are advertised."),
        "message": text("Reason why the session is not established."),
    });
    [
        ("BGPPeer", kind("BGPPeer", about, "arbitrary", parts)),
        ("BGPPeerSpec", object("BGPPeerSpec holds the peering settings for a router.", &spec)),
        ("BGPPeerStatus", object("BGPPeerStatus reports the states of the BGP sessions.", &status)),
        (
            "BGPSession",
            object("BGPSession is the state of one node's session with a router.", &session),
        ),
    ]
}

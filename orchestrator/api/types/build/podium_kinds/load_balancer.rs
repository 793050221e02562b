//! The schemas of pools of addresses, of what is given from them, and of the routers that are told.

use serde_json::{Value, json};

use super::{METADATA, flag, kind, list, number, object, own, text};

const SELECTOR: &str = "#/$defs/io.k8s.apimachinery.pkg.apis.meta.v1.LabelSelector";

/// By their short names.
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
    let about = "AddressPool is addresses that the cluster gives to Services of the type LoadBalancer, and announces to the network.";
    let parts = ["Which addresses, and for whom.", "How many are used. Read-only."];
    let spec = json!({
        "addresses": texts("Of both families: 192.0.2.200-192.0.2.249, 192.0.2.128/28, or one address."),
        "onRequest": flag("Only for Services that name the pool or one of its addresses."),
        "namespaceSelector": selector("Only for Services of these namespaces."),
        "serviceSelector": selector("Only for Services with these labels."),
        "nodeSelector": selector("Only these nodes announce."),
        "announce": text("Link (default): one node answers ARP and NDP for each address. BGP: nodes tell their BGPPeers."),
        "communities": texts("Of the routes, with BGP: 64512:100, or no-export."),
        "apiAddress": text("One of the addresses, at whose port 6443 the cluster's API is served."),
    });
    let status = json!({
        "size": number("int64", "How many addresses it has."),
        "used": number("int64", "How many of them are given. Each is an Announcement."),
    });
    [
        ("AddressPool", kind("AddressPool", about, "what Services ask for it by", parts)),
        ("AddressPoolSpec", object("AddressPoolSpec says which addresses, and for whom.", &spec)),
        ("AddressPoolStatus", object("AddressPoolStatus says how many are used.", &status)),
    ]
}

fn announcement() -> [(&'static str, Value); 3] {
    let about = "Announcement is an address of a pool that is given: whose it is, and which nodes draw its packets. The cluster writes it.";
    let announcement = json!({
        "apiVersion": text("The version of this representation: podium.dev/v1."),
        "kind": text("The kind of this object: Announcement."),
        "metadata": {"$ref": METADATA, "description": "Standard object metadata; the name is the address."},
        "spec": own("AnnouncementSpec", "Whose it is, and who announces it."),
    });
    let spec = json!({
        "pool": text("The AddressPool that it is of."),
        "service": own("AnnouncedService", "Who has it. Without this it is the API's."),
        "announce": text("Link or BGP, as the pool says."),
        "communities": texts("As the pool says."),
        "nodes": texts("Who announces it; on a link, one at most."),
    });
    let service = json!({
        "namespace": text("Its namespace."),
        "name": text("Its name."),
        "uid": text("Its uid: another Service of the same name does not inherit the address."),
    });
    [
        ("Announcement", object(about, &announcement)),
        ("AnnouncementSpec", object("AnnouncementSpec says whose an address is.", &spec)),
        ("AnnouncedService", object("AnnouncedService is a Service with an address.", &service)),
    ]
}

fn peer() -> [(&'static str, Value); 4] {
    let about =
        "BGPPeer is a router that nodes tell the addresses of pools. They take no routes from it.";
    let parts = ["Where it is, and who speaks to it.", "How the sessions are. Read-only."];
    let spec = json!({
        "address": text("Its address. It is told the addresses of the same family."),
        "port": number("int32", "Default: 179."),
        "peerASN": number("int64", "The number of its autonomous system."),
        "localASN": number("int64", "That of the nodes."),
        "holdSeconds": number("int32", "For so long the router keeps the routes of a node that has died. At least 3; default: 9."),
        "nodeSelector": selector("Only these nodes speak to it."),
    });
    let status =
        json!({"sessions": list(&own("BGPSession", "One session."), "One for each node.")});
    let session = json!({
        "node": text("Whose it is."),
        "established": flag("Whether routes are told."),
        "message": text("Why not."),
    });
    [
        ("BGPPeer", kind("BGPPeer", about, "free to choose", parts)),
        ("BGPPeerSpec", object("BGPPeerSpec says where a router is.", &spec)),
        ("BGPPeerStatus", object("BGPPeerStatus says how the sessions are.", &status)),
        ("BGPSession", object("BGPSession is how one node stands with a router.", &session)),
    ]
}

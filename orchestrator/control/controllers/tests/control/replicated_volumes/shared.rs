//! Shared volumes: the choice of the NFS server and its clients.

use podium_types::kind::resources::{MACHINES, PODS, REPLICATED_VOLUMES};
use podium_types::kinds::podium::replicated_volume::export::NfsExport;
use podium_types::{ObjectKey, Propagation};
use serde_json::json;

use super::machines;
use crate::assert_at_rest;
use crate::support::objects::{node_key, pod_key};
use crate::support::replicated_volumes::ReplicatedCluster;
use crate::support::storage::{claim, claim_key, user};

const NODES: [&str; 3] = ["n2", "n3", "n4"];

impl ReplicatedCluster {
    fn share(&mut self, name: &str, class: &str) {
        let mut shared = claim(name, class, "1Gi");
        shared["spec"]["accessModes"] = json!(["ReadWriteMany"]);
        self.cluster.put(shared);
    }

    fn run_on(&mut self, node: &str) {
        let mut pod = user(&format!("on-{node}"), "files");
        pod["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": node});
        self.cluster.put(pod);
    }

    fn export(&self, claim: &str) -> NfsExport {
        self.volume(claim).spec.export.unwrap_or_default()
    }

    fn clients(&self) -> Vec<String> {
        self.export("files").clients.into_iter().map(|client| client.node_name).collect()
    }
}

fn with_pod_ranges() -> ReplicatedCluster {
    let mut setup = machines(&["", "", ""]);
    for (node, number) in NODES.into_iter().zip(2..) {
        let range = format!("10.244.{number}.0/24");
        setup.cluster.respec(&node_key(node), json!({"podCIDR": range, "podCIDRs": [range]}));
    }
    setup
}

/// The claim `files` is served from n2, has its other replica on n3, and has a pod on each of three nodes.
fn with_three_clients() -> ReplicatedCluster {
    let mut setup = with_pod_ranges();
    setup.share("files", "two");
    setup.run_on("n2");
    setup.until(20, |it| it.mounted() == ["n2"] && it.is_healthy("files"));
    setup.run_on("n3");
    setup.run_on("n4");
    setup.until(5, |it| it.clients() == NODES);
    setup
}

#[test]
fn pods_need_no_replica_and_the_server_stops_after_the_last_client() {
    let mut setup = with_three_clients();
    setup.run(30);
    assert_eq!(setup.copies("files"), ["n2", "n3"]);
    let server = setup.export("files").server.expect("a server");
    assert_eq!(server.address.to_string(), "10.244.2.1");
    assert_at_rest(&setup.cluster);
    for node in ["n2", "n3"] {
        setup.cluster.delete(&pod_key("default", &format!("on-{node}")), Propagation::Background);
    }
    setup.until(60, |it| it.clients() == ["n4"]);
    assert_eq!(setup.mounted(), ["n2"]);
    setup.cluster.delete(&pod_key("default", "on-n4"), Propagation::Background);
    setup.until(60, |it| it.mounted().is_empty() && it.export("files").server.is_none());
    setup.cluster.delete(&claim_key("files"), Propagation::Background);
    setup.until(20, |it| it.cluster.names(&REPLICATED_VOLUMES).is_empty());
}

#[test]
fn server_fails_over_without_the_eviction_delay_and_does_not_return() {
    let mut setup = with_three_clients();
    let delay = json!({"metadata": {"annotations": {"podium.dev/node-eviction-seconds": "120"}}});
    setup.cluster.patch(&crate::support::objects::namespace_key("kube-system"), None, delay);
    setup.switch("n2", false);
    setup.until(6, |it| it.mounted() == ["n3"]);
    assert_eq!(setup.cluster.names(&PODS).len(), 3);
    setup.switch("n2", true);
    setup.until(30, |it| it.is_healthy("files"));
    setup.run(30);
    assert_eq!(setup.mounted(), ["n3"]);
}

#[test]
fn lost_client_is_removed_with_its_pod() {
    let mut setup = with_three_clients();
    let delay = json!({"metadata": {"annotations": {"podium.dev/node-eviction-seconds": "5"}}});
    setup.cluster.patch(&crate::support::objects::namespace_key("kube-system"), None, delay);
    setup.switch("n4", false);
    setup.until(15, |it| it.clients() == ["n2", "n3"]);
    assert_eq!(setup.mounted(), ["n2"]);
}

#[test]
fn server_leaves_a_machine_that_is_drained_or_shuts_down_and_stops_first() {
    let mut setup = with_three_clients();
    let moves_to = |setup: &mut ReplicatedCluster, node: &str| {
        setup.until(5, |it| {
            assert!(it.mounted().len() <= 1, "{:?}", it.mounted());
            it.mounted() == [node] && it.is_healthy("files")
        });
    };
    setup.cluster.respec(&node_key("n2"), json!({"unschedulable": true}));
    moves_to(&mut setup, "n3");
    setup.cluster.respec(&node_key("n2"), json!({"unschedulable": false}));
    let stopping = json!({"status": {"shuttingDown": true}});
    setup.cluster.patch(&ObjectKey::new(MACHINES, "", "n3"), Some("status"), stopping);
    moves_to(&mut setup, "n2");
    setup.cluster.respec(&node_key("n2"), json!({"unschedulable": true}));
    setup.run(10);
    assert_eq!(setup.mounted(), ["n2"], "no other replica would serve for longer");
}

#[test]
fn only_replica_moves_off_a_cordoned_machine_while_it_serves() {
    let mut setup = with_pod_ranges();
    setup.class("one", &json!({"copies": "1", "rebuildAfterSeconds": "5"}));
    setup.share("files", "one");
    setup.run_on("n2");
    setup.until(20, |it| it.mounted() == ["n2"]);
    setup.run_on("n4");
    setup.cluster.respec(&node_key("n2"), json!({"unschedulable": true}));
    setup.cluster.delete(&pod_key("default", "on-n2"), Propagation::Background);
    setup.until(60, |it| it.copies("files") == ["n3"] && it.mounted() == ["n3"]);
    assert_eq!(setup.clients(), ["n4"]);
}

#[test]
fn server_reports_why_it_cannot_start_until_it_does() {
    let mut setup = with_three_clients();
    let error = |it: &ReplicatedCluster| it.volume("files").status.copy(2).export_error.clone();
    setup.broken.insert("n3".to_owned());
    setup.switch("n2", false);
    setup.until(20, |it| error(it) == "I/O error");
    setup.broken.clear();
    setup.until(5, |it| it.mounted() == ["n3"] && error(it).is_empty());
}

#[test]
fn each_volume_gets_a_port_of_its_own() {
    let mut setup = with_pod_ranges();
    setup.class("now", &json!({}));
    let names = ["a", "b", "c"];
    names.into_iter().for_each(|name| setup.share(name, "now"));
    setup.until(20, |it| names.iter().all(|name| it.export(name).port != 0));
    let mut ports = names.map(|name| setup.export(name).port);
    ports.sort_unstable();
    assert_eq!(ports, [28_672, 28_673, 28_674]);
}

#[test]
fn claim_is_refused_as_a_block_device_or_beside_an_older_machine() {
    let mut setup = with_pod_ranges();
    setup.class("now", &json!({}));
    let mut block = claim("block", "now", "1Gi");
    block["spec"]["accessModes"] = json!(["ReadWriteMany"]);
    block["spec"]["volumeMode"] = json!("Block");
    setup.cluster.put(block);
    setup.until(5, |it| it.has_event("ProvisioningFailed", "Block with spec.accessModes"));
    let older = json!({"status": {"version": "0.4.0"}});
    setup.cluster.patch(&ObjectKey::new(MACHINES, "", "n3"), Some("status"), older);
    setup.share("files", "now");
    setup.until(5, |it| it.has_event("ProvisioningFailed", "on every machine; upgrade n3"));
    assert!(setup.cluster.names(&REPLICATED_VOLUMES).is_empty());
    let newer = json!({"status": {"version": "0.5.0"}});
    setup.cluster.patch(&ObjectKey::new(MACHINES, "", "n3"), Some("status"), newer);
    setup.until(20, |it| it.is_healthy("files"));
}

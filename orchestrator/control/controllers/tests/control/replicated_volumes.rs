//! Replicated volume tests with both the controllers and the node-side reconcilers. By default `n1` is the leader, runs no pods and has no
//! free space.

mod shared;

use podium_controllers::volumes::volume_snapshot::{CLASSES, SNAPSHOTS};
use podium_types::kind::resources::{ALLOTMENTS, MACHINES, PODS, REPLICATED_VOLUMES};
use podium_types::kinds::podium::replicated_volume::{
    MIN_IN_SYNC, REPLICATED_DRIVER, ReplicatedVolume,
};
use podium_types::{ObjectKey, Propagation, kinds, object, validation};
use serde_json::{Value, json};

use super::snapshots::{from_monday, make, of_data, with_kinds_of_snapshots};
use super::upgrade;
use crate::support::objects::{self, node_key};
use crate::support::replicated_volumes::ReplicatedCluster;
use crate::support::storage::{claim, claim_key, claim_spec, of_storage, only_on, user, volume};
use crate::{assert_at_rest, cluster};

const GIB: u64 = 1 << 30;

/// Creates machines `n2`… in these zones. The StorageClass `two` rebuilds replicas after 30 s.
fn machines(zones: &[&str]) -> ReplicatedCluster {
    let mut cluster = cluster(1);
    if cluster.api.get(&objects::namespace_key("kube-system")).is_none() {
        cluster.put(objects::namespace("kube-system"));
    }
    cluster.respec(&node_key("n1"), json!({"unschedulable": true}));
    let spec = json!({"attachRequired": false, "storageCapacity": true});
    cluster.put(of_storage("CSIDriver", REPLICATED_DRIVER, json!({"spec": spec})));
    let mut setup = ReplicatedCluster::new(cluster);
    setup.class("two", &json!({"rebuildAfterSeconds": "30"}));
    zones.iter().zip(2..).for_each(|(zone, number)| setup.add(&format!("n{number}"), zone));
    setup.cluster.settle();
    setup.cluster.lead("n1");
    setup
}

/// Creates the machines and a StatefulSet with one running pod.
pub(super) fn with_database(zones: &[&str]) -> ReplicatedCluster {
    let mut setup = machines(zones);
    let template = json!({"metadata": {"name": "data"}, "spec": claim_spec("two", "1Gi")});
    let spec = json!({"volumeClaimTemplates": [template]});
    setup.cluster.make_with(objects::workload("StatefulSet", "db"), spec);
    setup.until(20, |it| {
        it.mounted() == ["n2"] && it.copies(DATA).len() == 2 && it.is_healthy(DATA)
    });
    setup
}

const DATA: &str = "data-db-0";

impl ReplicatedCluster {
    fn add(&mut self, name: &str, zone: &str) {
        let mut node = objects::node(name, 2000, 20);
        if !zone.is_empty() {
            node["metadata"]["labels"]["topology.kubernetes.io/zone"] = json!(zone);
        }
        self.cluster.put(node);
        self.cluster.put(json!({"apiVersion": "podium.dev/v1", "kind": "Machine", "metadata": {"name": name}, "spec": {}}));
        let room = json!({"status": {"room": [{"bytes": 8 * GIB}]}});
        self.cluster.patch(&ObjectKey::new(MACHINES, "", name), Some("status"), room);
    }

    fn class(&mut self, name: &str, parameters: &Value) {
        let mode = if name == "two" { "WaitForFirstConsumer" } else { "Immediate" };
        let class = json!({"provisioner": REPLICATED_DRIVER, "parameters": parameters, "volumeBindingMode": mode, "allowVolumeExpansion": true});
        self.cluster.put(of_storage("StorageClass", name, class));
    }

    /// Creates three PVCs of the class `now`, and expands each so that its volume is opened. Until a volume is first opened, its blank
    /// replicas count as in sync.
    fn three_used_claims(&mut self) -> [&'static str; 3] {
        let names = ["a", "b", "c"];
        names.iter().for_each(|name| self.cluster.put(claim(name, "now", "1Gi")));
        self.until(20, |it| names.iter().all(|name| it.is_healthy(name)));
        let more = json!({"resources": {"requests": {"storage": "2Gi"}}});
        names.iter().for_each(|name| self.cluster.respec(&claim_key(name), more.clone()));
        let has_grown =
            |it: &Self, name| it.is_healthy(name) && it.volume(name).status.bytes == 2 * GIB;
        self.until(20, |it| names.into_iter().all(|name| has_grown(it, name)));
        names
    }

    fn volume(&self, claim: &str) -> ReplicatedVolume {
        let all = self.cluster.api.cache().all::<ReplicatedVolume>();
        let mut its = all.filter(|(_, it)| it.spec.claim == format!("default/{claim}"));
        its.next().map(|(_, it)| (**it).clone()).unwrap_or_default()
    }

    /// The nodes that hold the replicas of a PVC's volume.
    fn copies(&self, claim: &str) -> Vec<String> {
        let mut nodes: Vec<_> =
            self.volume(claim).spec.members().map(|it| it.node_name.clone()).collect();
        nodes.sort();
        nodes
    }

    fn is_healthy(&self, claim: &str) -> bool {
        let volume = self.volume(claim);
        [volume.in_sync().count(), volume.spec.members().count()]
            == [volume.spec.replicas as usize; 2]
            && self.cluster.binding(claim).starts_with("Bound")
    }

    fn conditions(&self, claim: &str) -> String {
        let status = self.cluster.status(&claim_key(claim));
        let each = object::list_at(&status, &["conditions"]).iter();
        each.map(|it| format!("{} {}", it["type"], it["message"])).collect()
    }

    fn has_event(&self, reason: &str, words: &str) -> bool {
        self.cluster.event_messages(reason).iter().any(|it| it.to_string().contains(words))
    }
}

#[test]
fn replicas_span_zones_and_are_deleted_with_pvc() {
    let mut setup = with_database(&["a", "a", "b"]);
    assert_eq!(setup.copies(DATA), ["n2", "n4"]);
    assert_at_rest(&setup.cluster);
    let set = objects::key_of(&objects::workload("StatefulSet", "db"));
    setup.cluster.delete(&set, Propagation::Background);
    setup.cluster.delete(&claim_key(DATA), Propagation::Background);
    setup.until(20, |it| it.cluster.names(&REPLICATED_VOLUMES).is_empty());
    assert_eq!(setup.files(), 0);
    assert_at_rest(&setup.cluster);
}

#[test]
fn unsatisfiable_storage_class_reports_reason() {
    let mut setup = machines(&["", ""]);
    for (class, parameters, why) in [
        ("three", json!({"copies": "3"}), "3 copies need as many machines"),
        ("four", json!({"copies": "4"}), "parameters.copies must be 1, 2 or 3"),
        ("none", json!({"minInSyncCopies": "0"}), "minInSyncCopies must be between 1 and"),
        ("more", json!({"copies": "3", "minInSyncCopies": "4"}), "and parameters.copies (3)"),
        ("odd", json!({"colour": "red"}), "has no parameter"),
    ] {
        setup.class(class, &parameters);
        setup.cluster.put(claim(class, class, "1Gi"));
        setup.until(5, |it| it.has_event("ProvisioningFailed", why));
    }
    setup.add("n4", "");
    setup.until(10, |it| it.is_healthy("three"));
    assert_eq!(setup.copies("three"), ["n2", "n3", "n4"]);
}

#[test]
fn machine_that_rejects_replica_is_skipped() {
    let mut setup = machines(&["", "", ""]);
    setup.broken.insert("n3".to_owned());
    setup.cluster.put(claim("data", "two", "1Gi"));
    setup.cluster.put(user("app", "data"));
    setup.until(20, |it| it.mounted() == ["n2"] && it.is_healthy("data"));
    assert_eq!(setup.copies("data"), ["n2", "n4"]);
}

#[test]
fn volume_fails_over_6_to_10_seconds_after_node_loss() {
    let mut setup = with_database(&["", "", ""]);
    let first = setup.cluster.pod("db-0")["metadata"]["uid"].clone();
    setup.switch("n2", false);
    let replaced = setup.until(8, |it| it.cluster.pod("db-0")["metadata"]["uid"] != first);
    assert!(replaced.as_secs() >= 6, "its node may only be cut off: {replaced:?}");
    setup.until(2, |it| it.mounted() == ["n3"]);
    assert_eq!(setup.cluster.names(&PODS), ["db-0"]);
    assert!(setup.conditions(DATA).contains("VolumeDegraded"), "{}", setup.conditions(DATA));
    // The machine returns in time and only resyncs.
    setup.switch("n2", true);
    setup.until(15, |it| it.is_healthy(DATA) && it.conditions(DATA).is_empty());
    assert_eq!(
        (setup.copies(DATA), setup.volume(DATA).spec.last_copy),
        (vec!["n2".to_owned(), "n3".to_owned()], 2)
    );
    assert_at_rest(&setup.cluster);
}

#[test]
fn pod_with_unreplicated_volume_does_not_fail_over() {
    let mut setup = machines(&["", "", ""]);
    let mut plain = volume("plain", "", "1Gi");
    plain["spec"]["nodeAffinity"] = only_on("n2");
    let mut pod = user("app", "data");
    let other = json!({"name": "other", "persistentVolumeClaim": {"claimName": "other"}});
    pod["spec"]["volumes"].as_array_mut().expect("a list").push(other);
    for object in [plain, claim("other", "", "1Gi"), claim("data", "two", "1Gi"), pod] {
        setup.cluster.put(object);
    }
    setup.until(20, |it| it.mounted() == ["n2"] && it.is_healthy("data"));
    setup.switch("n2", false);
    setup.run(20);
    assert_eq!(setup.cluster.names(&PODS), ["app"]);
}

#[test]
fn unavailable_replica_is_rebuilt_before_removal() {
    let mut setup = with_database(&["", "", ""]);
    setup.switch("n3", false);
    setup.is_slow = true;
    setup.run(25);
    assert_eq!(setup.copies(DATA), ["n2", "n3"]);
    setup.run(20);
    assert_eq!(setup.copies(DATA), ["n2", "n3", "n4"]);
    setup.is_slow = false;
    setup.until(5, |it| it.copies(DATA) == ["n2", "n4"] && it.is_healthy(DATA));
    setup.switch("n3", true);
    setup.until(10, |it| it.volume(DATA).spec.copies.len() == 2 && it.files() == 2);
    assert_at_rest(&setup.cluster);
}

#[test]
fn stale_replica_is_not_opened_until_loss_is_accepted() {
    let mut setup = with_database(&["", "", "", ""]);
    setup.switch("n3", false);
    setup.until(10, |it| it.volume(DATA).in_sync().count() == 1);
    setup.switch("n2", false);
    setup.switch("n3", true);
    setup.run(60);
    assert!(setup.mounted().is_empty() && setup.conditions(DATA).contains("VolumeClosed"));
    assert_eq!(setup.copies(DATA), ["n2", "n3"]);
    assert_eq!(setup.cluster.pod("db-0")["spec"]["nodeName"], "n2");
    let volume = setup.volume(DATA);
    let key = ObjectKey::new(REPLICATED_VOLUMES, "", volume.metadata.name.unwrap_or_default());
    setup.cluster.respec(&key, json!({"acceptedLoss": {"copy": 2, "epoch": volume.status.epoch}}));
    setup.until(20, |it| {
        it.mounted() == ["n3"] && it.copies(DATA) == ["n3", "n4"] && it.is_healthy(DATA)
    });
}

#[test]
fn data_loss_acceptance_is_cleared_from_a_healthy_volume() {
    let mut setup = with_database(&["", ""]);
    let volume = setup.volume(DATA);
    let key = ObjectKey::new(REPLICATED_VOLUMES, "", volume.metadata.name.unwrap_or_default());
    setup.cluster.respec(&key, json!({"acceptedLoss": {"copy": 2, "epoch": volume.status.epoch}}));
    setup.cluster.settle();
    assert_eq!(setup.volume(DATA).spec.accepted_loss, None);
}

#[test]
fn replica_follows_pod_and_leaves_drained_machine() {
    let mut setup = with_database(&["", "", "", ""]);
    for node in ["n2", "n3"] {
        setup.cluster.respec(&node_key(node), json!({"unschedulable": true}));
    }
    setup.cluster.delete_pod("db-0");
    setup.until(20, |it| it.mounted() == ["n4"]);
    assert!(setup.has_event("CopyAdded", "n4: a pod has to run there"));
    setup.until(60, |it| it.copies(DATA) == ["n4", "n5"] && it.is_healthy(DATA) && it.files() == 2);
    assert_at_rest(&setup.cluster);
}

#[test]
fn replicas_rebalance_to_new_machine_one_at_a_time() {
    let mut setup = machines(&["", ""]);
    setup.class("now", &json!({}));
    let names = setup.three_used_claims();
    setup.is_slow = true;
    setup.add("n4", "");
    setup.run(20);
    assert_eq!(setup.files(), 7);
    setup.is_slow = false;
    setup.run(20);
    let on =
        |node: &str| names.iter().filter(|it| setup.copies(it).contains(&node.to_owned())).count();
    assert_eq!((["n2", "n3", "n4"].map(on), setup.files()), ([2; 3], 6));
    assert_at_rest(&setup.cluster);
}

#[test]
fn only_replica_stays_on_its_machine() {
    let mut setup = machines(&[""]);
    setup.class("now", &json!({"copies": "1"}));
    let names = setup.three_used_claims();
    setup.add("n3", "");
    setup.run(40);
    assert_eq!(names.map(|name| setup.copies(name)), [["n2"]; 3]);
}

#[test]
fn machine_rebuilds_at_most_two_replicas_at_once() {
    let mut setup = machines(&["", ""]);
    setup.class("now", &json!({"rebuildAfterSeconds": "1"}));
    let names = setup.three_used_claims();
    setup.switch("n3", false);
    setup.run(10);
    setup.is_slow = true;
    setup.add("n4", "");
    setup.run(30);
    assert_eq!(setup.files(), 8);
    setup.is_slow = false;
    setup.until(30, |it| names.iter().all(|name| it.copies(name) == ["n2", "n4"]));
}

#[test]
fn upgrade_waits_for_replica_resync() {
    let mut setup = with_database(&["", "", ""]);
    setup.switch("n3", false);
    setup.until(10, |it| it.volume(DATA).in_sync().count() == 1);
    setup.is_slow = true;
    setup.switch("n3", true);
    for name in ["n2", "n3", "n4"] {
        upgrade::set_os(&mut setup.cluster, name, &json!({"running": upgrade::slot("0.1.0")}));
    }
    setup.run(10);
    upgrade::request_upgrade(&mut setup.cluster, "0.2.0");
    setup.run(1);
    assert!(upgrade::step_machine(&mut setup.cluster, "n2", false), "n2 is the first");
    setup.run(20);
    let status = setup.cluster.status(&upgrade::upgrade_key()).to_string();
    assert!(status.contains("data-db-0 are catching up") && setup.mounted() == ["n2"], "{status}");
    setup.is_slow = false;
    setup.until(20, |it| it.mounted() == ["n3"]);
}

#[test]
fn expansion_requires_space_on_all_replicas() {
    let mut setup = with_database(&["", ""]);
    let ask = |setup: &mut ReplicatedCluster, size| {
        setup
            .cluster
            .respec(&claim_key(DATA), json!({"resources": {"requests": {"storage": size}}}));
    };
    ask(&mut setup, "20Gi");
    setup.until(5, |it| it.conditions(DATA).contains("not enough free space to grow by 19Gi"));
    ask(&mut setup, "2Gi");
    setup.until(10, |it| it.cluster.status(&claim_key(DATA))["capacity"]["storage"] == "2Gi");
    assert_eq!((setup.volume(DATA).status.bytes, setup.conditions(DATA).as_str()), (2 * GIB, ""));
}

#[test]
fn expansion_that_one_machine_refuses_grows_no_replica_and_can_be_lowered() {
    for node in ["n2", "n3"] {
        let mut setup = with_database(&["", ""]);
        setup.size_limits.insert(node.to_owned(), 2 * GIB);
        setup
            .cluster
            .respec(&claim_key(DATA), json!({"resources": {"requests": {"storage": "3Gi"}}}));
        setup.until(10, |it| {
            it.conditions(DATA).contains("no space")
                && it.volume(DATA).status.copies.iter().all(|copy| copy.reserved.is_some())
        });
        let mut volume = setup.volume(DATA);
        volume.status.in_sync.retain(|id| Some(*id) == volume.status.writer);
        assert_eq!(volume.committed_bytes(), GIB);
        setup
            .cluster
            .respec(&claim_key(DATA), json!({"resources": {"requests": {"storage": "2Gi"}}}));
        setup.until(20, |it| it.cluster.status(&claim_key(DATA))["capacity"]["storage"] == "2Gi");
        assert_eq!(
            (setup.volume(DATA).committed_bytes(), setup.conditions(DATA).as_str()),
            (2 * GIB, "")
        );
    }
}

/// Creates a snapshot class, and the PVC `data` with a pod on `n2` and a secondary on `n3`.
fn with_snapshot_source() -> ReplicatedCluster {
    let mut setup = machines(&["", "", ""]);
    with_kinds_of_snapshots(&mut setup.cluster);
    let metadata = json!({"name": "two", "annotations": {"snapshot.storage.kubernetes.io/is-default-class": "true"}});
    let class = json!({"kind": "VolumeSnapshotClass", "metadata": metadata, "driver": REPLICATED_DRIVER, "deletionPolicy": "Delete"});
    make(&mut setup.cluster, CLASSES, class);
    setup.cluster.put(claim("data", "two", "1Gi"));
    setup.cluster.put(user("app", "data"));
    setup.until(20, |it| it.mounted() == ["n2"] && it.is_healthy("data"));
    setup
}

#[test]
fn pod_fails_over_from_a_hung_disk() {
    let mut setup = with_database(&["", ""]);
    setup.hung.insert("n2".to_owned());
    assert!(setup.until(40, |setup| setup.mounted().contains(&"n3")).as_secs() >= 30);
    setup.hung.clear();
    setup.until(20, |setup| setup.mounted() == ["n3"] && setup.is_healthy(DATA));
}

#[test]
fn snapshot_avoids_the_primary_of_an_older_release() {
    let mut setup = with_snapshot_source();
    let version = json!({"status": {"version": "0.3.0"}});
    setup.cluster.patch(&ObjectKey::new(MACHINES, "", "n2"), Some("status"), version);
    let snapshot = of_data(&mut setup.cluster);
    setup.until(20, |setup| {
        setup.cluster.status(&snapshot)["readyToUse"] == true && setup.is_healthy("data")
    });
    assert_eq!(setup.cluster.api.list(&ALLOTMENTS)[0].1["spec"]["nodeName"], "n3");
}

#[test]
fn snapshot_on_a_dead_machine_blocks_neither_a_clone_nor_its_own_deletion() {
    let mut setup = with_snapshot_source();
    setup.switch("n2", false);
    let snapshot = of_data(&mut setup.cluster);
    setup.until(30, |setup| {
        setup.cluster.status(&snapshot)["error"].to_string().contains("n2 is not Ready")
    });
    let source = json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "data"}});
    setup.cluster.make_with(claim("cloned", "two", "1Gi"), source);
    setup.until(30, |setup| setup.is_healthy("cloned"));
    setup.cluster.delete(&snapshot, Propagation::Background);
    setup.until(20, |setup| setup.cluster.names(&SNAPSHOTS).is_empty());
    setup.switch("n2", true);
    setup.until(30, |setup| setup.cluster.names(&ALLOTMENTS).is_empty());
}

#[test]
fn snapshot_is_taken_from_the_primary_and_clones_are_replicated() {
    let mut setup = with_snapshot_source();
    let snapshot = of_data(&mut setup.cluster);
    setup.until(20, |it| {
        it.cluster.status(&snapshot)["readyToUse"] == true && it.is_healthy("data")
    });
    assert_eq!(setup.cluster.api.list(&ALLOTMENTS)[0].1["spec"]["nodeName"], "n2");
    let clone = json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "data"}});
    for (name, source) in [("restored", from_monday()), ("cloned", clone)] {
        setup.cluster.make_with(claim(name, "two", "1Gi"), source);
        setup.until(30, |it| it.is_healthy(name));
        assert_eq!(setup.volume(name).spec.copies[0].node_name, "n2");
    }
    setup.cluster.delete(&snapshot, Propagation::Background);
    setup.until(20, |it| {
        it.cluster.names(&ALLOTMENTS).is_empty() && it.cluster.names(&SNAPSHOTS).is_empty()
    });
    assert_at_rest(&setup.cluster);
}

#[test]
fn volume_with_too_few_in_sync_replicas_mounts_only_after_minimum_is_lowered() {
    let mut setup = machines(&["", ""]);
    setup.class("strict", &json!({"minInSyncCopies": "2"}));
    setup.cluster.put(claim("data", "strict", "1Gi"));
    setup.until(20, |it| it.is_healthy("data"));
    setup.switch("n3", false);
    setup.until(20, |it| it.conditions("data").contains("writes need 2"));
    setup.cluster.put(user("app", "data"));
    setup.run(30);
    assert!(setup.volume("data").status.open && setup.mounted().is_empty());

    let (key, old) = setup.cluster.api.list(&REPLICATED_VOLUMES).remove(0);
    let definition = &kinds::stored(&REPLICATED_VOLUMES).expect("served").definition;
    for invalid in ["0", "3", "two"] {
        let mut new = old.clone();
        object::set_annotation(&mut new, MIN_IN_SYNC, Some(invalid));
        assert_eq!(validation::update(definition, &new, &old).len(), 1, "{invalid}");
    }
    setup.cluster.patch(&key, None, json!({"metadata": {"annotations": {MIN_IN_SYNC: "1"}}}));
    setup.until(5, |it| it.mounted() == ["n2"]);
}

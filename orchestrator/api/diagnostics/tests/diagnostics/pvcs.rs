//! Tests of diagnoses for PersistentVolumeClaims and the pods that use them.

use podium_diagnostics::{Reason, Severity};
use podium_types::kind::resources::{self, PERSISTENT_VOLUME_CLAIMS as CLAIMS};
use serde_json::{Value, json};

use crate::fixture::{Fixture, ago, condition, says, waiting};

const DATA: &str = "persistentvolumeclaim.data";

fn claim(class: &str, phase: &str) -> Value {
    let spec = json!({"storageClassName": class, "resources": {"requests": {"storage": "2Gi"}}});
    json!({"spec": spec, "status": {"phase": phase}})
}

/// Creates a cluster in which the unscheduled pod `a` uses the PVC `data` and has the scheduler message `said`. The StorageClass `late`
/// uses `WaitForFirstConsumer`.
fn unplaced(said: &str) -> Fixture {
    let mut pod = waiting("", "");
    pod["spec"]["nodeName"] = json!("");
    pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    pod["status"] =
        json!({"phase": "Pending", "conditions": [condition("PodScheduled", "False", said)]});
    let mut world = Fixture::with(pod);
    let class = json!({"provisioner": "disk.example", "volumeBindingMode": "WaitForFirstConsumer"});
    world.put(resources::STORAGE_CLASSES, "late", class);
    world
}

#[test]
fn pod_reports_why_its_pvc_is_unbound() {
    let mut world =
        unplaced("0/3 nodes are available: 3 node(s) did not have enough free storage.");
    says(&world.at("pod.a"), Reason::ClaimMissing, "there is no PVC data", "claimName");
    world.put(CLAIMS, "shop/data", claim("fast", "Pending"));
    for subject in ["deployment.web", DATA] {
        says(
            &world.at(subject),
            Reason::ClassMissing,
            "there is no StorageClass fast",
            "Create the StorageClass",
        );
    }
    world.put(CLAIMS, "shop/data", claim("late", "Pending"));
    for subject in ["pod.a", DATA] {
        says(
            &world.at(subject),
            Reason::NoRoom,
            "no node has enough free space for its volume",
            "smaller",
        );
    }
    world.event("data", "ProvisioningFailed", "the array is full", 5);
    says(&world.at("pod.a"), Reason::ProvisioningFailed, "the array is full", "disk.example");
    world.put(CLAIMS, "shop/data", claim("late", "Lost"));
    assert_eq!(world.listed()[0].1, Severity::Critical);
    says(&world.at(DATA), Reason::VolumeLost, "is gone", "`podium undelete pv/");
}

#[test]
fn replicated_pvc_reports_out_of_sync_replicas() {
    let mut world = unplaced("0/3 nodes are available: 3 node(s) had no copy that is in sync.");
    let mut bound = claim("late", "Bound");
    let lacking = condition("VolumeDegraded", "True", "the copy on n2 is stale");
    bound["status"]["conditions"] = json!([lacking]);
    world.put(CLAIMS, "shop/data", bound.clone());
    says(&world.at(DATA), Reason::VolumeDegraded, "on n2 is stale", "podium volume list");
    bound["status"]["conditions"][0]["type"] = json!("VolumeClosed");
    world.put(CLAIMS, "shop/data", bound);
    for subject in ["pod.a", DATA] {
        says(
            &world.at(subject),
            Reason::VolumeClosed,
            "on n2 is stale",
            "accept-loss data -n shop",
        );
    }
}

#[test]
fn pod_reports_volume_attached_to_another_node() {
    let mut pod = waiting("ContainerCreating", "");
    pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    let mut world = Fixture::with(pod);
    let mut bound = claim("late", "Bound");
    bound["spec"]["volumeName"] = json!("pv");
    world.put(CLAIMS, "shop/data", bound.clone());
    world.put(
        resources::PERSISTENT_VOLUMES,
        "pv",
        json!({"spec": {"csi": {"driver": "d", "volumeHandle": "h"}}}),
    );
    world.event(
        "a",
        "FailedAttachVolume",
        "Multi-Attach error for volume \"pv\" Volume is already in use",
        900,
    );
    says(&world.at("pod.a"), Reason::VolumeBusy, "another node still has", "out-of-service");
    says(&world.at(DATA), Reason::Fine, "is bound to volume pv", "");
    bound["metadata"]["deletionTimestamp"] = json!(ago(100));
    world.put(CLAIMS, "shop/data", bound);
    says(&world.at(DATA), Reason::Ending, "pod a still uses it", "kubectl delete pod a -n shop");
}

#[test]
fn shared_volume_reports_only_the_error_of_its_current_server() {
    let mut world = unplaced("0/3 nodes are available.");
    let mut bound = claim("late", "Bound");
    bound["spec"]["volumeName"] = json!("pv");
    bound["spec"]["accessModes"] = json!(["ReadWriteMany"]);
    world.put(CLAIMS, "shop/data", bound);
    let csi = json!({"driver": "replicated.podium.dev", "volumeHandle": "handle"});
    world.put(resources::PERSISTENT_VOLUMES, "pv", json!({"spec": {"csi": csi}}));
    let served_by = |node| {
        let copies = json!([{"id": 1, "nodeName": "n1"}, {"id": 2, "nodeName": "n2"}]);
        let export = json!({"server": {"nodeName": node, "address": "10.244.0.1"}});
        let status = json!({"copies": [{"id": 2, "exportError": "cannot load nfsd"}]});
        json!({"spec": {"copies": copies, "export": export}, "status": status})
    };
    world.put(resources::REPLICATED_VOLUMES, "handle", served_by("n2"));
    for subject in ["pod.a", DATA] {
        says(&world.at(subject), Reason::ExportFailed, "cannot load nfsd", "podium logs n2");
    }
    world.put(resources::REPLICATED_VOLUMES, "handle", served_by("n1"));
    says(&world.at(DATA), Reason::Fine, "is bound to volume pv", "");
}

#[test]
fn damaged_volume_names_the_commands_that_help() {
    let mut world = unplaced("0/3 nodes are available.");
    let mut bound = claim("late", "Bound");
    bound["spec"]["volumeName"] = json!("pv");
    world.put(CLAIMS, "shop/data", bound);
    let csi = json!({"driver": "replicated.podium.dev", "volumeHandle": "handle"});
    world.put(resources::PERSISTENT_VOLUMES, "pv", json!({"spec": {"csi": csi}}));

    world.put(resources::REPLICATED_VOLUMES, "handle", json!({"status": {"differingBytes": 4096}}));
    says(
        &world.at(DATA),
        Reason::ReplicasDiffer,
        "4 KiB",
        "podium volume discard-replica data -n shop",
    );
    let failed = json!({"status": {"repair": {"failed": true, "message": "e2fsck failed"}}});
    world.put(resources::REPLICATED_VOLUMES, "handle", failed);
    for subject in ["pod.a", DATA] {
        says(
            &world.at(subject),
            Reason::VolumeDamaged,
            "e2fsck failed",
            "podium volume repair data -n shop",
        );
    }
    let requested = json!({"metadata": {"annotations": {"podium.dev/repair": "1"}}});
    world.put(resources::REPLICATED_VOLUMES, "handle", requested);
    says(&world.at(DATA), Reason::RepairPending, "next mounted", "Stop all pods");
}

#[test]
fn each_unscheduled_pod_is_told_the_node_of_its_own_volume() {
    let message = "0/3 nodes are available: 3 node(s) had volume node affinity conflict.";
    let mut fixture = Fixture::new(0);
    for name in ["x", "y"] {
        let pod = json!({
            "spec": {"containers": [{"name": "main"}], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": name}}]},
            "status": {"phase": "Pending", "conditions": [condition("PodScheduled", "False", message)]},
        });
        fixture.put(resources::PODS, &format!("shop/{name}"), pod);
        let claim = json!({"spec": {"volumeName": name}, "status": {"phase": "Bound"}});
        fixture.put(CLAIMS, &format!("shop/{name}"), claim);
        let requirement = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [format!("node-{name}")]});
        let affinity =
            json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [requirement]}]}});
        fixture.put(
            resources::PERSISTENT_VOLUMES,
            name,
            json!({"spec": {"nodeAffinity": affinity}}),
        );
    }
    let troubles = fixture.look().survey("shop").troubles;
    for name in ["x", "y"] {
        let trouble =
            troubles.iter().find(|trouble| trouble.name == format!("pod.{name}")).expect(name);
        says(trouble, Reason::NoNodeMatches, &format!("node-{name}"), "Add that node");
    }

    let volumes =
        ["x", "y"].map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
    let pod = json!({
        "spec": {"containers": [{"name": "main"}], "volumes": volumes},
        "status": {"phase": "Pending", "conditions": [condition("PodScheduled", "False", message)]},
    });
    fixture.put(resources::PODS, "shop/both", pod);
    fixture.node("node-x", &json!({}), &[condition("Ready", "True", "")]);
    for (ready, cause, next) in [
        ("Unknown", "node-y, which is unreachable", "--lost-machine node-y"),
        ("True", "on different nodes", "volume move y -n shop --to-machine node-x"),
    ] {
        fixture.node("node-y", &json!({}), &[condition("Ready", ready, "")]);
        says(&fixture.at("pod.both"), Reason::NoNodeMatches, cause, next);
    }
}

//! The schemas of our own kinds and of metrics, in the form in which k8s-openapi gives the others.

mod access;
mod allotment;
mod backup_plan;
mod join_token;
mod load_balancer;
mod pod_network;
mod pod_roster;
mod replicated_volume;
mod stub_domain;
mod telemetry_export;
mod trouble;

use serde_json::{Value, json};

const CLIENT_CONFIG: &str = "#/$defs/io.k8s.api.admissionregistration.v1.WebhookClientConfig";
const CONDITION: &str = "#/$defs/io.k8s.apimachinery.pkg.apis.meta.v1.Condition";
const METADATA: &str = "#/$defs/io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
const METRICS: &str = "io.k8s.metrics.pkg.apis.metrics.v1beta1";
const QUANTITY: &str = "#/$defs/io.k8s.apimachinery.pkg.api.resource.Quantity";
const NODE_ADDRESS: &str = "#/$defs/io.k8s.api.core.v1.NodeAddress";
const TIME: &str = "#/$defs/io.k8s.apimachinery.pkg.apis.meta.v1.Time";

/// By the name of their definition.
pub(crate) fn definitions() -> impl Iterator<Item = (String, Value)> {
    let all = [
        ("Machine", machine()),
        ("MachineSpec", machine_spec()),
        ("Newcomer", newcomer()),
        ("MachineStatus", machine_status()),
        ("StoreKey", store_key()),
        ("BootPhase", boot_phase()),
        ("OsOrder", os_order()),
        ("OsImage", os_image()),
        ("OsRelease", os_release()),
        ("OsStatus", os_status()),
        ("OsSlot", os_slot()),
        ("OsRefusal", os_refusal()),
        ("ClusterUpgrade", cluster_upgrade()),
        ("ClusterUpgradeSpec", cluster_upgrade_spec()),
        ("ClusterUpgradeStatus", cluster_upgrade_status()),
        ("OsChannel", os_channel()),
        ("OsWindow", os_window()),
        ("OsFailure", os_failure()),
        ("Person", person()),
        ("SchedulerProfile", scheduler_profile()),
        ("SchedulerProfileSpec", scheduler_profile_spec()),
        ("SchedulerWeights", scheduler_weights()),
        ("Extender", extender()),
        ("ExtenderResource", extender_resource()),
    ];
    let all = all
        .into_iter()
        .chain(access::definitions())
        .chain(allotment::definitions())
        .chain(backup_plan::definitions())
        .chain(load_balancer::definitions())
        .chain(join_token::definitions())
        .chain(pod_network::definitions())
        .chain(pod_roster::definitions())
        .chain(replicated_volume::definitions())
        .chain(stub_domain::definitions())
        .chain(trouble::definitions());
    let all = all.chain(telemetry_export::definitions());
    all.map(|(name, schema)| (format!("dev.podium.v1.{name}"), schema)).chain(metrics())
}

fn metrics() -> [(String, Value); 3] {
    let usage = json!({
        "type": "object", "additionalProperties": {"$ref": QUANTITY},
        "description": "Processors on average over the window, and the memory that cannot be taken away at its end.",
    });
    let measured = |what: &str, field: &str, schema: &Value| {
        let fields = json!({
            "apiVersion": text("The version of this representation: metrics.k8s.io/v1beta1."),
            "kind": text(&format!("The kind of this object: {what}Metrics.")),
            "metadata": {"$ref": METADATA, "description": format!("The name and the labels of the {what}.")},
            "timestamp": {"$ref": TIME, "description": "When it was measured."},
            "window": text("For how long before that."),
            field: schema,
        });
        let description = format!("{what}Metrics is what a {what} uses now.");
        (format!("{METRICS}.{what}Metrics"), object(&description, &fields))
    };
    let container = format!("{METRICS}.ContainerMetrics");
    let containers = list(&json!({"$ref": format!("#/$defs/{container}")}), "Those that run.");
    let fields = json!({"name": text("Its name in the pod."), "usage": usage});
    [
        measured("Node", "usage", &usage),
        measured("Pod", "containers", &containers),
        (container, object("ContainerMetrics is what a container uses now.", &fields)),
    ]
}

fn object(description: &str, properties: &Value) -> Value {
    json!({"description": description, "type": "object", "properties": properties})
}

/// An object with a path.
fn kind(name: &str, description: &str, of_name: &str, parts: [&str; 2]) -> Value {
    let [spec, status] = parts;
    object(
        description,
        &json!({
            "apiVersion": text("The version of this representation: podium.dev/v1."),
            "kind": text(&format!("The kind of this object: {name}.")),
            "metadata": {"$ref": METADATA, "description": format!("Standard object metadata; the name is {of_name}.")},
            "spec": own(&format!("{name}Spec"), spec),
            "status": own(&format!("{name}Status"), status),
        }),
    )
}

fn text(description: &str) -> Value {
    json!({"type": "string", "description": description})
}

fn flag(description: &str) -> Value {
    json!({"type": "boolean", "description": description})
}

fn number(format: &str, description: &str) -> Value {
    json!({"type": "integer", "format": format, "description": description})
}

fn list(items: &Value, description: &str) -> Value {
    json!({"type": "array", "items": items, "description": description})
}

/// One of the definitions here.
fn own(name: &str, description: &str) -> Value {
    json!({"$ref": format!("#/$defs/dev.podium.v1.{name}"), "description": description})
}

fn person() -> Value {
    object(
        "Person is somebody who may speak to the API, with a certificate that counts as long as the Person is there. What they may do, bindings of roles say.",
        &json!({
            "apiVersion": text("The version of this representation: podium.dev/v1."),
            "kind": text("The kind of this object: Person."),
            "metadata": {"$ref": METADATA, "description": "Standard object metadata; the name is that of the user."},
        }),
    )
}

fn machine() -> Value {
    kind(
        "Machine",
        "Machine is a computer of the cluster: how others reach it, and what it reports about itself. Its Node has the same name.",
        "that of the machine's Node",
        ["How other machines reach this one.", "What the machine reports about itself. Read-only."],
    )
}

fn machine_spec() -> Value {
    object(
        "MachineSpec says how other machines reach this one, and what an administrator or the cluster wants of it.",
        &json!({
            "identityKey": text("The public half of its identity key (SubjectPublicKeyInfo in DER, base64): who proves it is this machine."),
            "publicKey": text("The public key of the machine's overlay link (WireGuard, base64)."),
            "endpoint": text("The address:port at which its overlay link receives."),
            "pathMTU": number("int32", "The largest packet that passes between it and other machines, while that is less than its link claims."),
            "podCIDRs": list(&json!({"type": "string"}), "The ranges of pod addresses that are on this machine."),
            "voting": text("Whether it may vote in the store: Preferred, Allowed, Reserve, Denied or Expelled. No machine writes this itself."),
            "os": own("OsOrder", "Which version of Podium the machine should run. The cluster writes it, as its ClusterUpgrade says."),
            "newcomer": own("Newcomer", "How the machine came, if the cluster has booted it over the network."),
        }),
    )
}

fn newcomer() -> Value {
    object(
        "Newcomer is a blank machine that the cluster has booted over the network.",
        &json!({
            "address": text("Where it waits."),
            "fingerprint": text("The fingerprint of the key that it has until it is switched off. Its console shows the same."),
            "hardware": text("What it says it is made of."),
            "approved": flag("Whether it shall be given the cluster's secrets, install itself and join. Holds for this fingerprint alone."),
            "refusal": text("Why it did not install itself, if it was approved before."),
        }),
    )
}

fn machine_status() -> Value {
    object(
        "MachineStatus is what a machine reports about itself.",
        &json!({
            "addresses": list(&json!({"$ref": NODE_ADDRESS}), "The machine's own addresses, the preferred one first."),
            "bootID": text("Changes with every boot."),
            "bootedAt": {"$ref": TIME, "description": "When the machine booted, by its own clock."},
            "version": text("The version of Podium that it runs."),
            "kernel": text("The release of its kernel."),
            "architecture": text("Its processor architecture, such as amd64."),
            "voter": flag("Whether it votes in the store."),
            "phases": list(&json!({"$ref": "#/$defs/dev.podium.v1.BootPhase"}), "The phases of its last boot, in order."),
            "room": list(&own("Room", "Of one disk."), "What is left for new volumes of the class local."),
            "storeKey": own("StoreKey", "With what its log and snapshots are encrypted, if it has some and they are."),
            "os": own("OsStatus", "What the machine's two slots hold, and how far it is with the version that it should run."),
            "conditions": list(&json!({"$ref": CONDITION}), "Ready and others."),
        }),
    )
}

fn store_key() -> Value {
    object(
        "StoreKey is the key of one machine's copy of the store.",
        &json!({
            "number": number("int64", "Each is higher than the one before. The annotation podium.dev/store-key asks for a higher one."),
            "madeAt": {"$ref": TIME, "description": "When it was made."},
            "rotating": flag("Whether the one before it is still on the disk, or files that are in the clear."),
            "sealed": flag("Whether it lies on an encrypted STATE. If not, who has the disk has the key."),
        }),
    )
}

fn boot_phase() -> Value {
    let mut phase = object(
        "BootPhase is one step of a boot.",
        &json!({
            "name": text("What the step did."),
            "durationMilliseconds": number("int64", "How long it took."),
        }),
    );
    phase["required"] = json!(["name", "durationMilliseconds"]);
    phase
}

fn os_order() -> Value {
    object(
        "OsOrder says which version a machine should have, and whether it is to boot it.",
        &json!({
            "version": text("The version, such as 0.2.0."),
            "image": own("OsImage", "Its image."),
            "boot": flag("Whether to boot it. Otherwise it is to be ready in the machine's other slot."),
            "generation": number("int64", "Of the ClusterUpgrade. A version that has failed is tried again only under another one."),
        }),
    )
}

fn os_image() -> Value {
    object(
        "OsImage is an image of the operating system, and where it is to be had; without a place, from machines that have it.",
        &json!({
            "digest": text("What the file is: sha256: and its digest."),
            "signature": text("An Ed25519 signature (base64) of the line 'podium os image ' and the digest."),
            "url": text("Where the file is, by https."),
            "reference": text("Where it is in a registry: an artifact whose only layer is the file."),
        }),
    )
}

fn os_release() -> Value {
    object(
        "OsRelease is a version of Podium.",
        &json!({
            "version": text("The version, such as 0.2.0."),
            "image": own("OsImage", "Its image."),
        }),
    )
}

fn os_status() -> Value {
    object(
        "OsStatus says what a machine's two slots hold, and how far it is with the version that it should run.",
        &json!({
            "running": own("OsSlot", "What the machine runs."),
            "other": own("OsSlot", "What is in the other slot."),
            "generation": number("int64", "Which order the rest is about; 0 for none."),
            "phase": text("Idle, Fetching, Refused, Staged, Booting, Trying, Running or FellBack."),
            "message": text("What is waited for, or why it failed."),
            "refusals": list(&json!({"$ref": "#/$defs/dev.podium.v1.OsRefusal"}), "Why the machine does not take the image."),
        }),
    )
}

fn os_slot() -> Value {
    object(
        "OsSlot is an image on a machine.",
        &json!({
            "version": text("The version, such as 0.2.0."),
            "digest": text("What the file is: sha256: and its digest."),
            "blessed": flag("Whether it has served on this machine."),
        }),
    )
}

fn os_refusal() -> Value {
    object(
        "OsRefusal is a check that an image has failed.",
        &json!({
            "check": text("Which check, in one word."),
            "found": text("What it has found."),
            "advice": text("What to do about it."),
        }),
    )
}

fn cluster_upgrade() -> Value {
    kind(
        "ClusterUpgrade",
        "ClusterUpgrade says which version of Podium all machines are to run. There is one; to go back, it names the version before.",
        "cluster",
        ["Which version is wanted.", "How far that is. Read-only."],
    )
}

fn cluster_upgrade_spec() -> Value {
    object(
        "ClusterUpgradeSpec says which version is wanted, and how machines get to it.",
        &json!({
            "version": text("The version, such as 0.2.0."),
            "image": own("OsImage", "Its image."),
            "apply": flag("Whether machines are to boot it. Otherwise it is only to be ready on all of them. Default: true."),
            "maxUnavailable": number("int32", "How many machines may be away at once; of the voters always one. Default: 1."),
            "channel": own("OsChannel", "Where the cluster looks for new versions by itself."),
        }),
    )
}

fn cluster_upgrade_status() -> Value {
    object(
        "ClusterUpgradeStatus says how far an upgrade is.",
        &json!({
            "observedGeneration": number("int64", "Which generation of the spec the rest is about."),
            "before": own("OsRelease", "What most machines ran when this generation was first seen: where they go back to."),
            "failed": own("OsFailure", "The machine on which the version did not work. All return then."),
            "firstAt": {"$ref": TIME, "description": "When the first machine had served with the version."},
            "machines": number("int32", "How many machines there are."),
            "updated": number("int32", "How many of them run the version, and have served with it."),
            "waitsFor": list(&json!({"type": "string"}), "What keeps the upgrade from going on."),
            "conditions": list(&json!({"$ref": CONDITION}), "Progressing, Done and Failed."),
        }),
    )
}

fn os_channel() -> Value {
    object(
        "OsChannel is where new versions are announced, and how they are taken.",
        &json!({
            "url": text("Where the signed file is that names the newest version, by https."),
            "waitHours": number("int32", "How long the first machine runs a version before the others get it. Default: 24."),
            "windows": list(&json!({"$ref": "#/$defs/dev.podium.v1.OsWindow"}), "When machines may reboot; at any time if there are none."),
        }),
    )
}

fn os_window() -> Value {
    object(
        "OsWindow is hours of a week, in UTC.",
        &json!({
            "days": list(&json!({"type": "string"}), "The days on which it begins, such as Sat. Every day if there are none."),
            "from": text("When it begins, such as 02:00."),
            "to": text("When it ends, such as 05:00; on the next day if that is no later than it begins."),
        }),
    )
}

fn os_failure() -> Value {
    object(
        "OsFailure says where a version did not work.",
        &json!({
            "machine": text("The machine."),
            "reason": text("Why, in the machine's words."),
        }),
    )
}

fn scheduler_profile() -> Value {
    object(
        "SchedulerProfile says how the cluster's scheduler places the pods that have its name as their schedulerName.",
        &json!({
            "apiVersion": text("The version of this representation: podium.dev/v1."),
            "kind": text("The kind of this object: SchedulerProfile."),
            "metadata": {"$ref": METADATA, "description": "Standard object metadata; the name is the schedulerName."},
            "spec": own("SchedulerProfileSpec", "How pods are placed."),
        }),
    )
}

fn scheduler_profile_spec() -> Value {
    object(
        "SchedulerProfileSpec says which of the nodes that fit is the best, and who else is asked.",
        &json!({
            "strategy": text("LeastAllocated prefers empty nodes and spreads workloads; MostAllocated fills nodes. Default: LeastAllocated."),
            "weights": own("SchedulerWeights", "How much each part of a node's score counts."),
            "extenders": list(&json!({"$ref": "#/$defs/dev.podium.v1.Extender"}), "Servers that are asked about each pod, in this order."),
        }),
    )
}

fn scheduler_weights() -> Value {
    object(
        "SchedulerWeights says how much each part of a node's score counts, from 0 to 100.",
        &json!({
            "taints": number("int32", "That the node has no PreferNoSchedule taint against the pod. Default: 3."),
            "nodeAffinity": number("int32", "What the pod prefers of nodes. Default: 2."),
            "podAffinity": number("int32", "Which pods it prefers to be near, or far from. Default: 3."),
            "spread": number("int32", "That few pods like it are there. Default: 2."),
            "resources": number("int32", "How empty the node is, or how full. Default: 1."),
            "images": number("int32", "That the node has its images; counts a tenth of the others. Default: 1."),
        }),
    )
}

fn extender() -> Value {
    object(
        "Extender is a server that speaks the protocol of Kubernetes' scheduler extenders.",
        &json!({
            "name": text("What it is called in messages."),
            "clientConfig": {"$ref": CLIENT_CONFIG, "description": "Where it is. A verb is added to the path."},
            "filterVerb": text("Where it says which nodes will do; it is not asked that without."),
            "prioritizeVerb": text("Where it gives nodes from 0 to 10 points; it is not asked that without."),
            "bindVerb": text("Where it is told to bind the pod itself. One extender of a profile may have this."),
            "weight": number("int32", "How much its points count, from 1 to 100. Default: 1."),
            "ignorable": flag("Whether pods are placed without its filter when that fails."),
            "nodeCacheCapable": flag("Whether it is sent the names of nodes instead of the Nodes."),
            "managedResources": list(&json!({"$ref": "#/$defs/dev.podium.v1.ExtenderResource"}), "It is asked only about pods that request one of these; about all if there are none."),
            "httpTimeout": text("How long one call may take, 30s at most. Default: 5s."),
        }),
    )
}

fn extender_resource() -> Value {
    object(
        "ExtenderResource is an extended resource that an extender manages.",
        &json!({
            "name": text("Such as example.com/gpu."),
            "ignoredByScheduler": flag("Whether the scheduler leaves it to the extender to see that a node has enough of it."),
        }),
    )
}

//! OpenAPI schemas of the podium.dev and metrics kinds, in the format that k8s-openapi uses for the other kinds.

mod access;
mod access_policy;
mod allotment;
mod backup_plan;
mod join_token;
mod load_balancer;
mod machine_config_patch;
mod machine_operation;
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

/// The schemas, by definition name.
pub(crate) fn definitions() -> impl Iterator<Item = (String, Value)> {
    let schemas = [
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
        ("DrainRecord", drain_record()),
        ("OsChannel", os_channel()),
        ("OsWindow", os_window()),
        ("OsFailure", os_failure()),
        ("OsSubstitute", os_substitute()),
        ("Person", person()),
        ("PersonSpec", person_spec()),
        ("SchedulerProfile", scheduler_profile()),
        ("SchedulerProfileSpec", scheduler_profile_spec()),
        ("SchedulerWeights", scheduler_weights()),
        ("Extender", extender()),
        ("ExtenderResource", extender_resource()),
    ];
    let schemas = schemas
        .into_iter()
        .chain(access::definitions())
        .chain(access_policy::definitions())
        .chain(allotment::definitions())
        .chain(backup_plan::definitions())
        .chain(load_balancer::definitions())
        .chain(join_token::definitions())
        .chain(pod_network::definitions())
        .chain(pod_roster::definitions())
        .chain(replicated_volume::definitions())
        .chain(stub_domain::definitions())
        .chain(machine_config_patch::definitions())
        .chain(machine_operation::definitions())
        .chain(trouble::definitions());
    let schemas = schemas.chain(telemetry_export::definitions());
    schemas.map(|(name, schema)| (format!("dev.podium.v1.{name}"), schema)).chain(metrics())
}

/// The schemas of NodeMetrics, PodMetrics and ContainerMetrics, by definition name.
fn metrics() -> [(String, Value); 3] {
    let usage = json!({
        "type": "object", "additionalProperties": {"$ref": QUANTITY},
        "description": "Average CPU usage over the window, and the memory working set at its end.",
    });
    let metrics_kind = |subject: &str, field: &str, schema: &Value| {
        let fields = json!({
            "apiVersion": text("The version of this representation: metrics.k8s.io/v1beta1."),
            "kind": text(&format!("The kind of this object: {subject}Metrics.")),
            "metadata": {"$ref": METADATA, "description": format!("The name and the labels of the {subject}.")},
            "timestamp": {"$ref": TIME, "description": "Time of the measurement."},
            "window": text("Length of the measurement window, which ends at the timestamp."),
            field: schema,
        });
        let description = format!("{subject}Metrics is the current resource usage of a {subject}.");
        (format!("{METRICS}.{subject}Metrics"), object(&description, &fields))
    };
    let container = format!("{METRICS}.ContainerMetrics");
    let containers = list(
        &json!({"$ref": format!("#/$defs/{container}")}),
        "Metrics of the running containers.",
    );
    let fields = json!({"name": text("Name of the container."), "usage": usage});
    [
        metrics_kind("Node", "usage", &usage),
        metrics_kind("Pod", "containers", &containers),
        (
            container,
            object("ContainerMetrics is the current resource usage of a container.", &fields),
        ),
    ]
}

fn object(description: &str, properties: &Value) -> Value {
    json!({"description": description, "type": "object", "properties": properties})
}

/// The schema of a top-level kind with a spec and a status.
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

/// A reference to a podium.dev schema definition.
fn own(name: &str, description: &str) -> Value {
    json!({"$ref": format!("#/$defs/dev.podium.v1.{name}"), "description": description})
}

fn person() -> Value {
    object(
        "Person is an API user whose client certificate is accepted as long as the Person exists. Permissions come \
         from RBAC role bindings.",
        &json!({
            "apiVersion": text("The version of this representation: podium.dev/v1."),
            "kind": text("The kind of this object: Person."),
            "metadata": {"$ref": METADATA, "description": "Standard object metadata; the name is the username."},
            "spec": own("PersonSpec", "Attributes of the user."),
        }),
    )
}

fn person_spec() -> Value {
    object(
        "PersonSpec holds the attributes of a user.",
        &json!({
            "groups": list(&json!({"type": "string"}), "Groups of the user, for role bindings. A change applies to the next request."),
        }),
    )
}

fn machine() -> Value {
    kind(
        "Machine",
        "Machine is a host in the cluster, with its connection details and self-reported status. Its Node has the same name.",
        "that of the machine's Node",
        [
            "Connection details and desired state of the machine.",
            "Status reported by the machine. Read-only.",
        ],
    )
}

fn machine_spec() -> Value {
    object(
        "MachineSpec holds a machine's connection details and the desired state set by an administrator or the cluster.",
        &json!({
            "identityKey": text("Public identity key (SubjectPublicKeyInfo in DER, base64). The holder of the private key authenticates \
             as this machine."),
            "publicKey": text("WireGuard public key of the machine's overlay interface (base64)."),
            "endpoint": text("The address:port on which the overlay interface listens."),
            "pathMTU": number("int32", "Path MTU to other machines. Set only while it is below the interface's MTU."),
            "podCIDRs": list(&json!({"type": "string"}), "Pod CIDRs assigned to this machine."),
            "voting": text("Eligibility as a Raft voter: Preferred, Allowed, Reserve, Denied or Expelled. A machine never sets this itself."),
            "os": own("OsOrder", "Desired Podium version. The cluster sets it from the ClusterUpgrade."),
            "newcomer": own("Newcomer", "Provisioning details, if the cluster booted this machine over the network."),
        }),
    )
}

fn newcomer() -> Value {
    object(
        "Newcomer describes an unprovisioned machine that the cluster has booted over the network.",
        &json!({
            "address": text("Address at which the machine waits for approval."),
            "fingerprint": text("Fingerprint of the machine's temporary key, which lasts until power-off. The console shows the same fingerprint."),
            "hardware": text("Hardware description reported by the machine."),
            "approved": flag("Whether the machine may receive the cluster's secrets, install and join. Applies only to this fingerprint."),
            "refusal": text("Reason why installation failed after an earlier approval."),
        }),
    )
}

fn machine_status() -> Value {
    object(
        "MachineStatus is the status that a machine reports.",
        &json!({
            "addresses": list(&json!({"$ref": NODE_ADDRESS}), "The machine's own addresses, the preferred one first."),
            "buildProfile": text("Cargo profile of the running binaries. dist is the production build."),
            "shuttingDown": {"type": "boolean", "description": "True from the start of a shutdown or reboot until the next boot."},
            "configDigest": text("Short digest of the active machine config."),
            "sharedSettings": list(&json!({"type": "string"}), "FIELD=VALUE for each setting that other machines must have too."),
            "adminKeys": list(&json!({"type": "string"}), "Fingerprints of the current cluster.adminKey and of earlier ones, newest first."),
            "keyRevision": number("int64", "On a voter, the store revision of the last key rotation that it enforces."),
            "bootID": text("Identifier that changes with every boot."),
            "bootedAt": {"$ref": TIME, "description": "When the machine booted, by its own clock."},
            "version": text("Running Podium version."),
            "kernel": text("Kernel release."),
            "architecture": text("CPU architecture, such as amd64."),
            "voter": flag("Whether the machine is a Raft voter."),
            "learner": flag("Whether the machine has a copy of the store, but no vote."),
            "phases": list(&json!({"$ref": "#/$defs/dev.podium.v1.BootPhase"}), "Phases of the last boot, in order."),
            "room": list(&own("Room", "Free capacity of one disk."), "Free capacity for new volumes of the StorageClass local."),
            "storeKey": own("StoreKey", "Key that encrypts the machine's Raft log and snapshots, if it has them and they are encrypted."),
            "os": own("OsStatus", "Contents of the machine's two boot slots, and its upgrade progress."),
            "conditions": list(&json!({"$ref": CONDITION}), "Conditions of the machine, including Ready."),
        }),
    )
}

fn store_key() -> Value {
    object(
        "StoreKey describes the encryption key of one machine's replica of the store.",
        &json!({
            "number": number("int64", "Key number, which increases with each rotation. The annotation podium.dev/store-key requests a higher one."),
            "madeAt": {"$ref": TIME, "description": "Time at which the key was generated."},
            "rotating": flag("Whether the previous key or unencrypted files are still on disk."),
            "sealed": flag("Whether the key is on an encrypted STATE partition. Otherwise anyone with the disk can read the key."),
        }),
    )
}

fn boot_phase() -> Value {
    let mut phase = object(
        "BootPhase is one step of a boot.",
        &json!({
            "name": text("Name of the step."),
            "durationMilliseconds": number("int64", "Duration of the step in milliseconds."),
        }),
    );
    phase["required"] = json!(["name", "durationMilliseconds"]);
    phase
}

fn os_order() -> Value {
    object(
        "OsOrder is a machine's desired OS version, and whether to boot it.",
        &json!({
            "version": text("The version, such as 0.2.0."),
            "image": own("OsImage", "OS image of this version."),
            "boot": flag("Whether to boot the version. Otherwise it is only staged in the inactive boot slot."),
            "generation": number("int64", "Generation of the ClusterUpgrade. A failed version is retried only under a new generation."),
            "acceptedLosses": list(&json!({"type": "string"}), "The ClusterUpgrade's acceptedLosses."),
        }),
    )
}

fn os_image() -> Value {
    object(
        "OsImage identifies an OS image and its location. Without a location, it is fetched from machines that have it.",
        &json!({
            "digest": text("Digest of the image file, prefixed with sha256:."),
            "signature": text("An Ed25519 signature (base64) of the line 'podium os image ' and the digest."),
            "url": text("HTTPS URL of the image file."),
            "reference": text("Registry reference of an artifact whose only layer is the image file."),
        }),
    )
}

fn os_release() -> Value {
    object(
        "OsRelease is a version of Podium.",
        &json!({
            "version": text("The version, such as 0.2.0."),
            "image": own("OsImage", "OS image of this version."),
        }),
    )
}

/// A map from CPU architectures to releases.
fn releases(description: &str) -> Value {
    let release = json!({"$ref": "#/$defs/dev.podium.v1.OsRelease"});
    json!({"type": "object", "additionalProperties": release, "description": description})
}

fn substitutes(description: &str) -> Value {
    let substitute = json!({"$ref": "#/$defs/dev.podium.v1.OsSubstitute"});
    json!({"type": "object", "additionalProperties": substitute, "description": description})
}

fn os_status() -> Value {
    object(
        "OsStatus reports the contents of a machine's two boot slots and its upgrade progress.",
        &json!({
            "running": own("OsSlot", "Image in the active slot."),
            "other": own("OsSlot", "Image in the inactive slot."),
            "generation": number("int64", "Generation of spec.os that the other fields refer to; 0 for none."),
            "phase": text("Idle, Fetching, Refused, Staged, Booting, Trying, Running or FellBack."),
            "message": text("The step that is being waited for, or the cause of the failure."),
            "refusals": list(&json!({"$ref": "#/$defs/dev.podium.v1.OsRefusal"}), "Reasons why the machine rejects the image."),
            "buildOptions": list(&json!({"type": "string"}), "Options of podium image build that the running image has recorded."),
            "warnings": list(&json!({"type": "string"}), "What the machine would lose by booting the image in the inactive slot."),
        }),
    )
}

fn os_slot() -> Value {
    object(
        "OsSlot describes the image in one boot slot.",
        &json!({
            "version": text("The version, such as 0.2.0."),
            "digest": text("Digest of the image file, prefixed with sha256:."),
            "blessed": flag("Whether the image has passed boot assessment on this machine."),
        }),
    )
}

fn os_refusal() -> Value {
    object(
        "OsRefusal is a check that an image has failed.",
        &json!({
            "check": text("One-word name of the check."),
            "found": text("Problem that the check found."),
            "advice": text("Suggested remedy."),
        }),
    )
}

fn cluster_upgrade() -> Value {
    kind(
        "ClusterUpgrade",
        "ClusterUpgrade is a singleton that sets the Podium version for all machines. To roll back, set it to the \
         previous version.",
        "cluster",
        ["Desired version.", "Upgrade progress. Read-only."],
    )
}

fn cluster_upgrade_spec() -> Value {
    object(
        "ClusterUpgradeSpec sets the desired version and the rollout options.",
        &json!({
            "version": text("The version, such as 0.2.0."),
            "image": own("OsImage", "OS image of this version, if all machines have one CPU architecture."),
            "architectures": releases("OS image for each CPU architecture (amd64, arm64), instead of image. An entry's version defaults to spec.version."),
            "substitutes": substitutes("Images that individual machines run instead, by machine name. For a rollback, copy status.beforeSubstitutes."),
            "apply": flag("Whether machines boot the version. Otherwise it is only staged on all of them. Default: true."),
            "maxUnavailable": number("int32", "Maximum number of machines that may be unavailable at once. Voters are always upgraded one at a time. Default: 1."),
            "acceptedLosses": list(&json!({"type": "string"}), "What machines may lose although they use it: module/NAME, firmware/DRIVER, \
             runtime/HANDLER, parameter/NAME or phase/NAME."),
            "stopInPlace": flag("Whether a pod that fits no other machine stops with its machine, although a PodDisruptionBudget forbids that."),
            "channel": own("OsChannel", "Release channel that the cluster checks for new versions automatically."),
        }),
    )
}

fn cluster_upgrade_status() -> Value {
    object(
        "ClusterUpgradeStatus reports the progress of an upgrade.",
        &json!({
            "observedGeneration": number("int64", "Generation of the spec that this status refers to."),
            "before": own("OsRelease", "Rollback target: the version that most machines ran when this generation was first observed."),
            "beforeByArchitecture": releases("Rollback target of each CPU architecture. Set only in a cluster that has several."),
            "beforeSubstitutes": substitutes("Rollback targets of the machines that ran another build than most, by machine name."),
            "failed": own("OsFailure", "The machine on which the version failed. All machines then roll back."),
            "firstAt": {"$ref": TIME, "description": "Time at which the first machine passed boot assessment with the version."},
            "machines": number("int32", "Total number of machines."),
            "updated": number("int32", "Number of machines that run the version and have passed boot assessment."),
            "waitsFor": list(&json!({"type": "string"}), "Blockers that the upgrade is waiting for."),
            "blockedSince": {"type": "object", "additionalProperties": {"$ref": TIME}, "description": "Time since which a PodDisruptionBudget has blocked each machine's last drain."},
            "drains": {"type": "object", "additionalProperties": {"$ref": "#/$defs/dev.podium.v1.DrainRecord"}, "description": "Drains whose workloads the upgrade still waits for, by machine name."},
            "conditions": list(&json!({"$ref": CONDITION}), "Progressing, Done and Failed."),
        }),
    )
}

fn drain_record() -> Value {
    object(
        "DrainRecord has the size of the workloads on one machine before its drain.",
        &json!({
            "readyPods": {"type": "object", "additionalProperties": {"type": "integer", "format": "int32"}, "description": "Number of ready pods in the whole cluster, by the UID of each workload."},
            "startedAt": {"$ref": TIME, "description": "Time at which the drain began."},
            "endedAt": {"$ref": TIME, "description": "Time at which the machine was back, or its drain was given up."},
        }),
    )
}

fn os_channel() -> Value {
    object(
        "OsChannel configures a release channel and the automatic rollout of its versions.",
        &json!({
            "url": text("HTTPS URL of the signed file that names the latest version."),
            "waitHours": number("int32", "Hours that the first machine runs a version before the others are upgraded. Default: 24."),
            "windows": list(&json!({"$ref": "#/$defs/dev.podium.v1.OsWindow"}), "Maintenance windows in which machines may reboot. Empty means any time."),
        }),
    )
}

fn os_window() -> Value {
    object(
        "OsWindow is a weekly maintenance window, in UTC.",
        &json!({
            "days": list(&json!({"type": "string"}), "Days on which the window starts, such as Sat. Empty means every day."),
            "from": text("Start time, such as 02:00."),
            "to": text("End time, such as 05:00. A time that is not after the start refers to the next day."),
        }),
    )
}

fn os_substitute() -> Value {
    object(
        "OsSubstitute names a build that a machine has in a boot slot, and runs in place of another build of the same version.",
        &json!({
            "digest": text("Digest of the machine's own image."),
            "replaces": text("Digest of the cluster's image. The substitute has no effect on any other image."),
        }),
    )
}

fn os_failure() -> Value {
    object(
        "OsFailure identifies the machine on which a version failed.",
        &json!({
            "machine": text("Name of the machine."),
            "reason": text("Cause reported by the machine."),
        }),
    )
}

fn scheduler_profile() -> Value {
    object(
        "SchedulerProfile configures the built-in scheduler for pods whose schedulerName is the profile's name.",
        &json!({
            "apiVersion": text("The version of this representation: podium.dev/v1."),
            "kind": text("The kind of this object: SchedulerProfile."),
            "metadata": {"$ref": METADATA, "description": "Standard object metadata; the name is the schedulerName."},
            "spec": own("SchedulerProfileSpec", "Scheduling configuration."),
        }),
    )
}

fn scheduler_profile_spec() -> Value {
    object(
        "SchedulerProfileSpec configures node scoring and scheduler extenders.",
        &json!({
            "strategy": text("LeastAllocated prefers empty nodes and spreads workloads; MostAllocated fills nodes. Default: LeastAllocated."),
            "weights": own("SchedulerWeights", "Weights of the components of a node's score."),
            "extenders": list(&json!({"$ref": "#/$defs/dev.podium.v1.Extender"}), "Scheduler extenders, called in this order for each pod."),
        }),
    )
}

fn scheduler_weights() -> Value {
    object(
        "SchedulerWeights sets the weight of each component of a node's score, from 0 to 100.",
        &json!({
            "taints": number("int32", "Weight of having no untolerated PreferNoSchedule taint. Default: 3."),
            "nodeAffinity": number("int32", "Weight of preferred node affinity. Default: 2."),
            "podAffinity": number("int32", "Weight of preferred pod affinity and anti-affinity. Default: 3."),
            "spread": number("int32", "Weight of spreading similar pods. Default: 2."),
            "resources": number("int32", "Weight of the node's resource allocation. Default: 1."),
            "images": number("int32", "Weight of image locality, scaled to a tenth of the other components. Default: 1."),
        }),
    )
}

fn extender() -> Value {
    object(
        "Extender is a server that implements the Kubernetes scheduler extender protocol.",
        &json!({
            "name": text("Name of the extender in messages."),
            "clientConfig": {"$ref": CLIENT_CONFIG, "description": "Connection settings of the extender. The verb is appended to the path."},
            "filterVerb": text("Verb of the call that filters nodes. If empty, the call is skipped."),
            "prioritizeVerb": text("Verb of the call that scores nodes from 0 to 10. If empty, the call is skipped."),
            "bindVerb": text("Verb of the call that delegates pod binding to the extender. At most one extender per profile may set it."),
            "weight": number("int32", "Weight of the extender's scores, from 1 to 100. Default: 1."),
            "ignorable": flag("Whether scheduling continues without the extender's filter when the call fails."),
            "nodeCacheCapable": flag("Whether the extender receives node names instead of Node objects."),
            "managedResources": list(&json!({"$ref": "#/$defs/dev.podium.v1.ExtenderResource"}), "The extender is called only for pods that request one of these resources. Empty means all pods."),
            "httpTimeout": text("Timeout of one call, at most 30s. Default: 5s."),
        }),
    )
}

fn extender_resource() -> Value {
    object(
        "ExtenderResource is an extended resource that an extender manages.",
        &json!({
            "name": text("Resource name, such as example.com/gpu."),
            "ignoredByScheduler": flag("Whether the scheduler leaves the capacity check for this resource to the extender."),
        }),
    )
}

//! Diagnosis of PersistentVolumeClaims (PVCs) in lifecycle order: StorageClass, first consumer, binding, expansion and deletion. Also finds
//! the PVC that blocks a pod.
//!
//! A diagnosis reveals nothing about StorageClasses and PersistentVolumes that the user could not already read in the namespace's Events.

use podium_types::kind::resources;
use podium_types::kinds::podium::allotment::pending_repair;
use podium_types::object::{self, at, list_at};
use podium_types::problem::AttachFailure;
use podium_types::storage::{self, CLAIM_PROTECTION, NO_PROVISIONER, SELECTED_NODE};
use podium_types::{quantity, trash};
use serde_json::Value;

use crate::namespace::{self, DELETION_GRACE_SECONDS, NamespaceView, REPEATED_WITHIN_SECONDS};
use crate::summary::{ObjectSummary, mentions, text, true_condition};
use crate::trouble::{Finding, Severity, Trouble, quote, shell_safe};
use crate::{Reason, pod};

const KIND: &str = "PersistentVolumeClaim";
/// Time within which a running provisioner creates a volume or reports an error.
const PROVISIONING_GRACE_SECONDS: i64 = 60;

#[derive(Clone, Copy)]
struct Claim<'c, 'a> {
    view: &'c NamespaceView<'a>,
    object: &'c Value,
}

/// Diagnoses the named PVC.
pub(crate) fn one(view: &NamespaceView<'_>, name: &str) -> Option<Trouble> {
    view.get(resources::PERSISTENT_VOLUME_CLAIMS, name)
        .map(|object| Claim { view, object: &object }.into_trouble())
}

/// Diagnoses all PVCs in a namespace.
pub(crate) fn all(view: &NamespaceView<'_>) -> Vec<Trouble> {
    let summaries = view.cache.summaries(&resources::PERSISTENT_VOLUME_CLAIMS, Some(view.name));
    let diagnose = summaries
        .map_while(|it| view.parse_within_budget(&it))
        .map(|object| Claim { view, object: &object }.into_trouble());
    diagnose.take_while(|_| !view.is_spent()).collect()
}

/// Finds a PVC that prevents a pod from being scheduled or started. A PVC that is waiting for the scheduler does not count.
pub(crate) fn blocking_claim(view: &NamespaceView<'_>, pod: &Value) -> Option<Finding> {
    let found = list_at(pod, &["spec", "volumes"]).iter().filter_map(|volume| {
        let name = storage::claim_name(object::name(pod), volume)?;
        let (is_ephemeral, shown) = (volume["ephemeral"].is_object(), shell_safe(&name));
        let Some(object) = view.get(resources::PERSISTENT_VOLUME_CLAIMS, &name) else {
            return Some(missing(view, pod, &shown, is_ephemeral));
        };
        if is_ephemeral && !storage::is_owned_by(&object, object::uid(pod)) {
            let because = format!("PVC {shown} was not created for this pod");
            return Some(Finding::new(
                Reason::ClaimMissing,
                because,
                "Rename the pod or its ephemeral volume",
            ));
        }
        if object::deletion_timestamp(&object).is_some()
            && text(pod, &["spec", "nodeName"]).is_empty()
        {
            let next = format!(
                "Recreate the PVC once it is deleted; `podium why pvc/{shown} -n {}` shows what blocks the deletion",
                view.name
            );
            return Some(Finding::new(
                Reason::ClaimMissing,
                format!("PVC {shown} is being deleted"),
                next,
            ));
        }
        let claim = Claim { view, object: &object };
        if let Some(closed) = claim.closed().or_else(|| claim.check_damage()) {
            let because = format!("PVC {shown} is unavailable: {}", closed.because);
            return Some(Finding { because, ..closed });
        }
        let finding = claim.without_volume()?;
        Some(Finding {
            because: format!("PVC {shown} is not bound: {}", finding.because),
            ..finding
        })
    });
    found.min_by_key(Finding::rank)
}

/// Reports why one of a pod's volumes cannot be attached to its node, if an Event gives the cause.
pub(crate) fn attach_failure(view: &NamespaceView<'_>, pod: &Value) -> Option<Finding> {
    storage::claims_of(pod).into_iter().find_map(|name| {
        let claim = view.get(resources::PERSISTENT_VOLUME_CLAIMS, &name)?;
        let volume = text(&claim, &["spec", "volumeName"]);
        let called =
            storage::unique_name(&view.get_cluster_scoped(resources::PERSISTENT_VOLUMES, volume)?)?;
        let node = view.node(text(pod, &["spec", "nodeName"]))?;
        if list_at(&node, &["status", "volumesAttached"]).iter().any(|it| it["name"] == called) {
            return None;
        }
        let is_of_it = |event: &Value| text(event, &["message"]).contains(&format!("{volume:?}"));
        let report = view.latest_event(pod, "FailedAttachVolume", is_of_it)?;
        let finding = if AttachFailure::find(&report.message).is_some() {
            Finding::new(
                Reason::VolumeBusy,
                format!("another node still has the volume of PVC {} attached", shell_safe(&name)),
                pod::RELEASE,
            )
        } else {
            Finding::new(
                Reason::VolumeFailed,
                quote(&report.message),
                "Check the logs of the volume's driver",
            )
        };
        Some(finding.since(report.first))
    })
}

/// Returns the node to which one of a pod's volumes is tied.
pub(crate) fn find_node(view: &NamespaceView<'_>, pod: &Value) -> Option<String> {
    storage::claims_of(pod).into_iter().find_map(|name| {
let claim = view.get(resources::PERSISTENT_VOLUME_CLAIMS, &name)?;
let volume = view.get_cluster_scoped(resources::PERSISTENT_VOLUMES, text(&claim, &["spec", "volumeName"]))?;
let requirement = &volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0]["matchExpressions"][0];
let node = requirement["values"][0].as_str()?;
(requirement["key"] == "kubernetes.io/hostname" && requirement["operator"] == "In").then(|| shell_safe(node))
})
}

fn missing(view: &NamespaceView<'_>, pod: &Value, name: &str, is_ephemeral: bool) -> Finding {
    if !is_ephemeral {
        let next = "Create the PVC, or correct claimName in the pod's spec";
        return Finding::new(Reason::ClaimMissing, format!("there is no PVC {name}"), next);
    }
    match view.latest_event(pod, "FailedBinding", |_| true) {
        Some(report) => Finding::new(
            Reason::ClaimMissing,
            quote(&report.message),
            "Correct the volumeClaimTemplate, or raise the limit",
        ),
        None => Finding::waiting(Reason::Starting, format!("PVC {name} is about to be created")),
    }
}

impl Claim<'_, '_> {
    fn into_trouble(self) -> Trouble {
        let about = self.view.about(KIND, object::name(self.object));
        let (does, finding) = if object::deletion_timestamp(self.object).is_some() {
            ("is still terminating", self.terminating())
        } else if text(self.object, &["status", "phase"]) != "Bound" {
            let finding = self.without_volume().unwrap_or_else(|| self.without_node());
            (
                "is not bound",
                Finding {
                    since: finding.since.or(object::creation_timestamp(self.object)),
                    ..finding
                },
            )
        } else if let Some(lost) = true_condition(self.object, "VolumeLost") {
            let next = "Bring the volume's machine or disk back online; otherwise delete the PVC and its pod, and run \
                        `podium backup restore BACKUP pvc/NAME`";
            let finding = Finding::new(Reason::VolumeLost, quote(text(lost, &["message"])), next);
            ("has lost its data", finding.with(Severity::Critical))
        } else if let Some(finding) = self.closed().or_else(|| self.check_damage()) {
            ("is unavailable", finding)
        } else if let Some(finding) = self.check_comparison() {
            ("may be damaged", finding)
        } else if let Some(finding) = crate::pod::warnings::check_claim(self.view, &about.name) {
            ("is running out of space", finding)
        } else if let Some(finding) = self.expansion() {
            ("has not been expanded yet", finding)
        } else if let Some(report) = true_condition(self.object, "VolumeDegraded") {
            let next = "Bring that machine back online, or make sure that another has free space; `podium volume list` shows the \
             replicas' sync progress";
            let because = quote(text(report, &["message"]));
            ("is missing a replica", Finding::new(Reason::VolumeDegraded, because, next))
        } else if self.find_storage().is_some_and(|storage| pending_repair(&storage).is_some()) {
            let because = "the requested repair runs when the volume is next mounted";
            let next = "Stop all pods that use the PVC, and start them again";
            ("has not been repaired yet", Finding::new(Reason::RepairPending, because, next))
        } else {
            return about.fine(&format!(
                "is bound to volume {}",
                shell_safe(text(self.object, &["spec", "volumeName"]))
            ));
        };
        finding.into_trouble(&about, &format!("{about} {does}"))
    }

    /// Finds the Allotment or ReplicatedVolume of a bound PVC.
    fn find_storage(self) -> Option<Value> {
        if text(self.object, &["status", "phase"]) != "Bound" {
            return None;
        }
        let name = text(self.object, &["spec", "volumeName"]);
        let key = trash::find_storage(
            &self.view.get_cluster_scoped(resources::PERSISTENT_VOLUMES, name)?,
        )?;
        self.view.get_cluster_scoped(key.resource, &key.name)
    }

    /// The arguments that name this PVC in a command.
    fn format_arguments(self) -> String {
        format!("{} -n {}", shell_safe(object::name(self.object)), self.view.name)
    }

    fn check_damage(self) -> Option<Finding> {
        let storage = self.find_storage()?;
        if storage["status"]["repair"]["failed"] != true {
            return None;
        }
        let next = format!(
            "Restore the PVC from a backup, or take a VolumeSnapshot and run `podium volume repair {}`, which may discard damaged files",
            self.format_arguments()
        );
        let because = quote(text(&storage, &["status", "repair", "message"]));
        Some(Finding::new(Reason::VolumeDamaged, because, next).with(Severity::Critical))
    }

    fn check_comparison(self) -> Option<Finding> {
        let volume = self.find_storage()?;
        let bytes = volume["status"]["differingBytes"].as_u64().filter(|bytes| *bytes > 0)?;
        let because = format!(
            "its replicas differed in up to {} KiB at {}",
            bytes.div_ceil(1024),
            quote(text(&volume, &["status", "comparedAt"]))
        );
        let next = format!(
            "Verify the data with the application's own checks, which read the primary's replica; `podium volume discard-replica {0} \
             --machine MACHINE` rebuilds the wrong replica, and `podium volume repair {0}` checks the file system",
            self.format_arguments()
        );
        Some(Finding::new(Reason::ReplicasDiffer, because, next))
    }

    /// Diagnoses a replicated volume that has no in-sync replica on an available machine.
    fn closed(self) -> Option<Finding> {
        let report = true_condition(self.object, "VolumeClosed")?;
        let next = format!(
            "Bring the machine with the in-sync replica back online; if it is permanently lost, `podium volume \
             accept-loss {} -n {}` shows what data is lost",
            shell_safe(object::name(self.object)),
            self.view.name
        );
        let finding = Finding::new(Reason::VolumeClosed, quote(text(report, &["message"])), next);
        Some(finding.with(Severity::Critical))
    }

    /// Diagnoses an unbound PVC. Returns `None` if it is bound or is waiting for the scheduler to select a node.
    fn without_volume(self) -> Option<Finding> {
        let (name, volume) = (
            shell_safe(storage::class_of(self.object)),
            shell_safe(text(self.object, &["spec", "volumeName"])),
        );
        let by_hand = "Create a PersistentVolume with the PVC's storage class, size, accessModes and volumeMode";
        let class = match text(self.object, &["status", "phase"]) {
            "Bound" => return None,
            "Lost" => {
                let because =
                    format!("its PersistentVolume {volume} is gone or is bound to another PVC");
                let next = "Recreate the PersistentVolume if its data still exists; otherwise delete the PVC";
                return Some(
                    Finding::new(Reason::VolumeLost, because, next).with(Severity::Critical),
                );
            }
            _ if !volume.is_empty() => {
                let report = self.view.latest_event(self.object, "FailedBinding", |_| true);
                let because = report.map_or_else(
                    || format!("it cannot bind to PersistentVolume {volume}"),
                    |it| quote(&it.message),
                );
                return Some(self.with_grace_period(
                    Reason::NoVolumeMatches,
                    because,
                    "Correct the PersistentVolume, or recreate the PVC",
                ));
            }
            _ if name.is_empty() => {
                let next = format!("{by_hand}, or recreate the PVC with a storageClassName");
                return Some(self.with_grace_period(
                    Reason::NoVolumeMatches,
                    "it has no storage class, and no available PersistentVolume matches".to_owned(),
                    &next,
                ));
            }
            _ => self.view.get_cluster_scoped(resources::STORAGE_CLASSES, &name),
        };
        let Some(class) = class else {
            let next = "Create the StorageClass, or recreate the PVC with a class from `kubectl get storageclass`";
            return Some(Finding::new(
                Reason::ClassMissing,
                format!("there is no StorageClass {name}"),
                next,
            ));
        };
        let failure = self.view.latest_event(self.object, "ProvisioningFailed", |it| {
            it["source"]["component"] != "persistentvolume-controller"
        });
        let provisioner = shell_safe(text(&class, &["provisioner"]));
        if let Some(report) =
            failure.filter(|it| self.view.cache.is_within(REPEATED_WITHIN_SECONDS, it.last))
        {
            let next = format!(
                "Correct the PVC or its StorageClass, or fix the error that {provisioner} reports"
            );
            return Some(
                Finding::new(Reason::ProvisioningFailed, quote(&report.message), next)
                    .since(report.first),
            );
        }
        if class["volumeBindingMode"] == "WaitForFirstConsumer"
            && object::annotation(self.object, SELECTED_NODE).is_none()
        {
            return None;
        }
        Some(if provisioner == NO_PROVISIONER {
            self.with_grace_period(
                Reason::NoVolumeMatches,
                format!("no available PersistentVolume of class {name} matches"),
                by_hand,
            )
        } else {
            let because = format!("provisioner {provisioner} has not created a volume");
            self.with_grace_period(
                Reason::ProvisioningFailed,
                because,
                "Wait; if this persists, check that the driver is installed and running",
            )
        })
    }

    /// Diagnoses a PVC that is waiting for the scheduler by reporting why its pod is not scheduled.
    fn without_node(self) -> Finding {
        let pods = self.pods().unwrap_or_default();
        let unplaced = pods.iter().filter(|it| text(it, &["spec", "nodeName"]).is_empty());
        let mut unhealthy =
            unplaced.filter_map(|it| Some((object::name(it), pod::examine(self.view, it)?.1)));
        match unhealthy.next() {
            Some((name, finding)) => Finding {
                because: format!("its pod {name} is not scheduled: {}", finding.because),
                ..finding
            },
            None => Finding {
                next: "Start a pod that uses the PVC".to_owned(),
                ..Finding::waiting(
                    Reason::Starting,
                    "its StorageClass binds a volume only when a pod needs it",
                )
            },
        }
    }

    fn expansion(self) -> Option<Finding> {
        let (wanted, has) = (
            storage::requested(self.object),
            quantity::of(at(self.object, &["status", "capacity", "storage"]))?,
        );
        if wanted <= has {
            return None;
        }
        let failed = ["ControllerResizeError", "NodeResizeError"]
            .into_iter()
            .find_map(|it| true_condition(self.object, it));
        let report = self.view.latest_event(self.object, "VolumeResizeFailed", |_| true);
        let report =
            report.filter(|it| self.view.cache.is_within(REPEATED_WITHIN_SECONDS, it.last));
        Some(
            match failed.map(|it| text(it, &["message"])).or(report.as_ref().map(|it| &*it.message))
            {
                Some(why) => Finding::new(
                    Reason::GrowthFailed,
                    quote(why),
                    format!("Free up space, or request a smaller size that is still above {has}"),
                ),
                None => {
                    let because = format!(
                        "its capacity is {has} of the requested {wanted}, and the driver expands it while a pod uses it"
                    );
                    Finding::waiting(Reason::Starting, because)
                }
            },
        )
    }

    fn terminating(self) -> Finding {
        let since = object::deletion_timestamp(self.object);
        let others: Vec<&str> =
            object::finalizers(self.object).filter(|it| *it != CLAIM_PROTECTION).collect();
        let pods = self.pods().unwrap_or_default();
        let finding = match pods
            .iter()
            .find(|it| !text(it, &["spec", "nodeName"]).is_empty())
            .map(object::name)
        {
            Some(pod) => Finding::new(
                Reason::Ending,
                format!("pod {pod} still uses it"),
                format!("Delete the pod: `kubectl delete pod {pod} -n {}`", self.view.name),
            ),
            None if others.is_empty() => Finding::new(
                Reason::Ending,
                "it is protected while a pod uses it",
                "Delete the pods that use the PVC",
            ),
            None => namespace::finalizers(&others.join(", ")),
        };
        finding
            .with(self.view.cache.severity_after_grace(DELETION_GRACE_SECONDS, since))
            .since(since)
    }

    /// Builds a finding that becomes a warning only after the PVC's provisioning grace period.
    fn with_grace_period(self, reason: Reason, because: String, next: &str) -> Finding {
        let severity = self.view.cache.severity_after_grace(
            PROVISIONING_GRACE_SECONDS,
            object::creation_timestamp(self.object),
        );
        Finding::new(reason, because, next).with(severity)
    }

    /// Returns the pods that refer to the PVC, or `None` if this run has reached its scan limit.
    fn pods(self) -> Option<Vec<Value>> {
        let (cache, name) =
            (Some(self.view.cache).filter(|it| it.try_charge_search())?, object::name(self.object));
        let owner = object::controller_of(self.object).map(|it| it.uid);
        let may_have =
            |pod: &&[u8]| mentions(pod, name) || owner.is_some_and(|uid| mentions(pod, uid));
        let stored =
            cache.stored(&resources::PODS, Some(self.view.name)).into_iter().filter(may_have);
        let pods =
            stored.filter_map(ObjectSummary::at).map_while(|it| self.view.parse_within_budget(&it));
        Some(pods.filter(|pod| storage::claims_of(pod).iter().any(|it| it == name)).collect())
    }
}

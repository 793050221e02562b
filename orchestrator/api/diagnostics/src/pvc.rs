//! Diagnosis of PersistentVolumeClaims (PVCs) in lifecycle order: StorageClass, first consumer, binding, expansion and
//! deletion. Also finds the PVC that blocks a pod.
//!
//! A diagnosis reveals nothing about StorageClasses and PersistentVolumes that the user could not already read in the
//! namespace's Events.

use podium_remedy::{Remedy, remedy};
use podium_types::kind::resources;
use podium_types::kinds::core::node::WITNESS;
use podium_types::kinds::podium::allotment::pending_repair;
use podium_types::kinds::podium::backup_plan::BACKUP_ANNOTATION;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_types::object;
use podium_types::problem::{AttachFailure, DataSourceEvent};
use podium_types::reservation::{self, Reservations};
use podium_types::storage::{self, CLAIM_PROTECTION, NO_PROVISIONER, SELECTED_NODE};
use podium_types::{ownership, quantity, trash};
use podium_views::{NodeRequirement, StorageClass, Volume};

use crate::namespace::{self, DELETION_GRACE_SECONDS, NamespaceView, REPEATED_WITHIN_SECONDS};
use crate::objects::{BackingVolume, PersistentVolume, PersistentVolumeClaim, Pod, into_view};
use crate::summary::{ObjectSummary, mentions};
use crate::trouble::{Finding, Severity, Trouble, quote, shell_safe};
use crate::{Reason, backup, custom_owner, messages, pod};

const KIND: &str = "PersistentVolumeClaim";
/// Time within which a running provisioner creates a volume or reports an error.
const PROVISIONING_GRACE_SECONDS: i64 = 60;
/// After this long, a wait for data is an outage, whether or not the command still runs.
pub(crate) const RESTORE_SECONDS: i64 = 120;
const CREATE_VOLUME: &str =
    "Create a PersistentVolume with the PVC's storage class, size, accessModes and volumeMode";

#[derive(Clone, Copy)]
struct ClaimView<'c, 'a> {
    view: &'c NamespaceView<'a>,
    object: &'c PersistentVolumeClaim,
}

/// Diagnoses the named PVC.
pub(crate) fn diagnose_one(view: &NamespaceView<'_>, name: &str) -> Option<Trouble> {
    Some(ClaimView { view, object: &read_claim(view, name)? }.diagnose())
}

fn read_claim(view: &NamespaceView<'_>, name: &str) -> Option<PersistentVolumeClaim> {
    view.get(resources::PERSISTENT_VOLUME_CLAIMS, name).map(PersistentVolumeClaim::from)
}

/// Diagnoses all PVCs in a namespace.
pub(crate) fn diagnose_all(view: &NamespaceView<'_>) -> Vec<Trouble> {
    let summaries = view.cache.summaries(&resources::PERSISTENT_VOLUME_CLAIMS, Some(view.name));
    let troubles = summaries
        .map_while(|summary| view.parse_within_budget(&summary))
        .map(|object| ClaimView { view, object: &object }.diagnose());
    troubles.take_while(|_| !view.is_over_budget()).collect()
}

/// Reports the PVCs that a restore has reserved. An interrupted one may not have created any pod that waits for them.
pub(crate) fn diagnose_reserved(
    view: &NamespaceView<'_>,
    reserved: &Reservations,
) -> Option<Trouble> {
    let mut claims =
        reserved.keys().filter(|key| key.resource == resources::PERSISTENT_VOLUME_CLAIMS);
    let claim = claims.find_map(|key| read_claim(view, &key.name))?;
    let subject = view.object_ref(KIND, claim.name());
    let because = "a restore, undelete, import or move has reserved it, so its pods do not start";
    let finding = Finding::new(Reason::Restoring, because, advise_on_reservation(view))
        .with_severity(
            view.cache.severity_after_grace(RESTORE_SECONDS, claim.creation_timestamp()),
        );
    Some(finding.into_trouble(&subject, &format!("{subject} waits for its data")))
}

pub(crate) fn advise_on_reservation(view: &NamespaceView<'_>) -> Remedy {
    remedy!(
        "Wait for the restore, undelete, import or move of its data, or repeat that command if it was interrupted. If the \
         backup did not have its files, put them in place, and run `podium cluster resume -n {namespace} --force`",
        namespace = view.name
    )
}

/// Finds a PVC that prevents a pod from being scheduled or started. A PVC that is waiting for the scheduler does not
/// count.
pub(crate) fn find_blocking_claim(view: &NamespaceView<'_>, pod: &Pod) -> Option<Finding> {
    let findings = pod.spec.volumes.iter().filter_map(|volume| check_pod_volume(view, pod, volume));
    findings.min_by_key(Finding::rank)
}

/// Reports a volume of a pod whose PVC is missing, terminating, unavailable or unbound.
fn check_pod_volume(view: &NamespaceView<'_>, pod: &Pod, volume: &Volume) -> Option<Finding> {
    let claim_name = volume.find_claim_name(pod.name())?;
    let name = shell_safe(&claim_name);
    let is_ephemeral = volume.ephemeral.is_some();
    let Some(object) = read_claim(view, &claim_name) else {
        return Some(explain_missing_claim(view, pod, &name, is_ephemeral));
    };
    if is_ephemeral && !storage::is_owned_by(&object.json, pod.uid()) {
        let because = format!("PVC {name} was not created for this pod");
        return Some(Finding::new(
            Reason::ClaimMissing,
            because,
            "Rename the pod or its ephemeral volume",
        ));
    }
    if object.deletion_timestamp().is_some() && pod.spec.node_name.is_empty() {
        let next = remedy!(
            "Recreate the PVC once it is deleted; `podium why pvc/{name} -n {namespace}` shows what blocks the deletion",
            name,
            namespace = view.name
        );
        return Some(Finding::new(
            Reason::ClaimMissing,
            format!("PVC {name} is being deleted"),
            next,
        ));
    }
    let claim = ClaimView { view, object: &object };
    let (state, finding) = match claim
        .check_loss()
        .or_else(|| claim.check_replicas())
        .or_else(|| claim.check_damage())
        .or_else(|| claim.check_export())
    {
        Some(finding) => ("is unavailable", finding),
        None => ("is not bound", claim.check_binding()?),
    };
    Some(Finding { cause: format!("PVC {name} {state}: {}", finding.cause), ..finding })
}

/// Reports why one of a pod's volumes cannot be attached to its node, if an Event gives the cause.
pub(crate) fn find_attach_failure(view: &NamespaceView<'_>, pod: &Pod) -> Option<Finding> {
    pod.list_claims().find_map(|name| {
        let volume_name = read_claim(view, &name)?.view.spec.volume_name?;
        let volume = view.get_cluster_scoped(resources::PERSISTENT_VOLUMES, &volume_name)?;
        let unique_name = storage::unique_name(&volume)?;
        let node = view.node(&pod.spec.node_name)?;
        if node.status.volumes_attached.iter().any(|attached| attached.name == unique_name) {
            return None;
        }
        let report = view.latest_event_where(&pod.json, "FailedAttachVolume", |event| {
            messages::quotes_volume(&event.message, &volume_name)
        })?;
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

/// Lists a pod's PVCs whose volumes are tied to a node, each with that node.
pub(crate) fn list_nodes(view: &NamespaceView<'_>, pod: &Pod) -> Vec<(String, String)> {
    let claims = pod.list_claims();
    claims
        .filter_map(|name| {
            let volume_name = read_claim(view, &name)?.view.spec.volume_name?;
            let volume = view.get_cluster_scoped(resources::PERSISTENT_VOLUMES, &volume_name)?;
            let required = PersistentVolume::from(volume).view.spec.node_affinity.required;
            let term = required.node_selector_terms.first()?;
            let NodeRequirement { key, operator, values } = term.match_expressions.first()?;
            let node = values.first()?;
            (key == "kubernetes.io/hostname" && operator == "In")
                .then(|| (shell_safe(&name), shell_safe(node)))
        })
        .collect()
}

/// Explains a PVC that does not exist. A controller creates that of an ephemeral volume.
fn explain_missing_claim(
    view: &NamespaceView<'_>,
    pod: &Pod,
    name: &str,
    is_ephemeral: bool,
) -> Finding {
    if !is_ephemeral {
        let next = "Create the PVC, or correct claimName in the pod's spec";
        return Finding::new(Reason::ClaimMissing, format!("there is no PVC {name}"), next);
    }
    match view.latest_event(&pod.json, "FailedBinding") {
        Some(report) => Finding::new(
            Reason::ClaimMissing,
            quote(&report.message),
            "Correct the volumeClaimTemplate, or raise the limit",
        ),
        None => Finding::waiting(Reason::Starting, format!("PVC {name} is about to be created")),
    }
}

impl ClaimView<'_, '_> {
    fn diagnose(self) -> Trouble {
        let subject = self.view.object_ref(KIND, self.object.name());
        match self.find_problem(&subject.name) {
            Some((state, finding)) => finding.into_trouble(&subject, &format!("{subject} {state}")),
            None => subject.report_healthy(&format!(
                "is bound to volume {}",
                shell_safe(self.object.volume_name())
            )),
        }
    }

    /// Returns the PVC's most serious problem, as a verb phrase for its state and the cause.
    fn find_problem(self, name: &str) -> Option<(&'static str, Finding)> {
        let conditions = &self.object.status.conditions;
        Some(if self.object.deletion_timestamp().is_some() {
            ("is still terminating", self.explain_termination())
        } else if self.object.status.phase != "Bound" {
            let mut finding = self.check_binding().unwrap_or_else(|| self.explain_first_consumer());
            finding.since = finding.since.or(self.object.creation_timestamp());
            ("is not bound", finding)
        } else if let Some(finding) = self.check_loss() {
            ("has lost its data", finding)
        } else if let Some(finding) =
            self.check_replicas().or_else(|| self.check_damage()).or_else(|| self.check_export())
        {
            ("is unavailable", finding)
        } else if let Some(finding) = self.check_comparison() {
            ("may be damaged", finding)
        } else if let Some(finding) = pod::warnings::check_claim(self.view, name) {
            ("is running out of space", finding)
        } else if let Some(finding) = self.check_expansion() {
            ("has not been expanded yet", finding)
        } else if let Some(degraded) = conditions.find_true("VolumeDegraded") {
            let next = self.advise_on_replica();
            (
                "is missing a replica",
                Finding::new(Reason::VolumeDegraded, quote(&degraded.message), next),
            )
        } else if self.find_storage().is_some_and(|storage| pending_repair(&storage.json).is_some())
        {
            let because = "the requested repair runs when the volume is next mounted";
            let next = "Stop all pods that use the PVC, and start them again";
            ("has not been repaired yet", Finding::new(Reason::RepairPending, because, next))
        } else {
            return None;
        })
    }

    fn advise_on_replica(self) -> Remedy {
        let wanted =
            self.find_storage().and_then(|storage| storage.json["spec"]["replicas"].as_u64());
        let nodes = self.view.cache.stored(&resources::NODES, None).into_iter();
        let machines = nodes.filter(|node| !mentions(node, WITNESS)).count() as u64;
        if wanted.is_some_and(|wanted| machines < wanted) {
            return remedy!(
                "The cluster has fewer machines than the volume has replicas. Add a machine, or keep a single copy: `podium \
                 volume move {claim} -n {namespace} --to-class local`",
                claim = self.object.name(),
                namespace = self.view.name
            );
        }
        "Bring that machine back online, or make sure that another has free space; `podium volume list` shows the \
         replicas' sync progress".into()
    }

    fn check_loss(self) -> Option<Finding> {
        let lost = self.object.status.conditions.find_true("VolumeLost")?;
        let finding = Finding::new(Reason::VolumeLost, quote(&lost.message), self.advise_on_loss());
        Some(finding.with_severity(Severity::Critical))
    }

    fn advise_on_loss(self) -> Remedy {
        let cache = self.view.cache;
        let (claim, namespace) = (self.object.name(), self.view.name);
        let machine = self
            .find_storage()
            .and_then(|storage| storage.json["spec"]["nodeName"].as_str().map(str::to_owned));
        let reason_to_discard = if self.object.metadata.annotation(BACKUP_ANNOTATION)
            == Some("false")
        {
            Some("no backup has its data, because it opted out")
        } else {
            self.has_ready_sibling().then_some("the other members of its workload, if they replicate its data, can fill a new volume")
        };
        let alternative = match (reason_to_discard, machine) {
            (Some(reason), _) => remedy!(
                "{reason}. To discard the data and start empty, run `kubectl delete pvc/{claim} -n {namespace} --wait=false`, \
                 and delete its pods",
                reason,
                claim,
                namespace
            ),
            (None, Some(machine)) => backup::advise_restore(cache, &[&machine]),
            (None, None) => self.advise_replacement(),
        };
        remedy!(
            "Bring the volume's machine or disk back online. Otherwise, {alternative}. If the claim was moved or replaced lately, its \
             earlier volume is still in `podium trash list`",
            alternative
        )
    }

    /// Whether the claim belongs to an operator's object that still has a ready pod. A member that is restored alone
    /// could not follow the others.
    fn has_ready_sibling(self) -> bool {
        ownership::find_custom_owner(&self.object.json)
            .is_some_and(|owner| custom_owner::has_ready_pod(self.view, owner.kind, owner.name))
    }

    /// Finds the Allotment or ReplicatedVolume of a bound PVC.
    fn find_storage(self) -> Option<BackingVolume> {
        if self.object.status.phase != "Bound" {
            return None;
        }
        let volume = self
            .view
            .get_cluster_scoped(resources::PERSISTENT_VOLUMES, self.object.volume_name())?;
        let key = trash::find_storage(&volume)?;
        self.view.get_cluster_scoped(key.resource, &key.name).map(BackingVolume::from)
    }

    fn advise_replacement(self) -> Remedy {
        remedy!(
            "go back to the data of a backup, which loses the writes since then: `podium backup restore {source} pvc/{claim} -n \
             {namespace} --replace`",
            source = backup::find_source(self.view.cache),
            claim = self.object.name(),
            namespace = self.view.name
        )
    }

    /// Reports a file system that could not be repaired automatically.
    fn check_damage(self) -> Option<Finding> {
        let repair = self.find_storage()?.view.status.repair.filter(|repair| repair.failed)?;
        let next = remedy!(
            "Restore the PVC from a backup, or take a VolumeSnapshot and start a repair, which may discard damaged files: \
             `podium volume repair {claim} -n {namespace}`",
            claim = self.object.name(),
            namespace = self.view.name
        );
        let because = quote(&repair.message);
        Some(Finding::new(Reason::VolumeDamaged, because, next).with_severity(Severity::Critical))
    }

    /// Reports that the last comparison of a volume's replicas found different data.
    fn check_comparison(self) -> Option<Finding> {
        let volume = self.find_storage()?;
        let bytes = volume.status.differing_bytes;
        if bytes == 0 {
            return None;
        }
        let because = format!(
            "its replicas differed in up to {} KiB at {}",
            bytes.div_ceil(1024),
            quote(&volume.status.compared_at)
        );
        let next = remedy!(
            "Verify the data with the application's own checks, which read the primary's replica. To discard the wrong \
             replica and rebuild it, run `podium volume discard-replica {claim} -n {namespace} --machine MACHINE`. A check of the \
             file system may discard damaged files: `podium volume repair {claim} -n {namespace}`",
            claim = self.object.name(),
            namespace = self.view.name
        );
        Some(Finding::new(Reason::ReplicasDiffer, because, next))
    }

    /// Diagnoses a replicated volume that has no in-sync replica on an available machine.
    fn check_replicas(self) -> Option<Finding> {
        let report = self.object.status.conditions.find_true("VolumeClosed")?;
        let storage = self.find_storage().map(|storage| storage.json).unwrap_or_default();
        let copies = object::list_at(&storage, &["spec", "copies"]).iter();
        let machines: Vec<&str> = copies.filter_map(|copy| copy["nodeName"].as_str()).collect();
        let is_down = |name: &&str| self.view.node(name).is_none_or(|node| node.is_unreachable());
        let next = if !machines.is_empty() && machines.iter().all(is_down) {
            remedy!(
                "Bring a machine with a replica back online. Otherwise, {restore}",
                restore = backup::advise_restore(self.view.cache, &machines)
            )
        } else {
            remedy!(
                "Bring the machine with the in-sync replica back online; if it is permanently lost, continue with an older replica, \
                 which loses writes: `podium volume accept-loss {claim} -n {namespace}` first shows which",
                claim = self.object.name(),
                namespace = self.view.name
            )
        };
        let finding = Finding::new(Reason::VolumeClosed, quote(&report.message), next);
        Some(finding.with_severity(Severity::Critical))
    }

    /// Diagnoses a shared volume whose server reports that it cannot start.
    fn check_export(self) -> Option<Finding> {
        if !storage::is_shared(&self.object.json) {
            return None;
        }
        let volume: ReplicatedVolume = object::from_value(&self.find_storage()?.json).ok()?;
        let machine = volume.spec.export.as_ref()?.server_name()?;
        let error = &volume.status.copy(volume.spec.copy_on(machine)?.id).export_error;
        if error.is_empty() {
            return None;
        }
        let because =
            format!("{} cannot serve it, so its pods wait: {}", shell_safe(machine), quote(error));
        let next =
            remedy!("The machine keeps trying; `podium logs {machine}` has the details", machine);
        Some(Finding::new(Reason::ExportFailed, because, next).with_severity(Severity::Critical))
    }

    fn is_reserved(self) -> bool {
        let namespace = self.view.get_cluster_scoped(resources::NAMESPACES, self.view.name);
        let key = object::key_of(resources::PERSISTENT_VOLUME_CLAIMS, &self.object.json);
        namespace.is_some_and(|namespace| reservation::read(&namespace).contains_key(&key))
    }

    /// Diagnoses an unbound PVC. Returns `None` if it is bound or is waiting for the scheduler to select a node.
    fn check_binding(self) -> Option<Finding> {
        let class_name = shell_safe(storage::class_of(&self.object.json));
        let volume = shell_safe(self.object.volume_name());
        match self.object.status.phase.as_str() {
            "Bound" => None,
            "Lost" => {
                let because =
                    format!("its PersistentVolume {volume} is gone or is bound to another PVC");
                let next = remedy!(
                    "If the PersistentVolume was deleted, `podium undelete pv/{volume}` brings it back. Otherwise, {replacement}",
                    volume,
                    replacement = self.advise_replacement()
                );
                Some(
                    Finding::new(Reason::VolumeLost, because, next)
                        .with_severity(Severity::Critical),
                )
            }
            _ if self.is_reserved() => {
                let next = advise_on_reservation(self.view);
                Some(self.with_grace_period(
                    Reason::Restoring,
                    "it waits for its data".to_owned(),
                    next,
                ))
            }
            _ if !volume.is_empty() => {
                let because = match self.view.latest_event(&self.object.json, "FailedBinding") {
                    Some(event) => quote(&event.message),
                    None => format!("it cannot bind to PersistentVolume {volume}"),
                };
                let next = "Correct the PersistentVolume, or recreate the PVC";
                Some(self.with_grace_period(Reason::NoVolumeMatches, because, next))
            }
            _ if class_name.is_empty() => {
                let because = "it has no storage class, and no available PersistentVolume matches";
                let next = remedy!(
                    "{CREATE_VOLUME}, or recreate the PVC with a storageClassName",
                    CREATE_VOLUME
                );
                Some(self.with_grace_period(Reason::NoVolumeMatches, because.to_owned(), next))
            }
            _ => self.check_provisioning(&class_name),
        }
    }

    /// Explains why the StorageClass has not provided a volume. Returns `None` if it waits for the scheduler.
    fn check_provisioning(self, class_name: &str) -> Option<Finding> {
        let class = self.view.get_cluster_scoped(resources::STORAGE_CLASSES, class_name);
        let Some(class) = class.map(into_view::<StorageClass>) else {
            let because = format!("there is no StorageClass {class_name}");
            let next = "Create the StorageClass, or recreate the PVC with a class from `kubectl get storageclass`";
            return Some(Finding::new(Reason::ClassMissing, because, next));
        };
        let provisioner = shell_safe(&class.provisioner);
        let failure =
            self.view.latest_event_where(&self.object.json, "ProvisioningFailed", |event| {
                event.source.component != "persistentvolume-controller"
            });
        if let Some(event) = failure
            && self.view.cache.is_within(REPEATED_WITHIN_SECONDS, event.last)
        {
            let next = match DataSourceEvent::find(&event.message) {
                Some(DataSourceEvent::Lost { name }) => remedy!(
                    "Delete the lost {name}, so that nothing chooses it again. Then delete this PVC, which has no data, and its pod",
                    name = shell_safe(name)
                ),
                None => remedy!(
                    "Correct the PVC or its StorageClass, or fix the error that {provisioner} reports",
                    provisioner
                ),
            };
            let finding = Finding::new(Reason::ProvisioningFailed, quote(&event.message), next);
            return Some(finding.since(event.first));
        }
        if class.volume_binding_mode == "WaitForFirstConsumer"
            && self.object.metadata.annotation(SELECTED_NODE).is_none()
        {
            return None;
        }
        Some(if provisioner == NO_PROVISIONER {
            let because = format!("no available PersistentVolume of class {class_name} matches");
            self.with_grace_period(Reason::NoVolumeMatches, because, CREATE_VOLUME)
        } else {
            let because = format!("provisioner {provisioner} has not created a volume");
            let next = "Wait; if this persists, check that the driver is installed and running";
            self.with_grace_period(Reason::ProvisioningFailed, because, next)
        })
    }

    /// Diagnoses a PVC that is waiting for the scheduler by reporting why its pod is not scheduled.
    fn explain_first_consumer(self) -> Finding {
        for pod in self.list_pods().iter().filter(|pod| pod.spec.node_name.is_empty()) {
            if let Some((_, finding)) = pod::examine(self.view, pod) {
                let because = format!("its pod {} is not scheduled: {}", pod.name(), finding.cause);
                return Finding { cause: because, ..finding };
            }
        }
        let because = "its StorageClass binds a volume only when a pod needs it";
        Finding::new(Reason::Starting, because, "Start a pod that uses the PVC")
            .with_severity(Severity::Waiting)
    }

    /// Reports a PVC that requests more than its capacity. It is a warning if the expansion fails.
    fn check_expansion(self) -> Option<Finding> {
        let status = &self.object.status;
        let requested = storage::requested(&self.object.json);
        let capacity = quantity::from_value(&status.capacity.storage)?;
        if requested <= capacity {
            return None;
        }
        let error_condition = ["ControllerResizeError", "NodeResizeError"]
            .into_iter()
            .find_map(|kind| status.conditions.find_true(kind));
        let event = self.view.latest_event(&self.object.json, "VolumeResizeFailed");
        let error = match (error_condition, &event) {
            (Some(condition), _) => &condition.message,
            (None, Some(event))
                if self.view.cache.is_within(REPEATED_WITHIN_SECONDS, event.last) =>
            {
                &event.message
            }
            (None, _) => {
                let because = format!(
                    "its capacity is {capacity} of the requested {requested}, and the driver expands it \
                     while a pod uses it"
                );
                return Some(Finding::waiting(Reason::Starting, because));
            }
        };
        let next = remedy!(
            "Free up space, or request a smaller size that is still above {capacity}",
            capacity = capacity.to_string()
        );
        Some(Finding::new(Reason::GrowthFailed, quote(error), next))
    }

    /// Names the pod or the finalizers that keep a PVC from being deleted.
    fn explain_termination(self) -> Finding {
        let since = self.object.deletion_timestamp();
        let other_finalizers: Vec<&str> = object::finalizers(&self.object.json)
            .filter(|name| *name != CLAIM_PROTECTION)
            .collect();
        let pods = self.list_pods();
        let scheduled_pod = pods.iter().find(|pod| !pod.spec.node_name.is_empty());
        let finding = match scheduled_pod.map(|pod| pod.name()) {
            Some(pod) => Finding::new(
                Reason::Ending,
                format!("pod {pod} still uses it"),
                remedy!(
                    "Delete the pod: `kubectl delete pod {pod} -n {namespace}`",
                    pod,
                    namespace = self.view.name
                ),
            ),
            None if other_finalizers.is_empty() => Finding::new(
                Reason::Ending,
                "it is protected while a pod uses it",
                "Delete the pods that use the PVC",
            ),
            None => namespace::explain_finalizers(&other_finalizers.join(", ")),
        };
        finding
            .with_severity(self.view.cache.severity_after_grace(DELETION_GRACE_SECONDS, since))
            .since(since)
    }

    /// Builds a finding that becomes a warning only after the PVC's provisioning grace period.
    fn with_grace_period(
        self,
        reason: Reason,
        because: String,
        next: impl Into<Remedy>,
    ) -> Finding {
        let severity = self
            .view
            .cache
            .severity_after_grace(PROVISIONING_GRACE_SECONDS, self.object.creation_timestamp());
        Finding::new(reason, because, next).with_severity(severity)
    }

    /// Lists the pods that refer to the PVC. The list is empty if this run has reached its scan limit.
    fn list_pods(self) -> Vec<Pod> {
        let Self { view, object: claim } = self;
        if !view.cache.try_charge_search() {
            return Vec::new();
        }
        // A pod does not name the PVC of its ephemeral volume, but owns it.
        let owner_uid = claim.metadata.controller().map(|owner| owner.uid);
        let stored = view.cache.stored(&resources::PODS, Some(view.name)).into_iter();
        stored
            .filter(|bytes| {
                mentions(bytes, claim.name()) || owner_uid.is_some_and(|uid| mentions(bytes, uid))
            })
            .filter_map(ObjectSummary::parse)
            .map_while(|summary| view.parse_within_budget::<Pod>(&summary))
            .filter(|pod| pod.list_claims().any(|name| name == claim.name()))
            .collect()
    }
}

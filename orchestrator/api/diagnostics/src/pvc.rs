//! What a claim waits for, in the order of its life: a class, a pod, a volume, a new size, its end; and which claim a pod waits for.
//!
//! Of classes and volumes no more is told than the Events of the namespace say too.

use podium_types::kind::resources;
use podium_types::object::{self, at, list_at};
use podium_types::quantity;
use podium_types::storage::{self, CLAIM_PROTECTION, NO_PROVISIONER, SELECTED_NODE};
use serde_json::Value;

use crate::namespace::{self, ENDS_WITHIN_SECONDS, NamespaceView, REPEATED_WITHIN_SECONDS};
use crate::summary::{ObjectSummary, holds, mentions, text};
use crate::trouble::{Finding, Severity, Trouble, quote, word};
use crate::{Reason, pod};

const KIND: &str = "PersistentVolumeClaim";
/// A provisioner that runs has made a volume by then, or has said why not.
const MADE_WITHIN_SECONDS: i64 = 60;

#[derive(Clone, Copy)]
struct Claim<'c, 'a> {
    place: &'c NamespaceView<'a>,
    object: &'c Value,
}

/// How the claim of this name is.
pub(crate) fn one(place: &NamespaceView<'_>, name: &str) -> Option<Trouble> {
    place
        .get(resources::PERSISTENT_VOLUME_CLAIMS, name)
        .map(|object| Claim { place, object: &object }.told())
}

/// How all claims of a namespace are.
pub(crate) fn all(place: &NamespaceView<'_>) -> Vec<Trouble> {
    let glances = place.inquiry.glances(&resources::PERSISTENT_VOLUME_CLAIMS, Some(place.name));
    let told = glances
        .map_while(|it| place.whole(&it))
        .map(|object| Claim { place, object: &object }.told());
    told.take_while(|_| !place.is_spent()).collect()
}

/// The claim that keeps a pod from a node or from starting, if one does. One that waits for the scheduler does not.
pub(crate) fn awaited(place: &NamespaceView<'_>, pod: &Value) -> Option<Finding> {
    let found = list_at(pod, &["spec", "volumes"]).iter().filter_map(|volume| {
        let name = storage::claim_name(object::name(pod), volume)?;
        let (is_made, shown) = (volume["ephemeral"].is_object(), word(&name));
        let Some(object) = place.get(resources::PERSISTENT_VOLUME_CLAIMS, &name) else {
            return Some(missing(place, pod, &shown, is_made));
        };
        if is_made && !storage::is_owned_by(&object, object::uid(pod)) {
            let because = format!("the claim {shown} was not made for this pod");
            return Some(Finding::new(
                Reason::ClaimMissing,
                because,
                "Give the pod or its ephemeral volume another name",
            ));
        }
        if object::deletion_timestamp(&object).is_some()
            && text(pod, &["spec", "nodeName"]).is_empty()
        {
            let next = format!(
                "Make it anew when it is gone; `podium why pvc/{shown} -n {}` says what keeps it",
                place.name
            );
            return Some(Finding::new(
                Reason::ClaimMissing,
                format!("the claim {shown} is being deleted"),
                next,
            ));
        }
        let claim = Claim { place, object: &object };
        if let Some(closed) = claim.closed() {
            let because = format!("the claim {shown} cannot be opened: {}", closed.because);
            return Some(Finding { because, ..closed });
        }
        let finding = claim.without_volume()?;
        Some(Finding {
            because: format!("the claim {shown} has no volume: {}", finding.because),
            ..finding
        })
    });
    found.min_by_key(Finding::rank)
}

/// Why the node of a pod may not open one of its volumes, if the cluster has said so.
pub(crate) fn withheld(place: &NamespaceView<'_>, pod: &Value) -> Option<Finding> {
    storage::claims_of(pod).into_iter().find_map(|name| {
        let claim = place.get(resources::PERSISTENT_VOLUME_CLAIMS, &name)?;
        let volume = text(&claim, &["spec", "volumeName"]);
        let called =
            storage::unique_name(&place.of_cluster(resources::PERSISTENT_VOLUMES, volume)?)?;
        let node = place.node(text(pod, &["spec", "nodeName"]))?;
        if list_at(&node, &["status", "volumesAttached"]).iter().any(|it| it["name"] == called) {
            return None;
        }
        let is_of_it = |event: &Value| text(event, &["message"]).contains(&format!("{volume:?}"));
        let said = place.said(pod, "FailedAttachVolume", is_of_it)?;
        let finding = if said.message.starts_with("Multi-Attach") {
            Finding::new(
                Reason::VolumeBusy,
                format!("another node still has the volume of claim {}", word(&name)),
                pod::RELEASE,
            )
        } else {
            Finding::new(
                Reason::VolumeFailed,
                quote(&said.message),
                "Look at the log of the volume's driver",
            )
        };
        Some(finding.since(said.first))
    })
}

fn missing(place: &NamespaceView<'_>, pod: &Value, name: &str, is_made: bool) -> Finding {
    if !is_made {
        let next = "Make it, or correct claimName in the pod's spec";
        return Finding::new(Reason::ClaimMissing, format!("there is no claim {name}"), next);
    }
    match place.said(pod, "FailedBinding", |_| true) {
        Some(said) => Finding::new(
            Reason::ClaimMissing,
            quote(&said.message),
            "Correct the volumeClaimTemplate, or have the limit raised",
        ),
        None => Finding::waiting(Reason::Starting, format!("the claim {name} is about to be made")),
    }
}

impl Claim<'_, '_> {
    fn told(self) -> Trouble {
        let about = self.place.about(KIND, object::name(self.object));
        let (does, finding) = if object::deletion_timestamp(self.object).is_some() {
            ("is not gone yet", self.ending())
        } else if text(self.object, &["status", "phase"]) != "Bound" {
            let finding = self.without_volume().unwrap_or_else(|| self.without_node());
            (
                "has no volume",
                Finding {
                    since: finding.since.or(object::creation_timestamp(self.object)),
                    ..finding
                },
            )
        } else if let Some(lost) = holds(self.object, "VolumeLost") {
            let next = "Bring its machine or its disk back; else delete the claim and its pod, and restore its bytes into a new one";
            let finding = Finding::new(Reason::VolumeLost, quote(text(lost, &["message"])), next);
            ("has lost its bytes", finding.with(Severity::Critical))
        } else if let Some(finding) = self.closed() {
            ("cannot be opened", finding)
        } else if let Some(finding) = self.growing() {
            ("has not grown yet", finding)
        } else if let Some(said) = holds(self.object, "VolumeDegraded") {
            let next = "Bring that machine back, or see that another has room; `podium volumes` shows how far the copies are";
            let because = quote(text(said, &["message"]));
            ("lacks a copy", Finding::new(Reason::VolumeDegraded, because, next))
        } else {
            return about.fine(&format!(
                "has the volume {}",
                word(text(self.object, &["spec", "volumeName"]))
            ));
        };
        finding.told(&about, &format!("{about} {does}"))
    }

    /// Of a replicated volume that has no copy in sync on a machine that is there.
    fn closed(self) -> Option<Finding> {
        let said = holds(self.object, "VolumeClosed")?;
        let next = format!(
            "Bring back the machine whose copy is in sync; if it is gone for good, `podium volumes accept-loss {} -n {}` says what is lost",
            word(object::name(self.object)),
            self.place.name
        );
        let finding = Finding::new(Reason::VolumeClosed, quote(text(said, &["message"])), next);
        Some(finding.with(Severity::Critical))
    }

    /// `None` if it has one, or waits for the scheduler to choose a node.
    fn without_volume(self) -> Option<Finding> {
        let (name, volume) = (
            word(storage::class_of(self.object)),
            word(text(self.object, &["spec", "volumeName"])),
        );
        let by_hand = "Make a PersistentVolume with its class, size, accessModes and volumeMode";
        let class = match text(self.object, &["status", "phase"]) {
            "Bound" => return None,
            "Lost" => {
                let because = format!("its volume {volume} is gone, or is another's");
                let next = "Make that PersistentVolume again if its bytes are still there; else delete the claim";
                return Some(
                    Finding::new(Reason::VolumeLost, because, next).with(Severity::Critical),
                );
            }
            _ if !volume.is_empty() => {
                let said = self.place.said(self.object, "FailedBinding", |_| true);
                let because = said.map_or_else(
                    || format!("it does not get the volume {volume}"),
                    |it| quote(&it.message),
                );
                return Some(self.patient(
                    Reason::NoVolumeMatches,
                    because,
                    "Correct that volume, or make the claim anew",
                ));
            }
            _ if name.is_empty() => {
                let next = format!("{by_hand}, or make the claim anew with a storageClassName");
                return Some(self.patient(
                    Reason::NoVolumeMatches,
                    "it has no class, and no free volume will do".to_owned(),
                    &next,
                ));
            }
            _ => self.place.of_cluster(resources::STORAGE_CLASSES, &name),
        };
        let Some(class) = class else {
            let next = "Make that class, or make the claim anew with one that `kubectl get storageclass` shows";
            return Some(Finding::new(
                Reason::ClassMissing,
                format!("there is no StorageClass {name}"),
                next,
            ));
        };
        let failure = self.place.said(self.object, "ProvisioningFailed", |it| {
            it["source"]["component"] != "persistentvolume-controller"
        });
        let provisioner = word(text(&class, &["provisioner"]));
        if let Some(said) =
            failure.filter(|it| self.place.inquiry.is_within(REPEATED_WITHIN_SECONDS, it.last))
        {
            let next =
                format!("Correct the claim or its class, or give {provisioner} what it lacks");
            return Some(
                Finding::new(Reason::ProvisioningFailed, quote(&said.message), next)
                    .since(said.first),
            );
        }
        if class["volumeBindingMode"] == "WaitForFirstConsumer"
            && object::annotation(self.object, SELECTED_NODE).is_none()
        {
            return None;
        }
        Some(if provisioner == NO_PROVISIONER {
            self.patient(
                Reason::NoVolumeMatches,
                format!("no free volume of class {name} will do"),
                by_hand,
            )
        } else {
            let because = format!("the provisioner {provisioner} has not made one");
            self.patient(
                Reason::ProvisioningFailed,
                because,
                "Wait; if it takes long, see that the driver is installed and runs",
            )
        })
    }

    /// Of one that waits for the scheduler: what keeps its pod from a node.
    fn without_node(self) -> Finding {
        let pods = self.pods().unwrap_or_default();
        let unplaced = pods.iter().filter(|it| text(it, &["spec", "nodeName"]).is_empty());
        let mut ailing =
            unplaced.filter_map(|it| Some((object::name(it), pod::examine(self.place, it)?.1)));
        match ailing.next() {
            Some((name, finding)) => Finding {
                because: format!("its pod {name} has no node: {}", finding.because),
                ..finding
            },
            None => Finding {
                next: "Start a pod that has the claim".to_owned(),
                ..Finding::waiting(Reason::Starting, "its class finds one when a pod needs it")
            },
        }
    }

    fn growing(self) -> Option<Finding> {
        let (wanted, has) = (
            storage::requested(self.object),
            quantity::of(at(self.object, &["status", "capacity", "storage"]))?,
        );
        if wanted <= has {
            return None;
        }
        let failed = ["ControllerResizeError", "NodeResizeError"]
            .into_iter()
            .find_map(|it| holds(self.object, it));
        let said = self.place.said(self.object, "VolumeResizeFailed", |_| true);
        let said = said.filter(|it| self.place.inquiry.is_within(REPEATED_WITHIN_SECONDS, it.last));
        Some(
            match failed.map(|it| text(it, &["message"])).or(said.as_ref().map(|it| &*it.message)) {
                Some(why) => Finding::new(
                    Reason::GrowthFailed,
                    quote(why),
                    format!("Make room, or ask for less; it must be more than {has}"),
                ),
                None => {
                    let because = format!(
                        "it has {has} of {wanted}, and is given the rest by its driver while a pod has it"
                    );
                    Finding::waiting(Reason::Starting, because)
                }
            },
        )
    }

    fn ending(self) -> Finding {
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
                format!("pod {pod} still has it"),
                format!("Delete the pod: `kubectl delete pod {pod} -n {}`", self.place.name),
            ),
            None if others.is_empty() => {
                Finding::new(Reason::Ending, "it stays while a pod has it", "Delete its pods")
            }
            None => namespace::finalizers(&others.join(", ")),
        };
        finding.with(self.place.inquiry.patient(ENDS_WITHIN_SECONDS, since)).since(since)
    }

    /// What is no trouble while the claim is young.
    fn patient(self, reason: Reason, because: String, next: &str) -> Finding {
        let severity = self
            .place
            .inquiry
            .patient(MADE_WITHIN_SECONDS, object::creation_timestamp(self.object));
        Finding::new(reason, because, next).with(severity)
    }

    /// The pods that name it, if they may be searched for.
    fn pods(self) -> Option<Vec<Value>> {
        let (inquiry, name) =
            (Some(self.place.inquiry).filter(|it| it.may_search())?, object::name(self.object));
        let owner = object::controller_of(self.object).map(|it| it.uid);
        let may_have =
            |pod: &&[u8]| mentions(pod, name) || owner.is_some_and(|uid| mentions(pod, uid));
        let stored =
            inquiry.stored(&resources::PODS, Some(self.place.name)).into_iter().filter(may_have);
        let pods = stored.filter_map(ObjectSummary::at).map_while(|it| self.place.whole(&it));
        Some(pods.filter(|pod| storage::claims_of(pod).iter().any(|it| it == name)).collect())
    }
}

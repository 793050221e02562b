//! Chooses the machines for the volumes of a restore. A local volume ties its pods to its machine, so the cluster's
//! scheduler is asked where they can run, in the simulation that `podium plan` and the import use.

mod probe;

use std::collections::{BTreeMap, BTreeSet};

use podium_backup::format::{BackupManifest, Volume, VolumeKind};
use podium_backup::restore::{FirstReplica, FreeSpace, Places, find_place, place};
use podium_diagnostics::plan::PlanRequest;
use podium_types::{ObjectKey, object};
use serde_json::Value;

use crate::cluster::plan;
use crate::connect::Api;
use crate::progress;

/// A pod, or the template of one, with those of its volumes that the restore copies.
pub(super) struct Consumer<'a> {
    /// As `namespace/name`, for messages.
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) template: &'a Value,
    pub(super) volumes: Vec<&'a Volume>,
    /// Whether its machine is certain. It is simulated only because it may keep other pods off that machine.
    pub(super) is_settled: bool,
}

impl Consumer<'_> {
    fn shares_volume_with(&self, other: &Self) -> bool {
        self.volumes
            .iter()
            .any(|own| other.volumes.iter().any(|volume| volume.handle == own.handle))
    }
}

/// Groups the local volumes of claims by the pods that use them. `list_users` returns the pods or workloads of a claim.
pub(super) fn list_consumers<'a>(
    claims: &[(&ObjectKey, &'a Volume)],
    list_users: impl Fn(&ObjectKey) -> Vec<&'a Value>,
) -> Vec<Consumer<'a>> {
    let mut consumers = BTreeMap::new();
    for (claim, volume) in claims.iter().filter(|(_, volume)| volume.sort == VolumeKind::Local) {
        for user in list_users(claim) {
            let replica = podium_restore::workload::find_replica(user, claim);
            let suffix = replica.map(|replica| format!("-{replica}")).unwrap_or_default();
            let name = format!("{}/{}{suffix}", object::namespace(user), object::name(user));
            let template = podium_restore::workload::find_template(user);
            let namespace = claim.namespace.clone();
            let consumer = Consumer {
                name: name.clone(),
                namespace,
                template,
                volumes: Vec::new(),
                is_settled: false,
            };
            consumers.entry(name).or_insert(consumer).volumes.push(*volume);
        }
    }
    consumers.into_values().collect()
}

pub(super) struct Placer<'a> {
    pub(super) api: &'a Api,
    /// It has only the volumes to place.
    pub(super) manifest: &'a BackupManifest,
    pub(super) space: FreeSpace,
    pub(super) first_replica: FirstReplica,
    /// The labels and taints that the Nodes are about to get.
    pub(super) node_patches: &'a [Value],
}

pub(super) struct Placement {
    pub(super) places: Places,
    /// The pods that can run on no machine, or not on the requested one, with the scheduler's reason.
    pub(super) stranded: Vec<String>,
}

/// The node of each consumer, or why it has none.
type Verdicts = Vec<Result<String, String>>;

impl Placer<'_> {
    /// Volumes go where free space and the old names suggest, unless their pods cannot run there. `requested` always
    /// holds.
    pub(super) fn choose(
        &self,
        requested: &Places,
        consumers: &[Consumer<'_>],
    ) -> anyhow::Result<Placement> {
        let by_space = place(self.manifest, self.space.clone(), requested, self.first_replica);
        let find_pin = |places: &Places, consumer: &Consumer<'_>| {
            consumer.volumes.iter().find_map(|volume| find_place(places, volume)).map(str::to_owned)
        };
        // The volumes of one machine may fit only if they are spread over several.
        let suggested = by_space.as_ref().unwrap_or(requested);
        let mut pins: Vec<Option<String>> =
            consumers.iter().map(|consumer| find_pin(suggested, consumer)).collect();
        let verdicts = loop {
            let Some(verdicts) = self.simulate(consumers, &pins) else {
                return Ok(Placement { places: by_space?, stranded: Vec::new() });
            };
            let refused = consumers
                .iter()
                .zip(&verdicts)
                .filter(|(it, verdict)| verdict.is_err() && find_pin(requested, it).is_none());
            let freed: BTreeSet<&str> = refused
                .flat_map(|(it, _)| &it.volumes)
                .map(|volume| volume.handle.as_str())
                .collect();
            let mut has_changed = false;
            for (consumer, pin) in consumers.iter().zip(&mut pins) {
                if consumer.volumes.iter().any(|volume| freed.contains(volume.handle.as_str())) {
                    has_changed |= pin.take().is_some();
                }
            }
            if !has_changed {
                break verdicts;
            }
        };
        let verdicts = self.reconcile_shared(consumers, requested, pins, verdicts);
        let mut chosen = requested.clone();
        let mut stranded = Vec::new();
        for (consumer, verdict) in consumers.iter().zip(verdicts) {
            match verdict {
                Ok(node) => chosen.extend(
                    consumer.volumes.iter().map(|volume| (volume.handle.clone(), node.clone())),
                ),
                Err(_) if consumer.is_settled => {}
                Err(reason) => stranded.push(format!("{}: {reason}", consumer.name)),
            }
        }
        Ok(Placement {
            places: place(self.manifest, self.space.clone(), &chosen, self.first_replica)?,
            stranded,
        })
    }

    /// The first pod of a shared volume has chosen its machine alone. If another does not fit there, tries every machine
    /// for all of them.
    fn reconcile_shared(
        &self,
        consumers: &[Consumer<'_>],
        requested: &Places,
        mut pins: Vec<Option<String>>,
        mut verdicts: Verdicts,
    ) -> Verdicts {
        let count_refusals = |verdicts: &Verdicts| verdicts.iter().filter(|it| it.is_err()).count();
        for (index, consumer) in consumers.iter().enumerate() {
            let group: Vec<usize> = (0..consumers.len())
                .filter(|other| consumer.shares_volume_with(&consumers[*other]))
                .collect();
            let is_requested =
                consumer.volumes.iter().any(|volume| find_place(requested, volume).is_some());
            if verdicts[index].is_ok() || group.len() == 1 || is_requested {
                continue;
            }
            for machine in self.space.keys() {
                let mut trial = pins.clone();
                for member in &group {
                    trial[*member] = Some(machine.clone());
                }
                let is_better = |new: &Verdicts| {
                    new[index].is_ok() && count_refusals(new) < count_refusals(&verdicts)
                };
                if let Some(better) = self.simulate(consumers, &trial).filter(is_better) {
                    (pins, verdicts) = (trial, better);
                    break;
                }
            }
        }
        verdicts
    }

    /// Returns `None` if there is nothing to simulate, or the cluster cannot do it.
    fn simulate(&self, consumers: &[Consumer<'_>], pins: &[Option<String>]) -> Option<Verdicts> {
        if consumers.is_empty() {
            return None;
        }
        let machines: Vec<&str> = self.space.keys().map(String::as_str).collect();
        // A quota, a policy or a pause may keep the probes out of the real namespaces.
        for is_isolated in [false, true] {
            let probes = probe::Probes { consumers, pins, machines: &machines, is_isolated };
            let objects = self.node_patches.iter().cloned().chain(probes.build()).collect();
            match plan::fetch(self.api, &PlanRequest::Import { objects })
                .map(|report| probes.read(&report))
            {
                Ok(Some(verdicts)) => return Some(verdicts),
                Ok(None) => {}
                Err(error) => {
                    progress::note(format!(
                        "podium: warning: cannot check where the pods can run: {error:#}"
                    ));
                    return None;
                }
            }
        }
        progress::note(
            "podium: warning: cannot check where the pods can run, because the simulation did not schedule them",
        );
        None
    }
}

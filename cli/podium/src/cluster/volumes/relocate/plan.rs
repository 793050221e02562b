//! Decides what each named claim needs, and checks that its pods can follow it.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use podium_backup::wire::{self, DiskStatus, FileStatus, FileVersion};
use podium_client::exit::ExitReason;
use podium_remedy::remedy;
use podium_restore::workload;
use podium_types::k8s::api::core::v1::Toleration;
use podium_types::kind::resources;
use podium_types::kinds::core::node::tolerated;
use podium_types::kinds::podium::allotment::{Allotment, AllotmentPhase, LOCAL_DRIVER};
use podium_types::kinds::podium::replicated_volume::{REPLICATED_DRIVER, ReplicatedVolume};
use podium_types::reservation::{self, Reservations};
use podium_types::version_gate::Version;
use podium_types::{ObjectKey, object, trash};
use serde_json::Value;

use super::Options;
use super::record::{ALLOTMENTS, Class, Move};
use crate::cluster::backup::delivery;
use crate::cluster::objects::{Node, StorageClass, list_machines, list_nodes};
use crate::cluster::volumes::VOLUMES;
use crate::cluster::volumes::target::format_claim_path;
use crate::connect::Api;
use crate::connect::api::{decode, escaped};

const DEFAULT_REPLICAS: u32 = 2;
/// The API group's path and the resource of each kind that uses claims, and may have no pod at present.
const WORKLOADS: [(&str, &str); 4] = [
    ("/api/v1", "pods"),
    ("/apis/apps/v1", "deployments"),
    ("/apis/apps/v1", "statefulsets"),
    ("/apis/batch/v1", "cronjobs"),
];

#[derive(Default)]
pub(super) struct Plan {
    pub(super) moves: Vec<Move>,
    /// The moves that an earlier run has completed, apart from removing their records.
    pub(super) finished: Vec<Move>,
    pub(super) warnings: Vec<String>,
}

/// Where a volume is now.
struct Source {
    bytes: u64,
    /// The machines with its current data, the primary first.
    machines: Vec<String>,
    disk: String,
    is_replicated: bool,
}

/// How far an earlier run has taken a recorded move.
#[derive(Debug, PartialEq, Eq)]
enum Stage {
    /// The old claim is intact, and pods may have used it since.
    Copied,
    /// The old claim is being deleted or is gone.
    Committed,
    /// The new claim is in use.
    Finished,
    /// The move was given up, and the name is free or has another claim.
    Abandoned,
}

struct Planner<'a> {
    api: &'a Api,
    namespace: &'a str,
    options: &'a Options,
    nodes: Vec<Node>,
}

pub(super) fn make(api: &Api, namespace: &str, options: &Options) -> anyhow::Result<Plan> {
    let is_old =
        |version: &str| Version::parse(version).is_some_and(|it| it < Version::VOLUME_MOVES);
    if let Some(old) = list_machines(api)?.iter().find(|machine| is_old(&machine.status.version)) {
        bail!("{} runs Podium {}; a move needs 0.5.0 or later", old.name(), old.status.version);
    }
    let planner = Planner { api, namespace, options, nodes: list_nodes(api)? };
    let reservations =
        reservation::read(&api.read(&format!("/api/v1/namespaces/{}", escaped(namespace)))?);
    let recorded = Move::list_recorded(api)?;
    let mut names: Vec<&str> =
        options.claims.iter().map(|it| it.trim_start_matches("pvc/")).collect();
    names.sort_unstable();
    names.dedup();
    let mut plan = Plan::default();
    for name in names {
        planner.add_claim(name, (&recorded, &reservations), &mut plan)?;
    }
    planner.check_space(&plan.moves)?;
    planner.check_pods(&plan.moves)?;
    for planned in plan.moves.iter().filter(|it| it.changes_class()) {
        plan.warnings.push(format!(
            "set storageClassName to {} in the manifest of {} too; a StatefulSet's claim template cannot change, and \
             applies only to new claims",
            planned.class.name,
            planned.claim_name()
        ));
    }
    Ok(plan)
}

fn find_stage(record: &Move, live: Option<&Value>, is_reserved: bool) -> Stage {
    match live {
        Some(live) if live["spec"]["volumeName"] == record.handle => {
            if is_reserved {
                Stage::Committed
            } else {
                Stage::Finished
            }
        }
        Some(live) if object::uid(live) != object::uid(&record.claim) => Stage::Abandoned,
        Some(live) if object::deletion_timestamp(live).is_none() => Stage::Copied,
        Some(_) | None if is_reserved => Stage::Committed,
        Some(_) | None => Stage::Abandoned,
    }
}

impl Planner<'_> {
    fn add_claim(
        &self,
        name: &str,
        (recorded, reservations): (&[Move], &Reservations),
        plan: &mut Plan,
    ) -> anyhow::Result<()> {
        let key = ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, self.namespace, name);
        let claim_name = format!("{}/{name}", self.namespace);
        let live = self.api.find(&format_claim_path(self.namespace, name))?;
        let mut earlier_copies = Vec::new();
        for record in recorded.iter().filter(|record| record.claim_name() == claim_name) {
            let is_reserved =
                reservations.get(&key).is_some_and(|uid| uid == object::uid(&record.claim));
            match find_stage(record, live.as_ref(), is_reserved) {
                Stage::Committed => {
                    ensure!(
                        self.asks_for(record),
                        "an earlier move must finish first: move {}",
                        record.describe()
                    );
                    plan.moves.push(Move { is_committed: true, ..record.clone() });
                    return Ok(());
                }
                Stage::Finished => plan.finished.push(record.clone()),
                Stage::Copied | Stage::Abandoned => earlier_copies.push(record),
            }
        }
        let claim = live.ok_or_else(|| {
            ExitReason::NotFound.because(format!("there is no claim {claim_name}"))
        })?;
        let is_restoring = reservations.get(&key).is_some_and(|uid| uid != object::uid(&claim));
        ensure!(!is_restoring, "a restore of {claim_name} has not finished");
        let planned = self.plan_move(claim).with_context(|| claim_name.clone())?;
        // Only the record of the planned move may remain, or a later run could take another for the verified one.
        let is_planned =
            |record: &&Move| planned.as_ref().is_some_and(|it| it.handle == record.handle);
        if let Some(other) = earlier_copies.into_iter().find(|record| !is_planned(record)) {
            let resource = other.storage_collection().rsplit('/').next().unwrap_or_default();
            bail!(remedy!(
                "an unfinished move has left a copy of {claim_name} on {machine}. Repeat that move, or erase its copy: `kubectl delete {cluster_kind} {handle}`",
                claim_name,
                machine = other.machine,
                cluster_kind = resource,
                handle = other.handle
            ));
        }
        plan.moves.extend(planned);
        Ok(())
    }

    /// Whether the options agree with a recorded move.
    fn asks_for(&self, record: &Move) -> bool {
        let Options { to, disk, class, .. } = self.options;
        [(to, &record.machine), (disk, &record.disk), (class, &record.class.name)]
            .iter()
            .all(|(requested, recorded)| requested.as_ref().is_none_or(|it| it == *recorded))
    }

    /// Returns `None` if the volume is where the options ask for it.
    fn plan_move(&self, mut claim: Value) -> anyhow::Result<Option<Move>> {
        ensure!(object::deletion_timestamp(&claim).is_none(), "it is being deleted");
        ensure!(claim["status"]["phase"] == "Bound", "it has no volume yet");
        ensure!(
            object::owner_references(&claim).all(|owner| owner.kind != "Pod"),
            "it belongs to a pod, and is deleted when that stops"
        );
        let volume_name = claim["spec"]["volumeName"].as_str().unwrap_or_default();
        let mut volume =
            self.api.read(&format!("/api/v1/persistentvolumes/{}", escaped(volume_name)))?;
        let storage =
            trash::find_storage(&volume).context("its volume is neither local nor replicated")?;
        let source = self.read_source(&storage)?;
        let old_class = claim["spec"]["storageClassName"].as_str().unwrap_or_default();
        let class_name = self.options.class.as_deref().unwrap_or(old_class);
        let is_same_class = class_name == old_class;
        ensure!(
            !(source.is_replicated && is_same_class)
                || (self.options.to.is_none() && self.options.disk.is_none()),
            "a replicated volume follows its pods by itself; to keep it on one machine, add --to-class local"
        );
        let (class, class_disk) = self.read_class(class_name, is_same_class)?;
        let present = source.machines.first().context("no machine has its current data")?;
        let machine = self.options.to.as_ref().unwrap_or(present).clone();
        let disk = self.options.disk.clone().unwrap_or_else(|| class_disk.clone());
        ensure!(
            class_disk.is_empty() || disk == class_disk,
            "--to-disk: the class {class_name} requires the disk {class_disk}"
        );
        let is_on_disk = self.options.disk.is_none() || disk == source.disk;
        if is_same_class && machine == *present && is_on_disk {
            return Ok(None);
        }
        self.check_machines(&source, &machine, &class)?;
        let identity = [object::uid(&claim), &machine, &disk, class_name].join("/");
        let handle = format!("pvc-{:.32}", blake3::hash(identity.as_bytes()).to_hex());
        // The record must fit into an annotation, and a status is not restored.
        object::metadata_mut(&mut volume).remove("managedFields");
        object::ensure_map(&mut claim).remove("status");
        let (bytes, source) = (source.bytes, storage.name);
        Ok(Some(Move {
            claim,
            volume,
            source,
            handle,
            bytes,
            machine,
            disk,
            class,
            is_committed: false,
        }))
    }

    fn read_source(&self, storage: &ObjectKey) -> anyhow::Result<Source> {
        if storage.resource == resources::ALLOTMENTS {
            let Allotment { spec, status, .. } =
                self.api.read_as(&format!("{ALLOTMENTS}/{}", storage.name))?;
            ensure!(status.phase == Some(AllotmentPhase::Ready), "its volume is lost");
            let machines = vec![spec.node_name];
            return Ok(Source {
                bytes: status.bytes,
                machines,
                disk: spec.disk,
                is_replicated: false,
            });
        }
        let volume: ReplicatedVolume = self.api.read_as(&format!("{VOLUMES}/{}", storage.name))?;
        if let Some(explanation) = volume.describe_suspension() {
            bail!(explanation);
        }
        let mut replicas: Vec<_> = volume.in_sync().collect();
        replicas.sort_by_key(|replica| {
            (!self.is_ready(&replica.node_name), Some(replica.id) != volume.status.writer)
        });
        let machines = replicas.into_iter().map(|replica| replica.node_name.clone()).collect();
        Ok(Source {
            bytes: volume.status.bytes,
            machines,
            disk: String::new(),
            is_replicated: true,
        })
    }

    /// Returns the class and the disk that it requires. A local volume can move without its class, which may be gone.
    fn read_class(&self, name: &str, is_present: bool) -> anyhow::Result<(Class, String)> {
        let path = format!("/apis/storage.k8s.io/v1/storageclasses/{}", escaped(name));
        let stored = if name.is_empty() { None } else { self.api.find(&path)? };
        let mut class = Class { name: name.to_owned(), ..Class::default() };
        let Some(stored) = stored else {
            ensure!(is_present, "--to-class: there is no StorageClass {name:?}");
            return Ok((class, String::new()));
        };
        let StorageClass { provisioner, mut parameters, mount_options, reclaim_policy, .. } =
            decode(&stored)?;
        match provisioner.as_str() {
            LOCAL_DRIVER => {}
            REPLICATED_DRIVER => {
                let copies = parameters.get("copies").map_or(Ok(DEFAULT_REPLICAS), |it| it.parse());
                class.replicas =
                    Some(copies.with_context(|| format!("{name}: parameters.copies"))?);
                class.min_in_sync =
                    parameters.remove("minInSyncCopies").filter(|count| count != "1");
            }
            _ => bail!("--to-class: the volumes of {name} are neither local nor replicated"),
        }
        let class = Class { mount_options, retains: reclaim_policy == "Retain", ..class };
        Ok((class, parameters.remove("disk").unwrap_or_default()))
    }

    fn is_ready(&self, machine: &str) -> bool {
        self.nodes.iter().any(|node| node.name() == machine && node.is_ready())
    }

    fn check_machines(&self, source: &Source, machine: &str, class: &Class) -> anyhow::Result<()> {
        ensure!(
            source.machines.iter().any(|holder| self.is_ready(holder)),
            "its data is on {}, which is not Ready",
            source.machines.join(" and ")
        );
        let target = self.find_node(machine)?;
        ensure!(
            !target.is_witness(),
            "--to-machine: {machine} is a witness, which holds no volumes"
        );
        ensure!(target.is_ready(), "--to-machine: {machine} is not Ready");
        ensure!(
            !target.spec.unschedulable,
            "--to-machine: {machine} is cordoned, so no pod could use the volume there"
        );
        let is_usable =
            |node: &&Node| node.is_ready() && !node.is_witness() && !node.spec.unschedulable;
        let usable = self.nodes.iter().filter(is_usable).count();
        let needed = class.replicas.unwrap_or(1) as usize;
        ensure!(
            usable >= needed,
            "--to-class: {} needs {needed} machines that are Ready and not cordoned, and there are {usable}",
            class.name
        );
        Ok(())
    }

    fn find_node(&self, machine: &str) -> anyhow::Result<&Node> {
        let node = self.nodes.iter().find(|node| node.name() == machine);
        node.ok_or_else(|| {
            ExitReason::NotFound.because(format!("--to-machine: there is no machine {machine}"))
        })
    }

    /// Checks that the copies fit beside all that the machines have, the old volumes included.
    fn check_space(&self, moves: &[Move]) -> anyhow::Result<()> {
        let mut free_bytes: BTreeMap<&str, BTreeMap<String, u64>> = BTreeMap::new();
        for planned in moves.iter().filter(|it| !it.is_committed) {
            let Move { machine, disk, bytes, .. } = planned;
            let file =
                FileVersion { name: planned.handle.clone(), version: planned.source.clone() };
            let status: DiskStatus =
                decode(&delivery::post(self.api, wire::PROBE, machine, &vec![file])?)?;
            let disks = free_bytes.entry(machine).or_insert(status.free_bytes);
            let usable = disks.iter_mut().filter(|(name, _)| disk.is_empty() || *name == disk);
            let Some(free) = usable.map(|(_, free)| free).max() else {
                bail!(
                    "--to-disk: {machine} has no disk {disk:?} with `volumes: true` in machine.disks"
                );
            };
            if status.files != [FileStatus::Complete] {
                *free = free.checked_sub(*bytes).with_context(|| {
                    format!(
                        "{} does not fit: {} MiB are free there",
                        planned.describe(),
                        *free >> 20
                    )
                })?;
            }
        }
        Ok(())
    }

    /// Checks that each pod, and each that a workload would create, could run on the machine of its moved local volumes.
    fn check_pods(&self, moves: &[Move]) -> anyhow::Result<()> {
        let mut workloads = Vec::new();
        for (group, resource) in WORKLOADS {
            let path = format!("{group}/namespaces/{}/{resource}", escaped(self.namespace));
            workloads.extend(self.api.items(&path)?.into_iter().map(|it| (resource, it)));
        }
        workloads.retain(|(_, it)| !trash::has_finished(&resources::PODS, it));
        for planned in moves.iter().filter(|it| !it.is_committed && it.class.replicas.is_none()) {
            let key = object::key_of(resources::PERSISTENT_VOLUME_CLAIMS, &planned.claim);
            let node = self.find_node(&planned.machine)?;
            for (resource, user) in workloads.iter().filter(|(_, it)| workload::uses(it, &key)) {
                let checked = check_placement(&workload::find_template(user)["spec"], node)
                    .and_then(|()| self.check_other_claims(user, &key, node, moves));
                checked.with_context(|| {
                    format!("{resource}/{} could not follow to {}", object::name(user), node.name())
                })?;
            }
        }
        Ok(())
    }

    fn check_other_claims(
        &self,
        user: &Value,
        moved: &ObjectKey,
        node: &Node,
        moves: &[Move],
    ) -> anyhow::Result<()> {
        let claims = workload::list_claims_beside(user, moved).into_iter();
        for key in claims.filter(|key| moves.iter().all(|it| object::name(&it.claim) != key.name)) {
            let claim =
                self.api.find(&format_claim_path(self.namespace, &key.name))?.unwrap_or_default();
            let Some(volume) = claim["spec"]["volumeName"].as_str() else { continue };
            let allotment =
                self.api.find_as::<Allotment>(&format!("{ALLOTMENTS}/{}", escaped(volume)))?;
            if let Some(Allotment { spec, .. }) = allotment.filter(|it| it.spec.is_on_node()) {
                ensure!(
                    spec.node_name == node.name(),
                    "it also uses the claim {} on {}; name that too",
                    key.name,
                    spec.node_name
                );
            }
        }
        Ok(())
    }
}

/// Checks the node selector and the tolerations of a pod spec.
fn check_placement(spec: &Value, node: &Node) -> anyhow::Result<()> {
    for (label, value) in spec["nodeSelector"].as_object().into_iter().flatten() {
        ensure!(
            node.metadata.label(label) == value.as_str(),
            "its nodeSelector requires {label}={value}"
        );
    }
    let tolerations: Option<Vec<Toleration>> = decode(&spec["tolerations"])?;
    let tolerations = tolerations.unwrap_or_default();
    for taint in node.spec.taints.iter().filter(|taint| taint.effect != "PreferNoSchedule") {
        ensure!(tolerated(&tolerations, taint), "it does not tolerate the taint {}", taint.key);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn recorded_copy_is_trusted_only_while_the_claim_has_stayed_reserved() {
        let claim = |uid: &str, volume: &str| json!({"metadata": {"uid": uid}, "spec": {"volumeName": volume}});
        let record = Move { claim: claim("a", "old"), handle: "new".to_owned(), ..Move::default() };
        let mut terminating = claim("a", "old");
        terminating["metadata"]["deletionTimestamp"] = json!("2027-01-04T10:00:00Z");
        for (live, reserved, unreserved) in [
            (Some(claim("a", "old")), Stage::Copied, Stage::Copied),
            (Some(terminating), Stage::Committed, Stage::Abandoned),
            (None, Stage::Committed, Stage::Abandoned),
            (Some(claim("b", "new")), Stage::Committed, Stage::Finished),
            (Some(claim("c", "other")), Stage::Abandoned, Stage::Abandoned),
        ] {
            assert_eq!(find_stage(&record, live.as_ref(), true), reserved, "{live:?}");
            assert_eq!(find_stage(&record, live.as_ref(), false), unreserved, "{live:?}");
        }
    }
}

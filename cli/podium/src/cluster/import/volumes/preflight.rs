//! Checks that every volume of an import can be copied, before anything is created or replaced.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail, ensure};
use podium_diagnostics::plan::PlanRequest;
use podium_remedy::remedy;
use podium_restore::{Item, State, VolumePlan, format_key, remove_fields, workload};
use podium_types::kind::resources;
use podium_types::volume_driver;
use podium_types::{ObjectKey, object, storage, trash};
use serde_json::{Value, json};

use super::{Copier, format_name};
use crate::cluster::helper_pod::format_collection;
use crate::cluster::objects::{Claim, Machine, StorageClass, list_machines};
use crate::cluster::plan;
use crate::connect::api::decode;

pub(super) fn check(copier: &Copier<'_>, items: &[Item]) -> anyhow::Result<()> {
    let claims: Vec<&Item> =
        items.iter().filter(|item| item.is_pending() && item.volume != VolumePlan::None).collect();
    let mut space = Space::read(copier, items)?;
    for claim in &claims {
        check_claim(copier, claim, items)
            .and_then(|()| space.reserve(copier, claim))
            .with_context(|| format!("cannot copy the data of {}", claim.key))?;
    }
    check_destination_admission(copier, &claims, items)
}

/// Fails if a claim's files cannot be read in the source, or its volume cannot be placed here.
fn check_claim(copier: &Copier<'_>, claim: &Item, items: &[Item]) -> anyhow::Result<()> {
    ensure!(
        !storage::is_block(&claim.original),
        "a block volume cannot be copied; pass --skip for it"
    );
    ensure!(
        object::deletion_timestamp(&claim.original).is_none(),
        "it is being deleted in the source, so no new pod can mount it; do not stop its pod, but copy the files from it with `kubectl cp POD:DIRECTORY ./saved -n NAMESPACE`, and pass --skip for the claim"
    );
    copier.check_unused(&claim.original)?;
    let unplaced = items.iter().find(|item| {
        copier.placement.unplaced.contains(&item.key) && workload::uses(&item.object, &claim.key)
    });
    if let Some(workload) = unplaced
        && claim.state == State::Planned
        && !copier.placement.nodes.contains_key(&format_name(&claim.object))
    {
        bail!(
            "its volume needs the node of {0}, which can run on none; fix that, or pass --skip {0}",
            format_key(&workload.key)
        );
    }
    let path = format!("{}?dryRun=All", format_collection("pods", &claim.original));
    if let Err(error) =
        copier.source.send("POST", &path, &copier.helpers.build_reader_pod(&claim.original))
    {
        bail!(
            "the source rejects the temporary pod: {error:#}. {}",
            describe_remedy(&claim.key.namespace)
        );
    }
    Ok(())
}

/// Fails if the destination would reject a temporary pod. The namespaces may not exist yet, so the pods are simulated.
fn check_destination_admission(
    copier: &Copier<'_>,
    claims: &[&Item],
    items: &[Item],
) -> anyhow::Result<()> {
    for namespace in items.iter().filter(|item| item.key.resource == resources::NAMESPACES) {
        let Some(claim) = claims.iter().find(|claim| claim.key.namespace == namespace.key.name)
        else {
            continue;
        };
        let mut pod = copier.helpers.build_writer_pod(&claim.original);
        remove_fields(&mut pod, "/metadata", &["ownerReferences"]);
        pod["metadata"]["name"] = json!("podium-import");
        let objects =
            if namespace.is_pending() { vec![namespace.object.clone(), pod] } else { vec![pod] };
        // The report has said so if the cluster cannot simulate.
        let report =
            plan::fetch(copier.destination, &PlanRequest::Import { objects }).unwrap_or_default();
        let name = format!("Pod {}/podium-import", namespace.key.name);
        if let Some(blocker) = report
            .blockers
            .iter()
            .find(|blocker| blocker.object == name && blocker.reason == "Rejected")
        {
            bail!(
                "in this cluster, the temporary pod {}. {}",
                blocker.message,
                describe_remedy(&namespace.key.name)
            );
        }
    }
    Ok(())
}

fn describe_remedy(namespace: &str) -> String {
    remedy!(
        "It runs as root, to keep the owners of files. If Pod Security forbids that, run `kubectl label --overwrite namespace {namespace} \
         pod-security.kubernetes.io/enforce=baseline` where the namespace exists, and set the level back in both clusters after the import",
        namespace
    ).to_string()
}

/// The space for built-in volumes, without that of the trash.
struct Space {
    /// The free bytes of each disk, by machine.
    disks: BTreeMap<String, Vec<u64>>,
    classes: Vec<Value>,
}

impl Space {
    fn read(copier: &Copier<'_>, items: &[Item]) -> anyhow::Result<Self> {
        let mut disks = BTreeMap::new();
        for Machine { metadata, status, .. } in list_machines(copier.destination)? {
            disks.insert(metadata.name, status.room.iter().map(|disk| disk.bytes).collect());
        }
        let mut classes = copier.destination.items("/apis/storage.k8s.io/v1/storageclasses")?;
        classes.extend(
            items
                .iter()
                .filter(|item| item.key.resource == resources::STORAGE_CLASSES)
                .map(|item| item.object.clone()),
        );
        Ok(Self { disks, classes })
    }

    /// Subtracts a new built-in volume from the disk with the most space, or fails if it does not fit.
    fn reserve(&mut self, copier: &Copier<'_>, claim: &Item) -> anyhow::Result<()> {
        let name = storage::class_of(&claim.object);
        let class = self.classes.iter().find(|class| {
            if name.is_empty() { storage::is_default(class) } else { object::name(class) == name }
        });
        let class: Option<StorageClass> = class.map(decode).transpose()?;
        let is_built_in = class.is_some_and(|class| volume_driver::is_on_disks(&class.provisioner));
        if claim.state == State::Created
            || !is_built_in
            || decode::<Claim>(&claim.object)?.spec.volume_name.is_some()
        {
            return Ok(());
        }
        let bytes = storage::requested(&claim.object).value().unsigned_abs();
        let node = copier.placement.nodes.get(&format_name(&claim.object));
        let disks = self
            .disks
            .iter_mut()
            .filter(|(name, _)| node.is_none_or(|node| node == *name))
            .flat_map(|(_, disks)| disks);
        let Some(free) = disks.max().filter(|free| **free >= bytes) else {
            bail!(
                "its {} MiB do not fit on {}. An import erases no volume, neither one that it replaces nor one in the trash; erase the data of a deleted claim with `podium trash purge pvc/NAME -n NAMESPACE`",
                bytes >> 20,
                node.map_or("any machine", String::as_str)
            );
        };
        *free -= bytes;
        check_size(copier, claim, bytes)
    }
}

/// Fails if a claim's files exceed its request, which a directory on a node or an NFS server does not enforce.
fn check_size(copier: &Copier<'_>, claim: &Item, requested_bytes: u64) -> anyhow::Result<()> {
    let name = decode::<Claim>(&claim.original)?.spec.volume_name.unwrap_or_default();
    let volume =
        copier.source_objects.get(&ObjectKey::new(resources::PERSISTENT_VOLUMES, "", name));
    let is_built_in = volume.and_then(trash::find_storage).is_some();
    let is_unmeasured =
        |measured: &RefCell<BTreeSet<ObjectKey>>| measured.borrow_mut().insert(claim.key.clone());
    if is_built_in || !copier.measured.as_ref().is_some_and(is_unmeasured) {
        return Ok(());
    }
    let usage = copier.start_reader(copier.source, &claim.original)?.run("du -sk . | cut -f 1")?;
    let mebibytes = usage.parse::<u64>().context("a temporary pod has printed no size")? >> 10;
    ensure!(
        mebibytes <= requested_bytes >> 20,
        "its files take {mebibytes} MiB, but it requests {} MiB; raise its request in the source. Or pass --paused and --skip for it, create a larger \
             claim of that name, fill it with `podium volume cp DIRECTORY CLAIM:/ -n NAMESPACE`, and run `podium cluster resume -n \
             NAMESPACE`",
        requested_bytes >> 20
    );
    Ok(())
}

//! Resolution of a PVC's `dataSource`: a PVC or VolumeSnapshot in the same namespace.
//!
//! A replicated volume is never cloned directly, because all its replicas may be receiving writes. A temporary snapshot of it serves as the
//! source.

use podium_types::Step;
use podium_types::kinds::podium::allotment::{Allotment, AllotmentPhase, AllotmentSpec};
use podium_types::object::str_at;
use serde_json::Value;

use super::{BackingVolume, allotment, bytes, handle_of, is_on_disks, order, quantity, replicated};
use crate::cache::Cache;
use crate::volumes::storage::Claim;
use crate::volumes::volume_snapshot::{self, Content, Snapshot};

const MIB: u64 = 1 << 20;
/// The minimum file system size, regardless of the PVC's request.
const SMALLEST_BYTES: u64 = 16 * MIB;

/// The state of a data source.
pub(super) enum DataSource {
    /// The name of the Allotment (allocated storage) to copy, and its node.
    At(String, String),
    /// The source is not ready yet. The step, if there is one, creates it; otherwise the nodes are preparing it.
    Coming(Option<Step>),
}

/// The name of the temporary snapshot of a replicated source. It is deleted once the PVC has its volume.
pub(super) fn temporary_snapshot_name(claim: &Claim) -> String {
    format!("source-{}", claim.head.uid)
}

/// Resolves the data source, or explains why it is not available.
pub(super) fn find(cache: &Cache, claim: &Claim, named: &Value) -> Result<DataSource, String> {
    let field = |name| str_at(named, &[name]).unwrap_or_default();
    let (namespace, kind, name) = (&claim.head.key.namespace, field("kind"), field("name"));
    if !["", namespace].contains(&field("namespace")) {
        return Err("the built-in drivers do not support spec.dataSourceRef.namespace".to_owned());
    }
    let handle = match (field("apiGroup"), kind) {
        ("", "PersistentVolumeClaim") => of_claim(cache, namespace, name),
        (volume_snapshot::GROUP, "VolumeSnapshot") => of_snapshot(cache, namespace, name),
        _ => Err("is neither a PVC nor a VolumeSnapshot, so it requires a volume populator"),
    };
    let found =
        handle.map_err(str::to_owned).and_then(|handle| resolve_handle(cache, claim, handle));
    found.map_err(|why| format!("the {kind} {name:?} {why}"))
}

fn resolve_handle(cache: &Cache, claim: &Claim, handle: &str) -> Result<DataSource, String> {
    match BackingVolume::named(cache, handle) {
        Some((object, BackingVolume::Single(Allotment { spec, status, .. })))
            if spec.nfs.is_none() =>
        {
            let is_there = cache.node(&spec.node_name).is_some() && !object.terminating();
            if !is_there || status.phase != Some(AllotmentPhase::Ready) {
                return Err("has lost its data".to_owned());
            }
            fits(claim, spec.block, status.bytes)?;
            Ok(DataSource::At(handle.to_owned(), spec.node_name.clone()))
        }
        Some((_, BackingVolume::Replicated(volume))) => {
            fits(claim, volume.spec.block, volume.status.bytes)?;
            let name = temporary_snapshot_name(claim);
            match allotment(cache, &name) {
                Some((_, it)) if it.status.was_created() => resolve_handle(cache, claim, &name),
                Some((_, Allotment { spec, status, .. })) if status.failed => {
                    Err(format!("cannot be copied on {}: {}", spec.node_name, status.message))
                }
                Some(_) => Ok(DataSource::Coming(None)),
                None => {
                    let spec = replicated::order_of_snapshot(cache, volume, &claim.head.uid)?;
                    let key = &claim.head.key;
                    let claim = format!("{}/{}", key.namespace, key.name);
                    let spec = AllotmentSpec { claim, ..spec };
                    Ok(DataSource::Coming(Some(order::<Allotment>(&name, &spec))))
                }
            }
        }
        Some(_) | None => Err("is not stored on a local disk".to_owned()),
    }
}

fn fits(claim: &Claim, is_block: bool, size: u64) -> Result<(), String> {
    if is_block != claim.shape.is_block {
        return Err("has a different volumeMode".to_owned());
    }
    // ResourceQuota counts the requested size.
    if bytes(claim.shape.size).next_multiple_of(MIB).max(SMALLEST_BYTES) < size {
        return Err(format!("has a size of {}, but this PVC requests less", quantity(size)));
    }
    Ok(())
}

fn of_claim<'a>(cache: &'a Cache, namespace: &str, name: &str) -> Result<&'a str, &'static str> {
    let claim = cache.named::<Claim>(namespace, name).filter(|claim| !claim.head.terminating);
    let volume = claim.ok_or("does not exist")?.bound(cache).ok_or("has no volume yet")?;
    handle_of(volume).ok_or("belongs to another driver")
}

fn of_snapshot<'a>(cache: &'a Cache, namespace: &str, name: &str) -> Result<&'a str, &'static str> {
    let snapshot = Snapshot::named(cache, namespace, name).ok_or("does not exist")?;
    let content: Content<'a> =
        snapshot.bound(cache).filter(Content::is_ready).ok_or("is not ready")?;
    content.handle().filter(|_| is_on_disks(content.driver())).ok_or("belongs to another driver")
}

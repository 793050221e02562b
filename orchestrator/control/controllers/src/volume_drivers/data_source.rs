//! What a claim's `dataSource` stands for: another claim of its namespace, or a snapshot there.
//!
//! A replicated volume is never read as it is, since no one copy holds still. It is snapshotted for the claim, and that is the source.

use podium_types::Step;
use podium_types::kinds::podium::allotment::{Allotment, AllotmentPhase, AllotmentSpec};
use podium_types::object::str_at;
use serde_json::Value;

use super::{BackingVolume, allotment, bytes, handle_of, is_on_disks, order, quantity, replicated};
use crate::cache::Cache;
use crate::storage::Claim;
use crate::volume_snapshot::{self, Content, Snapshot};

const MIB: u64 = 1 << 20;
/// No file system is smaller, whatever its claim has asked for.
const SMALLEST_BYTES: u64 = 16 * MIB;

/// How far it is with a source.
pub(super) enum DataSource {
    /// This Allotment is to be copied, on this node.
    At(String, String),
    /// It has to be made first: by this step, or by the nodes.
    Coming(Option<Step>),
}

/// The name of the snapshot that is taken of a replicated source for a claim. It goes when the claim has its volume.
pub(super) fn go_between(claim: &Claim) -> String {
    format!("source-{}", claim.head.uid)
}

/// What to copy, or why there is nothing yet.
pub(super) fn find(world: &Cache, claim: &Claim, named: &Value) -> Result<DataSource, String> {
    let field = |name| str_at(named, &[name]).unwrap_or_default();
    let (namespace, kind, name) = (&claim.head.key.namespace, field("kind"), field("name"));
    if !["", namespace].contains(&field("namespace")) {
        return Err("the built-in drivers do not support spec.dataSourceRef.namespace".to_owned());
    }
    let handle = match (field("apiGroup"), kind) {
        ("", "PersistentVolumeClaim") => of_claim(world, namespace, name),
        (volume_snapshot::GROUP, "VolumeSnapshot") => of_snapshot(world, namespace, name),
        _ => Err("is neither a claim nor a snapshot; a populator has to fill the volume"),
    };
    let found = handle.map_err(str::to_owned).and_then(|handle| behind(world, claim, handle));
    found.map_err(|why| format!("the {kind} {name:?} {why}"))
}

fn behind(world: &Cache, claim: &Claim, handle: &str) -> Result<DataSource, String> {
    match BackingVolume::named(world, handle) {
        Some((object, BackingVolume::Single(Allotment { spec, status, .. })))
            if spec.nfs.is_none() =>
        {
            let is_there = world.node(&spec.node_name).is_some() && !object.terminating();
            if !is_there || status.phase != Some(AllotmentPhase::Ready) {
                return Err("has lost its bytes".to_owned());
            }
            fits(claim, spec.block, status.bytes)?;
            Ok(DataSource::At(handle.to_owned(), spec.node_name.clone()))
        }
        Some((_, BackingVolume::Replicated(volume))) => {
            fits(claim, volume.spec.block, volume.status.bytes)?;
            let name = go_between(claim);
            match allotment(world, &name) {
                Some((_, it)) if it.status.was_made() => behind(world, claim, &name),
                Some(_) => Ok(DataSource::Coming(None)),
                None => {
                    let spec = replicated::order_of_snapshot(world, volume, &claim.head.uid)?;
                    let key = &claim.head.key;
                    let claim = format!("{}/{}", key.namespace, key.name);
                    let spec = AllotmentSpec { claim, ..spec };
                    Ok(DataSource::Coming(Some(order::<Allotment>(&name, &spec))))
                }
            }
        }
        Some(_) | None => Err("is on no disk of the machines".to_owned()),
    }
}

fn fits(claim: &Claim, is_block: bool, size: u64) -> Result<(), String> {
    if is_block != claim.shape.is_block {
        return Err("has another volumeMode".to_owned());
    }
    // Quotas count what is asked for.
    if bytes(claim.shape.size).next_multiple_of(MIB).max(SMALLEST_BYTES) < size {
        return Err(format!("has {}, and its copy asks for less", quantity(size)));
    }
    Ok(())
}

fn of_claim<'a>(world: &'a Cache, namespace: &str, name: &str) -> Result<&'a str, &'static str> {
    let claim = world.named::<Claim>(namespace, name).filter(|claim| !claim.head.terminating);
    let volume = claim.ok_or("is not there")?.bound(world).ok_or("has no volume yet")?;
    handle_of(volume).ok_or("is of another driver")
}

fn of_snapshot<'a>(world: &'a Cache, namespace: &str, name: &str) -> Result<&'a str, &'static str> {
    let snapshot = Snapshot::named(world, namespace, name).ok_or("is not there")?;
    let content: Content<'a> =
        snapshot.bound(world).filter(Content::is_ready).ok_or("is not ready")?;
    content.handle().filter(|_| is_on_disks(content.driver())).ok_or("is of another driver")
}

//! What a claim's `dataSource` stands for: another claim of its namespace, or a snapshot there.

use podium_types::kinds::podium::allotment::{AllotmentPhase, LOCAL_DRIVER};
use podium_types::object::str_at;
use serde_json::Value;

use super::{allotment, bytes, handle_of, quantity};
use crate::snapshot::{self, Content, Snapshot};
use crate::storage::Claim;
use crate::world::World;

const MIB: u64 = 1 << 20;
/// No file system is smaller, whatever its claim has asked for.
const SMALLEST_BYTES: u64 = 16 * MIB;

/// The Allotment to copy and its node, or why there is none yet.
pub(super) fn find(
    world: &World,
    claim: &Claim,
    named: &Value,
) -> Result<(String, String), String> {
    let field = |name| str_at(named, &[name]).unwrap_or_default();
    let (namespace, kind, name) = (&claim.head.key.namespace, field("kind"), field("name"));
    if !["", namespace].contains(&field("namespace")) {
        return Err(format!("{LOCAL_DRIVER} does not support spec.dataSourceRef.namespace"));
    }
    let handle = match (field("apiGroup"), kind) {
        ("", "PersistentVolumeClaim") => of_claim(world, namespace, name),
        (snapshot::GROUP, "VolumeSnapshot") => of_snapshot(world, namespace, name),
        _ => Err("is neither a claim nor a snapshot; a populator has to fill the volume"),
    };
    let about = |why: &str| format!("the {kind} {name:?} {why}");
    let handle = handle.map_err(about)?;
    let found = allotment(world, handle).filter(|(_, it)| it.spec.nfs.is_none());
    let (object, source) = found.ok_or_else(|| about(&format!("is not of {LOCAL_DRIVER}")))?;
    let is_there = world.node(&source.spec.node_name).is_some() && !object.terminating();
    if !is_there || source.status.phase != Some(AllotmentPhase::Ready) {
        return Err(about("has lost its bytes"));
    }
    if source.spec.block != claim.shape.is_block {
        return Err(about("has another volumeMode"));
    }
    // Quotas count what is asked for.
    if bytes(claim.shape.size).next_multiple_of(MIB).max(SMALLEST_BYTES) < source.status.bytes {
        return Err(about(&format!(
            "has {}, and its copy asks for less",
            quantity(source.status.bytes)
        )));
    }
    Ok((handle.to_owned(), source.spec.node_name.clone()))
}

fn of_claim<'a>(world: &'a World, namespace: &str, name: &str) -> Result<&'a str, &'static str> {
    let claim = world.named::<Claim>(namespace, name).filter(|claim| !claim.head.terminating);
    let volume = claim.ok_or("is not there")?.bound(world).ok_or("has no volume yet")?;
    handle_of(volume).ok_or("is of another driver")
}

fn of_snapshot<'a>(world: &'a World, namespace: &str, name: &str) -> Result<&'a str, &'static str> {
    let snapshot = Snapshot::named(world, namespace, name).ok_or("is not there")?;
    let content: Content<'a> =
        snapshot.bound(world).filter(Content::is_ready).ok_or("is not ready")?;
    content.handle().filter(|_| content.driver() == LOCAL_DRIVER).ok_or("is of another driver")
}

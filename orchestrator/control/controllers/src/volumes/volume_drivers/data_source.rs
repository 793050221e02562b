//! Resolution of a PVC's `dataSource`: a PVC or VolumeSnapshot in the same namespace.
//!
//! A replicated volume is never cloned directly, because all its replicas may be receiving writes. A temporary snapshot
//! of it serves as the source.

use podium_types::kinds::podium::allotment::{Allotment, AllotmentPhase, AllotmentSpec};
use podium_types::object::str_at;
use podium_types::{Quantity, Step};
use serde_json::Value;

use super::replicated::{self, NoReplicaAvailable};
use super::{BackingVolume, allotment, bytes, handle_of, is_on_disks, quantity, request_backing};
use crate::cache::Cache;
use crate::volumes::storage::Claim;
use crate::volumes::volume_snapshot::{self, Content, Snapshot};

const MIB: u64 = 1 << 20;
/// The minimum file system size, regardless of the PVC's request.
const SMALLEST_BYTES: u64 = 16 * MIB;

/// The state of a data source.
pub(super) enum DataSource {
    /// The name of the Allotment (allocated storage) to copy, and its node.
    Ready { allotment: String, node: String },
    /// The source is not ready yet. The step, if there is one, creates it; otherwise the nodes are preparing it.
    Pending(Option<Step>),
}

/// The reason why a PVC cannot be populated from its data source.
#[derive(Debug, thiserror::Error)]
pub(super) enum DataSourceError<'a> {
    #[error("the built-in drivers do not support spec.dataSourceRef.namespace")]
    CrossNamespace,
    #[error("the {kind} {name:?} {problem}")]
    Unusable { kind: &'a str, name: &'a str, problem: SourceProblem<'a> },
}

/// A problem with the object that a data source names. Each message follows the object's kind and name.
#[derive(Debug, thiserror::Error)]
pub(super) enum SourceProblem<'a> {
    #[error("is neither a PVC nor a VolumeSnapshot, so it requires a volume populator")]
    UnsupportedKind,
    #[error("does not exist")]
    NotFound,
    #[error("has no volume yet")]
    Unbound,
    #[error("is not ready")]
    NotReady,
    #[error("belongs to another driver")]
    OtherDriver,
    #[error("is not stored on a local disk")]
    NotOnDisk,
    #[error("has lost its data")]
    DataLost,
    #[error("has a different volumeMode")]
    VolumeModeMismatch,
    #[error("has a size of {0}, but this PVC requests less")]
    TooLarge(Quantity),
    #[error(transparent)]
    NoReplica(NoReplicaAvailable),
    #[error("cannot be copied on {node}: {message}")]
    SnapshotFailed { node: &'a str, message: &'a str },
}

/// The name of the temporary snapshot of a replicated source. It is deleted once the PVC has its volume.
pub(super) fn temporary_snapshot_name(claim: &Claim) -> String {
    format!("source-{}", claim.identity.uid)
}

/// Resolves the data source, or explains why it is not available.
pub(super) fn find<'a>(
    cache: &'a Cache,
    claim: &Claim,
    reference: &'a Value,
) -> Result<DataSource, DataSourceError<'a>> {
    let field = |name| str_at(reference, &[name]).unwrap_or_default();
    let namespace = &claim.identity.key.namespace;
    if !["", namespace].contains(&field("namespace")) {
        return Err(DataSourceError::CrossNamespace);
    }
    let kind = field("kind");
    let name = field("name");
    let handle = match (field("apiGroup"), kind) {
        ("", "PersistentVolumeClaim") => find_claim_handle(cache, namespace, name),
        (volume_snapshot::GROUP, "VolumeSnapshot") => find_snapshot_handle(cache, namespace, name),
        _ => Err(SourceProblem::UnsupportedKind),
    };
    let source = handle.and_then(|handle| resolve_handle(cache, claim, handle));
    source.map_err(|problem| DataSourceError::Unusable { kind, name, problem })
}

/// Resolves the volume or snapshot with this handle as a PVC's data source. For a replicated volume, requests a
/// temporary snapshot and resolves that once it exists.
fn resolve_handle<'a>(
    cache: &'a Cache,
    claim: &Claim,
    handle: &str,
) -> Result<DataSource, SourceProblem<'a>> {
    match BackingVolume::named(cache, handle) {
        Some((object, BackingVolume::Single(Allotment { spec, status, .. })))
            if spec.nfs.is_none() =>
        {
            let exists = cache.node(&spec.node_name).is_some() && !object.terminating();
            if !exists || status.phase != Some(AllotmentPhase::Ready) {
                return Err(SourceProblem::DataLost);
            }
            check_fits(claim, spec.block, status.bytes)?;
            Ok(DataSource::Ready { allotment: handle.to_owned(), node: spec.node_name.clone() })
        }
        Some((_, BackingVolume::Replicated(volume))) => {
            check_fits(claim, volume.spec.block, volume.status.bytes)?;
            let name = temporary_snapshot_name(claim);
            match allotment(cache, &name) {
                Some((_, snapshot)) if snapshot.status.was_created() => {
                    resolve_handle(cache, claim, &name)
                }
                Some((_, Allotment { spec, status, .. })) if status.failed => {
                    Err(SourceProblem::SnapshotFailed {
                        node: &spec.node_name,
                        message: &status.message,
                    })
                }
                Some(_) => Ok(DataSource::Pending(None)),
                None => {
                    let spec = replicated::build_snapshot_spec(cache, volume, &claim.identity.uid)
                        .map_err(SourceProblem::NoReplica)?;
                    let key = &claim.identity.key;
                    let claim = format!("{}/{}", key.namespace, key.name);
                    let spec = AllotmentSpec { claim, ..spec };
                    Ok(DataSource::Pending(Some(request_backing::<Allotment>(&name, &spec))))
                }
            }
        }
        Some(_) | None => Err(SourceProblem::NotOnDisk),
    }
}

/// Checks that a PVC can hold a copy of a source with this volume mode and size.
fn check_fits(claim: &Claim, is_block: bool, size: u64) -> Result<(), SourceProblem<'static>> {
    if is_block != claim.properties.is_block {
        return Err(SourceProblem::VolumeModeMismatch);
    }
    // ResourceQuota counts the requested size.
    if bytes(claim.properties.size).next_multiple_of(MIB).max(SMALLEST_BYTES) < size {
        return Err(SourceProblem::TooLarge(quantity(size)));
    }
    Ok(())
}

fn find_claim_handle<'a>(
    cache: &'a Cache,
    namespace: &str,
    name: &str,
) -> Result<&'a str, SourceProblem<'a>> {
    let claim = cache.named::<Claim>(namespace, name).filter(|claim| !claim.identity.terminating);
    let claim = claim.ok_or(SourceProblem::NotFound)?;
    let volume = claim.bound(cache).ok_or(SourceProblem::Unbound)?;
    handle_of(volume).ok_or(SourceProblem::OtherDriver)
}

fn find_snapshot_handle<'a>(
    cache: &'a Cache,
    namespace: &str,
    name: &str,
) -> Result<&'a str, SourceProblem<'a>> {
    let snapshot = Snapshot::named(cache, namespace, name).ok_or(SourceProblem::NotFound)?;
    let content: Content<'a> =
        snapshot.bound(cache).filter(Content::is_ready).ok_or(SourceProblem::NotReady)?;
    match content.handle() {
        Some(handle) if is_on_disks(content.driver()) => Ok(handle),
        Some(_) | None => Err(SourceProblem::OtherDriver),
    }
}

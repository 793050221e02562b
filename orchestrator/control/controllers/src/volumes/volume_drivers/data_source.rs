//! Resolution of a PVC's `dataSource`: a PVC or VolumeSnapshot in the same namespace.
//!
//! A replicated volume is never cloned directly, because all its replicas may be receiving writes. A temporary snapshot
//! of it serves as the source. A clone for another machine is made there, from a temporary copy of a snapshot.

use podium_types::kinds::podium::allotment::{
    Allotment, AllotmentPhase, AllotmentSpec, REMOTE_PREFIX,
};
use podium_types::object::str_at;
use podium_types::problem::DataSourceEvent;
use podium_types::version_gate::Version;
use podium_types::{Machine, ObjectKey, Propagation, Quantity, Step};
use serde_json::Value;

use super::replicated::{self, NoReplicaAvailable};
use super::{
    BackingVolume, allotment, bytes, capacity, handle_for, handle_of, is_on_disks, quantity,
    request_backing,
};
use crate::cache::Cache;
use crate::object::Typed as _;
use crate::volumes::storage::{Claim, claim_key};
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
    #[error("{}", DataSourceEvent::Lost { name })]
    Lost { name: &'a str },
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
    #[error("cannot be sent to {node}: {message}")]
    TransferFailed { node: &'a str, message: &'a str },
}

/// The name of the temporary snapshot of a source that is a volume. It is deleted once the PVC has its volume.
pub(super) fn temporary_snapshot_name(claim: &Claim) -> String {
    format!("source-{}", claim.identity.uid)
}

/// The name of the temporary copy of a snapshot on the clone's machine.
pub(super) fn transferred_snapshot_name(claim: &Claim) -> String {
    format!("copy-{}", claim.identity.uid)
}

/// The key of the PVC that a PVC clones.
pub(crate) fn find_source_claim(claim: &Claim) -> Option<ObjectKey> {
    let reference =
        claim.source.as_ref().filter(|source| source["kind"] == "PersistentVolumeClaim")?;
    Some(claim_key(&claim.identity.key.namespace, str_at(reference, &["name"])?))
}

/// Whether a clone of this PVC waits for its pod's node, and would otherwise have begun.
pub(crate) fn is_awaited_by_clone(cache: &Cache, source: &ObjectKey) -> bool {
    let objects = cache.in_namespace::<Claim>(&source.namespace);
    objects.filter_map(|object| Claim::from_view(&object.view)).any(|claim| {
        let Some(reference) = &claim.source else { return false };
        let has_begun =
            claim.volume.is_some() || BackingVolume::named(cache, &handle_for(claim)).is_some();
        let is_built_in = claim.class(cache).is_some_and(|class| {
            class.provisioner.as_deref().is_some_and(is_on_disks)
                && super::check_supported(claim, class).is_ok()
        });
        find_source_claim(claim).as_ref() == Some(source)
            && !has_begun
            && !claim.identity.terminating
            && is_built_in
            && find(cache, claim, reference, None).is_ok()
    })
}

/// Resolves the data source on the `target` node, or on its own node if there is none. Otherwise explains why it is
/// not available.
pub(super) fn find<'a>(
    cache: &'a Cache,
    claim: &Claim,
    reference: &'a Value,
    target: Option<&str>,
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
    let source = source.and_then(|source| match (source, target) {
        (DataSource::Ready { allotment, node }, Some(target))
            if node != target
                && [&node, target].into_iter().all(|node| can_transfer(cache, node)) =>
        {
            transfer(cache, claim, &allotment, target)
        }
        (source, _) => Ok(source),
    });
    source.map_err(|problem| match problem {
        SourceProblem::DataLost => DataSourceError::Lost { name },
        problem => DataSourceError::Unusable { kind, name, problem },
    })
}

fn can_transfer(cache: &Cache, node: &str) -> bool {
    let status = cache.named::<Machine>("", node).and_then(|machine| machine.status.as_ref());
    status
        .and_then(|status| status.version.as_deref())
        .is_none_or(Version::has_cross_machine_copies)
}

/// Resolves a copy of the Allotment `handle` on another node. A volume is sent as a snapshot, because it may be in use.
fn transfer<'a>(
    cache: &'a Cache,
    claim: &Claim,
    handle: &str,
    target: &str,
) -> Result<DataSource, SourceProblem<'a>> {
    let (_, source) = allotment(cache, handle).ok_or(SourceProblem::DataLost)?;
    let key = &claim.identity.key;
    let mut spec = AllotmentSpec {
        snapshot: true,
        source: handle.to_owned(),
        claim: format!("{}/{}", key.namespace, key.name),
        made_for: claim.identity.uid.to_string(),
        bytes: 0,
        erase: false,
        ..source.spec.clone()
    };
    if !source.spec.snapshot {
        return match resolve_temporary(cache, claim, || Ok(spec))? {
            DataSource::Ready { allotment, .. } => transfer(cache, claim, &allotment, target),
            pending @ DataSource::Pending(_) => Ok(pending),
        };
    }
    let name = transferred_snapshot_name(claim);
    let Some((object, Allotment { spec: present, status, .. })) = allotment(cache, &name) else {
        spec.source.insert_str(0, REMOTE_PREFIX);
        target.clone_into(&mut spec.node_name);
        claim.class(cache).map_or("", capacity::disk_of).clone_into(&mut spec.disk);
        return Ok(DataSource::Pending(Some(request_backing::<Allotment>(&name, &spec))));
    };
    if object.terminating() {
        Ok(DataSource::Pending(None))
    } else if present.node_name != target || status.phase == Some(AllotmentPhase::Lost) {
        Ok(DataSource::Pending(Some(object.delete(Propagation::Background))))
    } else if status.was_created() {
        Ok(DataSource::Ready { allotment: name, node: target.to_owned() })
    } else if status.message.is_empty() {
        Ok(DataSource::Pending(None))
    } else {
        Err(SourceProblem::TransferFailed { node: &present.node_name, message: &status.message })
    }
}

/// Resolves the temporary snapshot of a PVC's source, and requests it if it does not exist.
fn resolve_temporary<'a>(
    cache: &'a Cache,
    claim: &Claim,
    build_spec: impl FnOnce() -> Result<AllotmentSpec, SourceProblem<'a>>,
) -> Result<DataSource, SourceProblem<'a>> {
    let name = temporary_snapshot_name(claim);
    match allotment(cache, &name) {
        Some((_, snapshot)) if snapshot.status.was_created() => resolve_handle(cache, claim, &name),
        Some((_, Allotment { spec, status, .. })) if status.failed => {
            Err(SourceProblem::SnapshotFailed { node: &spec.node_name, message: &status.message })
        }
        Some(_) => Ok(DataSource::Pending(None)),
        None => Ok(DataSource::Pending(Some(request_backing::<Allotment>(&name, &build_spec()?)))),
    }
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
            if spec.is_on_node() =>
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
            resolve_temporary(cache, claim, || {
                let spec = replicated::build_snapshot_spec(cache, volume, &claim.identity.uid);
                let key = &claim.identity.key;
                let claim = format!("{}/{}", key.namespace, key.name);
                Ok(AllotmentSpec { claim, ..spec.map_err(SourceProblem::NoReplica)? })
            })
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
    let claim = cache.named::<Claim>(namespace, name).ok_or(SourceProblem::NotFound)?;
    let volume = claim.bound(cache).ok_or(SourceProblem::Unbound)?;
    handle_of(volume).ok_or(SourceProblem::OtherDriver)
}

fn find_snapshot_handle<'a>(
    cache: &'a Cache,
    namespace: &str,
    name: &str,
) -> Result<&'a str, SourceProblem<'a>> {
    let snapshot = Snapshot::named(cache, namespace, name).ok_or(SourceProblem::NotFound)?;
    // A snapshot that was taken, and is no longer ready, is lost.
    let was_taken = |content: &Content<'_>| content.is_ready() || content.creation_time().is_some();
    let content: Content<'a> =
        snapshot.bound(cache).filter(was_taken).ok_or(SourceProblem::NotReady)?;
    match content.handle() {
        // A content's author could name a volume, for which the content never becomes ready.
        Some(handle)
            if !content.is_ready()
                && allotment(cache, handle).is_none_or(|(_, stored)| !stored.spec.snapshot) =>
        {
            Err(SourceProblem::NotReady)
        }
        Some(handle) if is_on_disks(content.driver()) => Ok(handle),
        Some(_) | None => Err(SourceProblem::OtherDriver),
    }
}

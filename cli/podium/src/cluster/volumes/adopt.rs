//! `podium volume adopt`: recreates the objects of a volume that was created after the state to which the cluster was
//! rolled back.

use std::path::Path;

use anyhow::{Context as _, ensure};
use clap::Args;
use podium_types::kinds::podium::replicated_volume::FIRST_COPY;
use podium_types::{Quantity, object};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::VOLUMES;
use crate::cluster::objects::{ClaimSpec, MACHINES, Metadata};
use crate::connect::api::{decode, escaped};
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};

const ALLOTMENTS: &str = "/apis/podium.dev/v1/allotments";
const PERSISTENT_VOLUMES: &str = "/api/v1/persistentvolumes";
/// Marks the objects of an adoption with its claim, so that the command can be repeated.
const ADOPTED_FOR: &str = "podium.dev/adopted-for";

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Name of the volume. If omitted, the forgotten volumes are listed.
    #[arg(requires = "claim")]
    volume: Option<String>,
    /// Name of the new PersistentVolumeClaim.
    #[arg(long, requires = "volume")]
    claim: Option<String>,
    /// Namespace of the claim. Defaults to the context's.
    #[arg(long, short)]
    namespace: Option<String>,
    /// Use this machine's replica, even if another may be newer. The others may be overwritten.
    #[arg(long, requires = "volume")]
    machine: Option<String>,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// One of the three objects of an adoption. Only the claim has a `volumeName`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct AdoptionObject {
    kind: String,
    metadata: Metadata,
    spec: ClaimSpec,
}

#[derive(Deserialize)]
struct VolumeTable {
    rows: Vec<VolumeFile>,
}

/// A row of `podium machine get NAME volumes`. A row is an array, so the fields are in the order of the columns.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct VolumeFile {
    name: String,
    class: String,
    mode: String,
    size_bytes: i64,
    epoch: u64,
    revision: u64,
    in_sync: String,
    #[serde(default)]
    machine: String,
}

/// Lists the forgotten volumes, or creates the objects for one. All are validated before any is created.
pub(super) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.cluster.api(dir)?;
    let (mut files, is_complete) = list_files(&api)?;
    let Some((name, claim)) = options.volume.as_ref().zip(options.claim.as_ref()) else {
        return print_forgotten(&api, files);
    };
    files.retain(|file| file.name == *name);
    let file = choose(&files, options.machine.as_deref(), is_complete)
        .with_context(|| format!("cannot adopt {name}"))?;
    let namespace = options.namespace.as_deref().unwrap_or(api.namespace());
    let claim_name = format!("{namespace}/{claim}");
    let mut missing = Vec::new();
    for (collection, mut request) in build_objects(file, files.len(), namespace, claim) {
        object::set_annotation(&mut request, ADOPTED_FOR, Some(&claim_name));
        let wanted: AdoptionObject = decode(&request)?;
        let path = format!("{collection}/{}", escaped(&wanted.metadata.name));
        if let Some(live) = api.find_as::<AdoptionObject>(&path)? {
            let is_from_earlier_run = live.metadata.annotation(ADOPTED_FOR) == Some(&claim_name)
                && live.spec.volume_name == wanted.spec.volume_name;
            ensure!(
                is_from_earlier_run,
                "nothing was changed: the {} {} exists",
                live.kind,
                live.metadata.name
            );
        } else {
            api.send("POST", &format!("{collection}?dryRun=All"), &request)?;
            missing.push((collection, request));
        }
    }
    for (collection, request) in missing {
        api.send("POST", &collection, &request)?;
    }
    let summary = format!(
        "{claim_name} has the data of {name} on {}. Its reclaim policy is Retain.",
        file.machine
    );
    output::print_result(
        &json!({"volume": name, "claim": claim_name, "machine": file.machine}),
        summary,
    )
}

/// Lists the volume files of all machines, and returns whether every machine has responded.
fn list_files(api: &Api) -> anyhow::Result<(Vec<VolumeFile>, bool)> {
    let mut files = Vec::new();
    let mut is_complete = true;
    for machine in api.items(MACHINES)?.iter().map(object::name) {
        match list_machine_files(api, machine) {
            Ok(found) => files.extend(found),
            Err(error) => {
                progress::note(format!(
                    "podium: warning: cannot list the volumes of {machine}: {error:#}"
                ));
                is_complete = false;
            }
        }
    }
    Ok((files, is_complete))
}

fn list_machine_files(api: &Api, machine: &str) -> anyhow::Result<Vec<VolumeFile>> {
    let table = api.read(&format!("{MACHINES}/{machine}/inspect?what=volumes"))?;
    let VolumeTable { rows } = serde_json::from_value(table)?;
    Ok(rows.into_iter().map(|row| VolumeFile { machine: machine.to_owned(), ..row }).collect())
}

/// Keeps the volume files that have neither an Allotment nor a ReplicatedVolume.
fn keep_forgotten(api: &Api, mut files: Vec<VolumeFile>) -> anyhow::Result<Vec<VolumeFile>> {
    let recorded = [api.items(ALLOTMENTS)?, api.items(VOLUMES)?].concat();
    files.retain(|file| recorded.iter().all(|storage| object::name(storage) != file.name));
    Ok(files)
}

/// Returns the names of a running machine's forgotten volumes.
pub(in crate::cluster) fn list_forgotten(api: &Api, machine: &str) -> anyhow::Result<Vec<String>> {
    let files = keep_forgotten(api, list_machine_files(api, machine)?)?;
    Ok(files.into_iter().map(|file| file.name).collect())
}

fn print_forgotten(api: &Api, files: Vec<VolumeFile>) -> anyhow::Result<()> {
    let files = keep_forgotten(api, files)?;
    let describe = |file: &VolumeFile| {
        format!(
            "{}: {}, {}, on {}",
            file.name,
            file.class,
            Quantity::from_bytes(file.size_bytes),
            file.machine
        )
    };
    let lines: Vec<String> = files.iter().map(describe).collect();
    let text = if lines.is_empty() {
        "No forgotten volume was found.".to_owned()
    } else {
        lines.join("\n")
    };
    output::print_result(&json!({"volumes": files}), text)
}

/// Chooses the file to adopt: the one on `machine` if that is given, the only file of a local volume, or else a replica
/// that is in sync according to the newest history. The last requires that all machines have responded (`is_complete`).
fn choose<'a>(
    files: &'a [VolumeFile],
    machine: Option<&str>,
    is_complete: bool,
) -> anyhow::Result<&'a VolumeFile> {
    if let Some(machine) = machine {
        return files
            .iter()
            .find(|file| file.machine == machine)
            .with_context(|| format!("--machine: {machine} has no such volume"));
    }
    let newest = files
        .iter()
        .max_by_key(|file| (file.epoch, file.revision))
        .context("no machine that responds has such a volume")?;
    if newest.class == "local" && files.len() == 1 {
        return Ok(newest);
    }
    let in_sync =
        files.iter().find(|file| newest.in_sync.split(',').any(|name| name == file.machine));
    let has_all_histories = is_complete && files.iter().all(|file| file.revision > 0);
    match in_sync {
        Some(file) if has_all_histories => Ok(file),
        _ => anyhow::bail!("no replica is known to be the newest; choose one with --machine"),
    }
}

/// Builds the Allotment or ReplicatedVolume, the PersistentVolume and the claim for a volume file, each with the API
/// path of its collection. The node keeps the existing file when it is asked to create the volume.
fn build_objects(
    file: &VolumeFile,
    copies: usize,
    namespace: &str,
    claim: &str,
) -> [(String, Value); 3] {
    let size = json!({"storage": Quantity::from_bytes(file.size_bytes).to_string()});
    let driver = format!("{}.podium.dev", file.class);
    let mut volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {"name": file.name, "annotations": {"pv.kubernetes.io/provisioned-by": driver}},
        "spec": {
            "capacity": size, "accessModes": ["ReadWriteOnce"], "volumeMode": file.mode, "storageClassName": file.class,
            "persistentVolumeReclaimPolicy": "Retain", "claimRef": {"namespace": namespace, "name": claim},
            "csi": {"driver": driver, "volumeHandle": file.name},
        },
    });
    if file.class == "local" {
        let node =
            json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [file.machine]});
        volume["spec"]["nodeAffinity"] =
            json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [node]}]}});
    }
    let claim_object = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": claim},
        "spec": {
            "resources": {"requests": size}, "accessModes": ["ReadWriteOnce"], "volumeMode": file.mode,
            "storageClassName": file.class, "volumeName": file.name,
        },
    });
    let claims = format!("/api/v1/namespaces/{}/persistentvolumeclaims", escaped(namespace));
    [
        build_storage(file, copies, &format!("{namespace}/{claim}")),
        (PERSISTENT_VOLUMES.to_owned(), volume),
        (claims, claim_object),
    ]
}

/// Builds the Allotment or ReplicatedVolume of a volume file, with the API path of its collection.
fn build_storage(file: &VolumeFile, copies: usize, claim: &str) -> (String, Value) {
    let block = file.mode == "Block";
    let (collection, kind, spec) = if file.class == "local" {
        let spec = json!({"bytes": file.size_bytes, "block": block, "claim": claim, "nodeName": file.machine});
        (ALLOTMENTS, "Allotment", spec)
    } else {
        // Without a source, the volume would count as blank, and further replicas as in sync at once.
        let spec = json!({
            "bytes": file.size_bytes, "block": block, "claim": claim, "replicas": copies.clamp(2, 3),
            "copies": [{"id": FIRST_COPY, "nodeName": file.machine}], "lastCopy": FIRST_COPY, "source": "adopted",
        });
        (VOLUMES, "ReplicatedVolume", spec)
    };
    let metadata = json!({"name": file.name, "finalizers": ["podium.dev/bytes"]});
    let storage =
        json!({"apiVersion": "podium.dev/v1", "kind": kind, "metadata": metadata, "spec": spec});
    (collection.to_owned(), storage)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_replica_is_adopted_only_by_name() {
        let files =
            [("n1", 1, "n1,n2"), ("n2", 2, "n2")].map(|(machine, epoch, in_sync)| VolumeFile {
                machine: machine.to_owned(),
                epoch,
                revision: 7,
                in_sync: in_sync.to_owned(),
                ..VolumeFile::default()
            });
        assert_eq!(choose(&files, None, true).unwrap().machine, "n2");
        assert!(choose(&files[..1], None, false).is_err());
        assert_eq!(choose(&files, Some("n1"), false).unwrap().machine, "n1");
    }
}

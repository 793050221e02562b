//! `podium up --apply` and `--wait`: applies manifests on the server's side, and waits for their workloads.

mod record;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use podium_client::exit::ExitReason;
use podium_diagnostics::plan::ManifestReference;
use podium_types::object::{self, list_at};
use serde_json::Value;

use crate::cluster::objects::{Pod, Trouble, Workload};
use crate::cluster::plan::manifests;
use crate::connect::Api;
use crate::connect::api::{self, decode, escaped};
use crate::progress;
pub(super) use record::Record;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a controller may take to create what an object needs, such as a ServiceAccount or the API of a CRD.
const DEPENDENCY_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Manifest {
    reference: ManifestReference,
    body: Value,
}

/// An object that exists.
pub(super) struct Applied<'a> {
    reference: &'a ManifestReference,
    path: String,
}

/// Why an object was not applied, with the API's message.
enum Refusal {
    Invalid(anyhow::Error),
    /// Another object may create what it lacks.
    MissingDependency(anyhow::Error),
    /// A webhook or an aggregated API may still be starting.
    Unavailable(anyhow::Error),
}

pub(super) fn read(paths: &[PathBuf]) -> anyhow::Result<Vec<Manifest>> {
    let mut all = Vec::new();
    for path in paths {
        let bodies = manifests::read_all(std::slice::from_ref(path))?;
        all.extend(to_manifests(bodies).with_context(|| path.display().to_string())?);
    }
    Ok(all)
}

fn to_manifests(bodies: Vec<Value>) -> anyhow::Result<Vec<Manifest>> {
    let references = manifests::to_references(&bodies)?;
    let pairs = references.into_iter().zip(bodies);
    Ok(pairs.map(|(reference, body)| Manifest { reference, body }).collect())
}

/// Applies the manifests that have changed since the last start, and returns the objects of all that exist.
/// `bootstrapped` stands in for the record of a cluster that has none.
pub(super) fn apply_changed<'a>(
    api: &Api,
    manifests: &'a [Manifest],
    bootstrapped: Record,
    deadline: Instant,
) -> anyhow::Result<Vec<Applied<'a>>> {
    if manifests.is_empty() && bootstrapped.is_empty() {
        return Ok(Vec::new());
    }
    let mut record = match Record::load(api)? {
        Some(record) => record,
        None if bootstrapped.is_empty() => bootstrapped,
        None => bootstrapped.save(api).map(|()| bootstrapped)?,
    };
    let current = Record::of(manifests);
    let (unchanged, changed): (Vec<_>, Vec<_>) =
        manifests.iter().partition(|manifest| record.agrees_on(&current, manifest));
    let mut applied = apply_all(api, changed, deadline)?;
    if !applied.is_empty() {
        record.update(current);
        record.save(api)?;
    }
    for manifest in unchanged {
        let reference = &manifest.reference;
        match manifest.find_object(api, deadline)? {
            Some(path) => applied.push(Applied { reference, path }),
            None => progress::note(format!(
                "podium: warning: {} stays deleted, because its manifest has not changed",
                describe(reference)
            )),
        }
    }
    Ok(applied)
}

/// Applies the objects in any order that works. The error names all that were rejected.
fn apply_all<'a>(
    api: &Api,
    mut pending: Vec<&'a Manifest>,
    deadline: Instant,
) -> anyhow::Result<Vec<Applied<'a>>> {
    let mut applied = Vec::new();
    let mut progressed_at = Instant::now();
    loop {
        let mut refusals = Vec::new();
        for manifest in pending {
            match manifest.apply(api) {
                Ok(path) => {
                    applied.push(Applied { reference: &manifest.reference, path });
                    progressed_at = Instant::now();
                }
                Err(refusal) => refusals.push((manifest, refusal)),
            }
        }
        let lines: Vec<String> = refusals
            .iter()
            .map(|(manifest, refusal)| {
                format!("{}: {:#}", describe(&manifest.reference), refusal.error())
            })
            .collect();
        let Some(first) = lines.first() else { return Ok(applied) };
        let has = |is_wanted: fn(&Refusal) -> bool| {
            refusals.iter().any(|(_, refusal)| is_wanted(refusal))
        };
        let may_pass = has(|refusal| matches!(refusal, Refusal::Unavailable(_)))
            || progressed_at.elapsed() < DEPENDENCY_TIMEOUT;
        if has(|refusal| matches!(refusal, Refusal::Invalid(_))) || !may_pass {
            bail!("{}", lines.join("\n"));
        } else if Instant::now() >= deadline {
            return Err(ExitReason::Late.because(lines.join("\n")));
        }
        progress::set_detail("rig", first);
        pending = refusals.into_iter().map(|(manifest, _)| manifest).collect();
        std::thread::sleep(POLL_INTERVAL);
    }
}

impl Refusal {
    fn error(&self) -> &anyhow::Error {
        let (Self::Invalid(error) | Self::MissingDependency(error) | Self::Unavailable(error)) =
            self;
        error
    }
}

impl Manifest {
    /// Returns the object's path.
    fn apply(&self, api: &Api) -> Result<String, Refusal> {
        let path = self.find_path(api).map_err(Refusal::Unavailable)?;
        let path = path
            .with_context(|| {
                format!("the cluster has no such kind in {}", self.reference.api_version)
            })
            .map_err(Refusal::MissingDependency)?;
        let request = format!("{path}?fieldManager=podium-up&force=true&fieldValidation=Strict");
        let response = api
            .request(
                "PATCH",
                &request,
                "application/apply-patch+yaml",
                self.body.to_string().as_bytes(),
            )
            .map_err(Refusal::Unavailable)?;
        let is_webhook_failure = || {
            serde_json::from_slice(&response.body)
                .is_ok_and(|status: Value| status["reason"] == "InternalError")
        };
        api::text(&response).map(|_| path).map_err(|error| match response.status {
            403 | 404 => Refusal::MissingDependency(error),
            // A manifest that does not fit its schema gets 500 too, but without that reason.
            500 if is_webhook_failure() => Refusal::Unavailable(error),
            429 | 503 | 504 => Refusal::Unavailable(error),
            _ => Refusal::Invalid(error),
        })
    }

    /// Returns the object's path, if the object exists. An aggregated API or a conversion webhook may still be starting.
    fn find_object(&self, api: &Api, deadline: Instant) -> anyhow::Result<Option<String>> {
        let find = || {
            let Some(path) = self.find_path(api)? else { return Ok(None) };
            anyhow::Ok(api.find(&path)?.map(|_| path))
        };
        loop {
            match find().with_context(|| describe(&self.reference)) {
                Err(error) if Instant::now() < deadline => {
                    progress::set_detail("rig", &format!("{error:#}"));
                    std::thread::sleep(POLL_INTERVAL);
                }
                found => return found,
            }
        }
    }

    fn find_path(&self, api: &Api) -> anyhow::Result<Option<String>> {
        let ManifestReference { api_version, kind, namespace, name } = &self.reference;
        let base = match api_version.split_once('/') {
            Some((group, version)) => format!("/apis/{}/{}", escaped(group), escaped(version)),
            None => format!("/api/{}", escaped(api_version)),
        };
        let list = api.find(&base)?.unwrap_or_default();
        let mut resources = list_at(&list, &["resources"]).iter();
        let found = resources.find(|resource| {
            resource["kind"] == **kind && !object::text(resource, "name").contains('/')
        });
        Ok(found.map(|resource| {
            let namespace = escaped(namespace.as_deref().unwrap_or("default"));
            let scope = if resource["namespaced"] == true {
                format!("/namespaces/{namespace}")
            } else {
                String::new()
            };
            format!("{base}{scope}/{}/{}", object::text(resource, "name"), escaped(name))
        }))
    }
}

fn describe(ManifestReference { kind, namespace, name, .. }: &ManifestReference) -> String {
    let place = namespace.as_ref().map(|namespace| format!(" in {namespace}")).unwrap_or_default();
    format!("{}/{name}{place}", kind.to_ascii_lowercase())
}

/// Waits until each workload has all its pods ready, and each Job is complete.
pub(super) fn wait_for_workloads(
    api: &Api,
    applied: &[Applied<'_>],
    deadline: Instant,
) -> anyhow::Result<()> {
    for Applied { reference, path } in applied {
        loop {
            let (reason, failure) = match read_readiness(reference, &api.read(path)?)? {
                Readiness::Ready => break,
                Readiness::Failed => (ExitReason::Trouble, "has failed"),
                Readiness::Waiting if Instant::now() >= deadline => {
                    (ExitReason::Late, "is not ready in time")
                }
                Readiness::Waiting => {
                    progress::set_detail(
                        "rig",
                        &format!("{}{}", describe(reference), diagnose(api, reference)),
                    );
                    std::thread::sleep(POLL_INTERVAL);
                    continue;
                }
            };
            return Err(reason.because(format!(
                "{} {failure}{}",
                describe(reference),
                diagnose(api, reference)
            )));
        }
    }
    Ok(())
}

enum Readiness {
    Ready,
    Waiting,
    Failed,
}

/// An object that is no workload counts as ready.
fn read_readiness(reference: &ManifestReference, object: &Value) -> anyhow::Result<Readiness> {
    let (is_ready, has_failed) = match (reference.api_version.as_str(), reference.kind.as_str()) {
        ("v1", "Pod") => {
            let pod: Pod = decode(object)?;
            (pod.is_ready() || pod.status.phase == "Succeeded", pod.status.phase == "Failed")
        }
        ("batch/v1", "Job") => {
            let Workload { status, .. } = decode(object)?;
            (status.conditions.is_true("Complete"), status.conditions.is_true("Failed"))
        }
        ("apps/v1", kind @ ("DaemonSet" | "Deployment" | "StatefulSet")) => {
            let Workload { metadata, spec, status, .. } = decode(object)?;
            let (wanted, counts) = match kind {
                "DaemonSet" => (
                    status.desired_number_scheduled,
                    [status.updated_number_scheduled, status.number_available],
                ),
                _ => (spec.replicas, [status.updated_replicas, status.available_replicas]),
            };
            let is_observed = status.observed_generation >= metadata.generation.unwrap_or_default();
            (
                is_observed && counts == [wanted; 2],
                is_observed && status.conditions.has_reason("ProgressDeadlineExceeded"),
            )
        }
        _ => (true, false),
    };
    Ok(if is_ready {
        Readiness::Ready
    } else if has_failed {
        Readiness::Failed
    } else {
        Readiness::Waiting
    })
}

/// Returns a colon and the cluster's diagnosis, or an empty string.
fn diagnose(
    api: &Api,
    ManifestReference { kind, namespace, name, .. }: &ManifestReference,
) -> String {
    let namespace = escaped(namespace.as_deref().unwrap_or("default"));
    let path = format!(
        "/apis/podium.dev/v1/namespaces/{namespace}/troubles/{}.{}",
        kind.to_ascii_lowercase(),
        escaped(name)
    );
    let trouble = api.read_as::<Trouble>(&path).ok().filter(|trouble| trouble.severity != "Fine");
    trouble.map(|trouble| format!(": {}", trouble.cause)).unwrap_or_default()
}

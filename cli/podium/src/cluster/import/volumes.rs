//! Copies the files of a claim from one cluster to another, as a tar stream between two temporary pods.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use podium_backup::partial::{ContentDigest, Mark, RestoreError};
use podium_types::object;
use serde_json::{Value, json};

use super::exec::Exec;
use crate::cluster::objects::{list, text};
use crate::connect::Api;
use crate::connect::api::escaped;
use crate::progress;

/// The annotation of a claim whose data is complete. Its value is the digest of the tar stream.
pub(super) const COPIED_DIGEST: &str = "podium.dev/data-digest";
/// The label of a temporary pod. Its value is the UID of its claim.
const HELPER: &str = "podium.dev/import-helper";
const PACK: &str = "tar -C /data --numeric-owner -cf - .";
/// Messages are held back, because nothing reads them during the copy.
const UNPACK: &str = r#"out=$(tar -C /data --numeric-owner -xpf - 2>&1 && sync) || { echo "$out" | tail -n 3 >&2; exit 1; }"#;
const POD_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Copier<'a> {
    pub(super) source: &'a Api,
    pub(super) destination: &'a Api,
    pub(super) image: &'a str,
    pub(super) allows_running: bool,
}

/// A pod that mounts a claim at `/data` until it is dropped.
struct Helper<'a> {
    api: &'a Api,
    path: String,
}

pub(super) fn has_data(object: &Value) -> bool {
    object["kind"] == "PersistentVolumeClaim" && !text(object, "/spec/volumeName").is_empty()
}

impl Copier<'_> {
    /// Copies the files, or checks that the copy of an earlier run is current.
    pub(super) fn copy(&self, original: &Value, claim: &Value) -> anyhow::Result<()> {
        if !has_data(original) {
            return Ok(());
        }
        if let Some(digest) = object::annotation(claim, COPIED_DIGEST) {
            return self.verify(original, digest);
        }
        // A run with --empty-volumes has released the claim to its workload.
        if Mark::read(claim).is_some_and(|mark| mark.is_complete) {
            return Err(RestoreError::OutdatedCopy.into());
        }
        ensure!(
            original["spec"]["volumeMode"] != "Block",
            "a block volume cannot be copied; pass --skip for it"
        );
        let user = find_user(self.source, original)?;
        if let Some(pod) = user.as_ref().filter(|_| !self.allows_running) {
            bail!(
                "the pod {} is using it; stop its workload in the source cluster, or pass --allow-running",
                object::name(pod)
            );
        }
        ensure!(
            find_user(self.destination, claim)?.is_none(),
            "a pod in this cluster is already using the new claim"
        );
        let reader = self.start_reader(original, user)?;
        let writer = Helper::start(self.destination, &build_pod(claim, self.image, false))?;
        let digest = transfer(
            &reader,
            &writer,
            &format!("{}/{}", object::namespace(claim), object::name(claim)),
        )?;
        let patch = json!({"metadata": {"uid": object::uid(claim), "annotations": {COPIED_DIGEST: digest}}});
        self.destination
            .send("PATCH", &format_path("persistentvolumeclaims", claim), &patch)
            .map(drop)
    }

    fn verify(&self, original: &Value, copied_digest: &str) -> anyhow::Result<()> {
        let (namespace, name) = (object::namespace(original), object::name(original));
        progress::note(format!(
            "{namespace}/{name}: checking whether the source has changed since it was copied"
        ));
        let user = find_user(self.source, original)?;
        let reader = self.start_reader(original, user)?;
        let mut pack = Exec::start(reader.api, &reader.path, PACK, false)?;
        let mut digest = ContentDigest::default();
        while let Some(data) = pack.read_output().context("cannot read the files")? {
            digest.update(&data);
        }
        if digest.finish() != copied_digest {
            return Err(RestoreError::OutdatedCopy.into());
        }
        Ok(())
    }

    /// Starts the pod in the source cluster, on the node of the pod that uses the claim, if any.
    fn start_reader(&self, original: &Value, user: Option<Value>) -> anyhow::Result<Helper<'_>> {
        let mut reader = build_pod(original, self.image, true);
        reader["spec"]["nodeName"] = user.unwrap_or_default()["spec"]["nodeName"].clone();
        reader["spec"]["tolerations"] = json!([{"operator": "Exists"}]);
        Helper::start(self.source, &reader).context("in the source cluster")
    }
}

/// Returns the digest of the tar stream.
fn transfer(reader: &Helper<'_>, writer: &Helper<'_>, name: &str) -> anyhow::Result<String> {
    const CANNOT_WRITE: &str =
        "cannot write the files (if the volume is full, raise the new claim's request)";
    let mut unpack = Exec::start(writer.api, &writer.path, UNPACK, true)?;
    let mut pack = Exec::start(reader.api, &reader.path, PACK, false)?;
    let mut digest = ContentDigest::default();
    let (mut bytes, mut reported_at) = (0, Instant::now());
    while let Some(data) = pack.read_output().context("cannot read the files")? {
        unpack.write_input(&data).context(CANNOT_WRITE)?;
        digest.update(&data);
        bytes += data.len();
        if reported_at.elapsed() > PROGRESS_INTERVAL {
            progress::note(format!("{name}: {} MiB so far", bytes >> 20));
            reported_at = Instant::now();
        }
    }
    unpack.finish_input().context(CANNOT_WRITE)?;
    progress::note(format!("{name}: copied {} MiB", bytes.div_ceil(1 << 20)));
    Ok(digest.finish())
}

fn format_collection(resource: &str, object: &Value) -> String {
    format!("/api/v1/namespaces/{}/{resource}", escaped(object::namespace(object)))
}

fn format_path(resource: &str, object: &Value) -> String {
    format!("{}/{}", format_collection(resource, object), escaped(object::name(object)))
}

fn find_user(api: &Api, claim: &Value) -> anyhow::Result<Option<Value>> {
    Ok(api.items(&format_collection("pods", claim))?.into_iter().find(|pod| {
        let is_active = !text(pod, "/spec/nodeName").is_empty()
            && !["Succeeded", "Failed"].contains(&text(pod, "/status/phase"));
        let mounts_it = list(pod, "/spec/volumes")
            .iter()
            .any(|volume| volume["persistentVolumeClaim"]["claimName"] == object::name(claim));
        is_active && mounts_it && object::label(pod, HELPER).is_none()
    }))
}

/// The claim controls the pod, so that one that is left over is not imported itself.
fn build_pod(claim: &Value, image: &str, is_read_only: bool) -> Value {
    let (name, uid) = (object::name(claim), object::uid(claim));
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "generateName": "podium-import-", "namespace": object::namespace(claim), "labels": {HELPER: uid},
            "ownerReferences": [{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "name": name, "uid": uid, "controller": true}],
        },
        "spec": {
            "restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "automountServiceAccountToken": false,
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
            "containers": [{
                "name": "copy", "image": image, "imagePullPolicy": "IfNotPresent", "command": ["sleep", "604800"],
                "securityContext": {"runAsUser": 0},
                "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"cpu": "1", "memory": "256Mi"}},
                "volumeMounts": [{"name": "data", "mountPath": "/data", "readOnly": is_read_only}],
            }],
        },
    })
}

impl<'a> Helper<'a> {
    fn start(api: &'a Api, pod: &Value) -> anyhow::Result<Self> {
        let pods = format_collection("pods", pod);
        let selector =
            escaped(&format!("{HELPER}={}", object::label(pod, HELPER).unwrap_or_default()));
        for leftover in api.items(&format!("{pods}?labelSelector={selector}"))? {
            drop(Self { api, path: format_path("pods", &leftover) });
        }
        let created = api.send("POST", &pods, pod)?;
        let helper = Self { api, path: format_path("pods", &created) };
        if !list(&created, "/spec/schedulingGates").is_empty() {
            api.send("PATCH", &helper.path, &json!({"spec": {"schedulingGates": null}}))?;
        }
        let started = progress::until(POD_TIMEOUT, POLL_INTERVAL, || {
            Ok((api.read(&helper.path)?["status"]["phase"] != "Pending").then_some(()))
        })?;
        started.with_context(|| {
            format!(
                "the pod {} did not start; see the Events of its namespace",
                object::name(&created)
            )
        })?;
        Ok(helper)
    }
}

impl Drop for Helper<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.api.send("DELETE", &self.path, &Value::Null) {
            progress::note(format!("podium: warning: cannot delete {}: {error:#}", self.path));
        }
    }
}

//! The temporary pods that mount a claim while a command copies its files, and that of `podium stack run`.

pub(crate) mod exec;
pub(crate) mod relay;

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use podium_std_ext::MutexExt as _;
use podium_types::object;
use serde_json::{Value, json};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use self::exec::{Exec, Input};
use crate::cluster::objects::Pod;
use crate::connect::Api;
use crate::connect::api::{decode, escaped};
use crate::progress;

/// The label of a temporary pod. Its value is the UID of its claim.
pub(crate) const LABEL: &str = "podium.dev/import-helper";
const ROOT: u32 = 0;
const POD_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(crate) struct Helpers<'a> {
    /// The start of the pods' names.
    prefix: &'a str,
    image: &'a str,
    /// It keeps the container running.
    command: &'a [&'a str],
    /// The cluster of each pod that exists, by its path.
    running: Mutex<BTreeMap<String, &'a Api>>,
}

/// A pod that exists until it is dropped.
pub(crate) struct Helper<'h, 'a> {
    helpers: &'h Helpers<'a>,
    api: &'a Api,
    path: String,
}

impl<'a> Helpers<'a> {
    pub(crate) fn new(prefix: &'a str, image: &'a str, command: &'a [&'a str]) -> Self {
        Self { prefix, image, command, running: Mutex::default() }
    }

    /// Runs `work`. If a signal ends the program meanwhile, the pods are deleted first.
    pub(crate) fn clean_up_on_signal<T>(
        &self,
        work: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut signals = Signals::new([SIGHUP, SIGINT, SIGTERM])?;
        let handle = signals.handle();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                if let Some(signal) = signals.forever().next() {
                    let running = self.lock();
                    running.iter().for_each(|(path, api)| delete_pod(api, path));
                    std::process::exit(128 + signal);
                }
            });
            let result = work();
            handle.close();
            result
        })
    }

    /// Builds a helper pod that mounts the claim read-only.
    pub(crate) fn build_reader_pod(&self, claim: &Value) -> Value {
        self.build_pod(claim, true)
    }

    /// Builds a helper pod that can write to the claim.
    pub(crate) fn build_writer_pod(&self, claim: &Value) -> Value {
        self.build_pod(claim, false)
    }

    /// Builds an idle pod that mounts the claim at `/data`. The claim is its controller, so that a leftover pod is not
    /// imported itself.
    fn build_pod(&self, claim: &Value, is_read_only: bool) -> Value {
        let name = object::name(claim);
        let uid = object::uid(claim);
        json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {
                "generateName": self.prefix, "namespace": object::namespace(claim), "labels": {LABEL: uid},
                "ownerReferences": [{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "name": name, "uid": uid, "controller": true}],
            },
            "spec": {
                "restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "automountServiceAccountToken": false,
                "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}, {"name": "tools", "emptyDir": {}}],
                "containers": [{
                    "name": "copy", "image": self.image, "imagePullPolicy": "IfNotPresent", "command": self.command,
                    "securityContext": {"runAsUser": ROOT},
                    "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"cpu": "1", "memory": "256Mi"}},
                    "volumeMounts": [{"name": "data", "mountPath": "/data", "readOnly": is_read_only}, {"name": "tools", "mountPath": "/tools"}],
                }],
            },
        })
    }

    /// Creates a pod that is deleted with the result. Also returns the pod as it was stored.
    pub(crate) fn create(
        &self,
        api: &'a Api,
        pod: &Value,
    ) -> anyhow::Result<(Helper<'_, 'a>, Pod)> {
        let mut running = self.lock();
        let created = api.send("POST", &format_collection("pods", pod), pod)?;
        let helper = Helper { helpers: self, api, path: format_path("pods", &created) };
        running.insert(helper.path.clone(), api);
        drop(running);
        Ok((helper, decode(&created)?))
    }

    /// Creates a pod, and waits until it runs. Neither a pause nor a restore holds it back.
    pub(crate) fn start(&self, api: &'a Api, pod: &Value) -> anyhow::Result<Helper<'_, 'a>> {
        let (helper, mut pod) = self.create(api, pod)?;
        if !pod.spec.scheduling_gates.is_empty() {
            api.send("PATCH", &helper.path, &json!({"spec": {"schedulingGates": null}}))?;
        }
        let started = progress::until(POD_TIMEOUT, POLL_INTERVAL, || {
            pod = api.read_as(&helper.path)?;
            progress::set_detail(
                "volume",
                &format!("starting the pod {}: {}", pod.metadata.name, describe_delay(&pod)),
            );
            let mut statuses = pod.status.container_statuses.iter();
            ensure!(
                !statuses.any(|status| status.is_waiting_for(&["ErrImageNeverPull"])),
                "the machine {} needs Podium 0.5.0 or later for this",
                pod.spec.node_name
            );
            Ok((pod.status.phase != "Pending").then_some(()))
        })?;
        started.with_context(|| {
            format!("the pod {} did not start: {}", pod.metadata.name, describe_delay(&pod))
        })?;
        progress::set_detail("volume", &format!("in the pod {}", pod.metadata.name));
        Ok(helper)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, &'a Api>> {
        self.running.lock_unpoisoned()
    }
}

impl Helper<'_, '_> {
    /// Ends the pod, and with it any command that runs in it.
    pub(crate) fn stop(&self) {
        delete_pod(self.api, &self.path);
    }

    pub(crate) fn exec(&self, command: &[&str], input: Input) -> anyhow::Result<Exec> {
        Exec::start(self.api, &self.path, command, input)
    }
}

/// Deletes the temporary pods that earlier commands have left for the claim of `pod`, and waits until they are gone.
pub(crate) fn delete_leftovers(api: &Api, pod: &Value) -> anyhow::Result<()> {
    let selector = escaped(&format!("{LABEL}={}", object::label(pod, LABEL).unwrap_or_default()));
    let leftovers = format!("{}?labelSelector={selector}", format_collection("pods", pod));
    for leftover in api.items(&leftovers)? {
        delete_pod(api, &format_path("pods", &leftover));
    }
    let deleted = progress::until(POD_TIMEOUT, POLL_INTERVAL, || {
        Ok(api.items(&leftovers)?.is_empty().then_some(()))
    })?;
    deleted.context("the temporary pod of an earlier command does not stop")
}

impl Drop for Helper<'_, '_> {
    fn drop(&mut self) {
        let mut running = self.helpers.lock();
        delete_pod(self.api, &self.path);
        running.remove(&self.path);
    }
}

pub(crate) fn describe_delay(Pod { status, .. }: &Pod) -> &str {
    if status.container_statuses.is_empty() && status.conditions.is_true("PodScheduled") {
        return "its machine has not reported on it, and may be down";
    }
    let waiting =
        status.container_statuses.first().map(podium_views::ContainerStatus::waiting_message);
    let condition = status.conditions.iter().next().map(|condition| &*condition.message);
    let mut messages = waiting.into_iter().chain(condition);
    messages.find(|message| !message.is_empty()).unwrap_or("see its Events")
}

fn delete_pod(api: &Api, path: &str) {
    if let Err(error) = api.send("DELETE", path, &Value::Null) {
        progress::note(format!("podium: warning: cannot delete {path}: {error:#}"));
    }
}

pub(crate) fn format_collection(resource: &str, object: &Value) -> String {
    format!("/api/v1/namespaces/{}/{resource}", escaped(object::namespace(object)))
}

pub(crate) fn format_path(resource: &str, object: &Value) -> String {
    format!("{}/{}", format_collection(resource, object), escaped(object::name(object)))
}

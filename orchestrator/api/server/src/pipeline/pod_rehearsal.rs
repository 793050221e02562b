//! Runs admission for the pod that a workload would create next, on behalf of `podium why` and `podium plan`. Nothing
//! is stored.
//!
//! A diagnosis of all workloads calls no webhooks, because dashboards and metrics repeat it every few seconds. The
//! diagnosis of one workload sends them a dry run.

use std::sync::OnceLock;
use std::time::Duration;

use futures::executor::block_on;
use podium_diagnostics::{Admission, PodCandidate};
use podium_store::View;
use podium_types::ObjectKey;
use podium_types::kind::resources::{MUTATING_WEBHOOK_CONFIGURATIONS, PODS};
use podium_types::object::{self, list_at};
use serde_json::{Value, json};

use super::{Pipeline, WriteOptions};
use crate::authentication::User;
use crate::status::Status;

/// A diagnosis waits this long for the webhooks, and then does without them.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(3);
/// Responses that say nothing about the pod.
const TRANSIENT_CODES: [u16; 3] = [429, 503, 504];

pub(super) struct PodRehearsal {
    pipeline: Pipeline,
    without_webhooks: OnceLock<Pipeline>,
    /// The Trouble name of the workload whose pod the webhooks see.
    pub(super) webhook_subject: Option<String>,
}

impl PodRehearsal {
    pub(super) fn new(pipeline: Pipeline) -> Self {
        Self { pipeline, without_webhooks: OnceLock::new(), webhook_subject: None }
    }

    /// Runs admission for a candidate pod, with webhooks only if its workload is the subject of the diagnosis. Blocks.
    pub(super) fn admit(&self, view: &View, candidate: &PodCandidate<'_>) -> Admission {
        let subject =
            format!("{}.{}", candidate.workload.kind.to_lowercase(), candidate.workload.name);
        if self.webhook_subject == Some(subject) {
            let admission = self.pipeline.rehearse_pod(view, candidate.pod, candidate.replaces);
            if let Ok(admission) = block_on(tokio::time::timeout(WEBHOOK_TIMEOUT, admission)) {
                return admission;
            }
        }
        let pipeline = self.without_webhooks.get_or_init(|| {
            self.pipeline.fork(self.pipeline.store.clone(), self.pipeline.clock.clone())
        });
        let admission = block_on(pipeline.rehearse_pod(view, candidate.pod, candidate.replaces));
        if !matches!(admission, Admission::Rejected(_)) || !may_mutate_pods(view) {
            return admission;
        }
        // A webhook may add what the template lacks. A running pod has its additions.
        let Some(running) = candidate.replaces else { return Admission::Unknown };
        block_on(pipeline.rehearse_pod(view, &copy_pod(running, candidate.pod), Some(running)))
    }
}

impl Pipeline {
    async fn rehearse_pod(&self, view: &View, pod: &Value, replaces: Option<&Value>) -> Admission {
        match self.admit_pod_without_storing(view, pod).await {
            Ok(admitted) => match self.find_quota_rejection(view, replaces, &admitted) {
                Some(message) => Admission::Rejected(message),
                None => Admission::Admitted(admitted),
            },
            Err(status) if TRANSIENT_CODES.contains(&status.code) => Admission::Unknown,
            Err(status) => Admission::Rejected(status.message),
        }
    }

    async fn admit_pod_without_storing(&self, view: &View, pod: &Value) -> Result<Value, Status> {
        let owner_kind = object::controller_of(pod).map_or("", |owner| owner.kind);
        let controller = owner_kind.trim_end_matches("Controller").to_lowercase();
        let user = User::system(&format!("controller:{controller}-controller"));
        let target = self.collection(&PODS, object::namespace(pod))?;
        let options = WriteOptions { dry_run: true, ..WriteOptions::default() };
        let decoded = self.decode_new(&user, &target, pod.clone().into(), &options)?;
        Ok(self.admit_new(&user, &target, &decoded.object, view, &options).await?.object)
    }
}

fn may_mutate_pods(view: &View) -> bool {
    view.range(&ObjectKey::prefix(&MUTATING_WEBHOOK_CONFIGURATIONS, None)).any(|record| {
        let configuration = crate::stored::parse(record);
        let webhooks = list_at(&configuration, &["webhooks"]).iter();
        let rules = webhooks.flat_map(|webhook| list_at(webhook, &["rules"]));
        let mut resources = rules.flat_map(|rule| list_at(rule, &["resources"]));
        resources.any(|resource| matches!(resource.as_str(), Some("pods" | "*" | "*/*")))
    })
}

/// Returns a running pod as it was created, with the identity of the candidate.
fn copy_pod(running: &Value, candidate: &Value) -> Value {
    let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": candidate["metadata"], "spec": running["spec"]});
    for field in ["labels", "annotations"] {
        object::set_metadata(&mut pod, field, running["metadata"].get(field).cloned());
    }
    for field in ["nodeName", "ephemeralContainers"] {
        object::ensure_map(&mut pod["spec"]).remove(field);
    }
    pod
}

//! Serves Trouble objects, the `podium why` diagnoses that `podium_diagnostics` computes on each read. Authorizes the
//! request and selects the cluster state to diagnose.
//!
//! For a user who can list Troubles in all namespaces, a diagnosis may mention machines and other namespaces. Other
//! users see only their own namespace. While there is no Raft leader, diagnoses use the last known state, and the
//! missing leader is reported first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::{Mutex, OnceLock};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::{Either, select};
use jiff::Timestamp;
use podium_diagnostics::TroubleReport;
use podium_diagnostics::{
    Admission, ClusterState, DiagnosisContext, LookupError, PodCandidate, Trouble,
};
use podium_gateway_routes::CertificateCache;
use podium_std_ext::MutexExt as _;
use podium_store::View;
use podium_types::cidr::AllocatableCidr;
use podium_types::kind::resources;
use podium_types::problem::{IngressProblem, PeerConflict};
use podium_types::selector::{FieldSelector, LabelSelector};
use podium_types::{GroupResource, ObjectKey, kinds, object};
use serde_json::Value;

use super::pod_rehearsal::PodRehearsal;
use super::{ListOptions, Listing, Pipeline, ServedObject, Target};
use crate::authentication::User;
use crate::authorization::{Attributes, Decision, Subject};
use crate::gateway_view::GatewayView;
use crate::host_traits::Leaderless;
use crate::registry::Resources;
use crate::status::Status;

/// A diagnosis that is authorized but has not run yet. It may be slow, so the caller chooses the thread.
pub(crate) type PendingDiagnosis<T> = Box<dyn FnOnce() -> Result<T, Status> + Send>;

/// The inputs of a diagnosis.
struct DiagnosisInputs {
    view: View,
    leaderless: Option<Leaderless>,
    conflicts: Vec<PeerConflict>,
    has_cluster_access: bool,
    now: Timestamp,
    store_is_full: bool,
    store_percent: u64,
    store_bytes: u64,
    voters: Option<Vec<String>>,
    certificates: Arc<Mutex<CertificateCache>>,
    ingress_problems: OnceLock<BTreeMap<ObjectKey, (IngressProblem, String)>>,
    pod_network: Option<AllocatableCidr>,
    resources: Arc<Resources>,
    rehearsal: PodRehearsal,
    /// Whether the user may read the pod specs that a diagnosis can quote.
    may_read_pods: bool,
}

impl ClusterState for DiagnosisInputs {
    fn list_conflicts(&self) -> &[PeerConflict] {
        &self.conflicts
    }

    fn list_custom_kinds(&self) -> Vec<(String, GroupResource)> {
        let custom = self
            .resources
            .all()
            .filter(|resource| kinds::stored(resource.storage_resource()).is_none());
        let versions = custom
            .map(|resource| (resource.kind.name.to_string(), resource.storage_resource().clone()));
        versions.collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn admit_pod(&self, candidate: &PodCandidate<'_>) -> Admission {
        self.rehearsal.admit(&self.view, candidate)
    }

    fn ingress_problem(&self, namespace: &str, name: &str) -> Option<(IngressProblem, &str)> {
        let problems = self.ingress_problems.get_or_init(|| {
            let mut certificates = self.certificates.lock_unpoisoned();
            podium_gateway_routes::translate(&GatewayView(&self.view), &mut certificates)
                .statuses
                .ingress_problems()
        });
        let (problem, message) =
            problems.get(&ObjectKey::new(resources::INGRESSES, namespace, name))?;
        Some((*problem, message))
    }

    fn get(&self, key: &str) -> Option<&[u8]> {
        self.view.get(key).map(|record| &*record.value)
    }

    fn under(&self, prefix: &str, limit: usize) -> Vec<&[u8]> {
        // Items from a range borrow the prefix, so look each one up again.
        self.view.range(prefix).take(limit).filter_map(|record| self.get(&record.key)).collect()
    }
}

impl Pipeline {
    /// Diagnoses the object that the target's name identifies.
    pub(crate) async fn diagnose_one(
        &self,
        user: &User,
        target: &Target<'_>,
    ) -> Result<PendingDiagnosis<ServedObject>, Status> {
        self.authorize_target(user, "get", target).await?;
        let mut inputs = self.gather_inputs_for_user(user, target).await?;
        // Webhooks get a dry run of the next pod only for the workload that this request is about.
        inputs.rehearsal.webhook_subject = target.name.split(':').next().map(str::to_owned);
        let resource = Arc::clone(&target.resource);
        let namespace = target.namespace.to_owned();
        let name = target.name.to_owned();
        Ok(Box::new(move || match inputs.context().at(&namespace, &name) {
            Ok(trouble) => Ok(ServedObject::from_value(resource, inputs.to_object(trouble))),
            Err(LookupError::NotFound) => Err(Status::not_found(&resource.names, &name)),
            Err(LookupError::Hidden) => {
                let detail = "cluster-level troubles require permission to list the troubles of all namespaces";
                Err(Status::forbidden(&resource.names, &name, detail))
            }
        }))
    }

    /// Lists problems in a single page. `remaining` counts the omitted ones.
    pub(crate) async fn list_troubles(
        &self,
        user: &User,
        target: &Target<'_>,
        options: &ListOptions,
    ) -> Result<PendingDiagnosis<Listing>, Status> {
        self.authorize_target(user, "list", target).await?;
        let labels = LabelSelector::parse(&options.label_selector);
        let labels = labels.map_err(|error| Status::bad_request(error.to_string()))?;
        let fields = FieldSelector::parse(&target.resource, &options.field_selector);
        let fields = fields.map_err(|error| Status::bad_request(error.to_string()))?;
        let inputs = self.gather_inputs_for_user(user, target).await?;
        let resource = Arc::clone(&target.resource);
        let namespace = target.namespace.to_owned();
        Ok(Box::new(move || {
            let survey = inputs.context().survey(&namespace);
            let objects = survey.troubles.into_iter().map(|trouble| inputs.to_object(trouble));
            let selected =
                objects.filter(|trouble| labels.matches(trouble) && fields.matches(trouble));
            Ok(Listing {
                items: selected
                    .map(|trouble| ServedObject::from_value(Arc::clone(&resource), trouble))
                    .collect(),
                revision: inputs.view.revision().0,
                continue_token: None,
                remaining: (survey.more > 0).then_some(survey.more as u64),
            })
        }))
    }

    /// Reads the state to diagnose, and determines how much of it the user may see. Without a leader, uses the last
    /// known state. A user who may list Troubles in all namespaces sees cluster-level details.
    async fn gather_inputs_for_user(
        &self,
        user: &User,
        target: &Target<'_>,
    ) -> Result<DiagnosisInputs, Status> {
        let subject = Subject::Object {
            resource: &target.resource,
            subresource: "",
            namespace: "",
            name: "",
        };
        let cluster_wide_decision =
            self.decide(Attributes { user, verb: "list", subject, fields: "" }).await?;
        let pods = self.collection(&resources::PODS, target.namespace)?.resource;
        let subject = Subject::Object {
            resource: &pods,
            subresource: "",
            namespace: target.namespace,
            name: "",
        };
        let pod_decision =
            self.decide(Attributes { user, verb: "list", subject, fields: "" }).await?;
        let read = match &self.leaders {
            None => Ok(self.store.read().await),
            Some(leaders) => match select(self.store.read(), leaders.leader_lost()).await {
                Either::Left((view, _)) => Ok(view),
                Either::Right((leaderless, _)) => Err(leaderless),
            },
        };
        // The store may time out before the missing voters are known.
        let describe_failure =
            |error| Leaderless { since: self.now().wall, why: Status::from_store(&error).message };
        let (view, leaderless) = match read.and_then(|view| view.map_err(describe_failure)) {
            Ok(view) => (view, None),
            Err(leaderless) => (self.store.local(), Some(leaderless)),
        };
        Ok(DiagnosisInputs {
            leaderless,
            has_cluster_access: cluster_wide_decision == Decision::Allow,
            may_read_pods: pod_decision == Decision::Allow,
            ..self.gather_inputs(view)
        })
    }

    /// Lists all problems of a state, as `podium why` shows them to an administrator. Blocks.
    #[must_use]
    pub fn diagnose(&self, view: View) -> TroubleReport {
        self.gather_inputs(view).context().survey("")
    }

    /// Lists the problems of one namespace, as `podium why` shows them to a user who may see no other. Blocks.
    #[must_use]
    pub fn diagnose_namespace(&self, view: View, namespace: &str) -> TroubleReport {
        DiagnosisInputs { has_cluster_access: false, ..self.gather_inputs(view) }
            .context()
            .survey(namespace)
    }

    /// Runs the gateway's route builder, and returns the status updates and Events that the leader would write.
    #[must_use]
    pub fn plan_routes(&self, view: &View) -> podium_gateway_routes::Plan {
        self.translate_routes(view).statuses.plan(&GatewayView(view), self.now().wall)
    }

    /// Builds the route table that the nodes would serve.
    #[must_use]
    pub fn translate_routes(&self, view: &View) -> podium_gateway_routes::Translation {
        podium_gateway_routes::translate(&GatewayView(view), &mut CertificateCache::default())
    }

    /// Returns the names of the voters in Raft's membership, or `None` for a store without Raft.
    #[must_use]
    pub fn read_voters(&self, view: &View) -> Option<Vec<String>> {
        let membership = self.store.status().membership;
        let prefix = ObjectKey::prefix(&resources::MACHINES, None);
        let mut names = Vec::new();
        for member in membership.members.values().filter(|member| membership.is_voter(member.id)) {
            let key = STANDARD.encode(&member.public_key);
            let mentioning_key = view.range(&prefix).filter(|record| {
                str::from_utf8(&record.value).is_ok_and(|text| text.contains(&key))
            });
            let machine = mentioning_key
                .map(|record| crate::stored::parse(record))
                .find(|machine| machine["spec"]["identityKey"] == key);
            names.push(machine.map_or_else(
                || name_deleted(view, &member.public_key),
                |machine| object::name(&machine).to_owned(),
            ));
        }
        names.sort();
        (!names.is_empty()).then_some(names)
    }

    /// Collects the inputs of a diagnosis for a user who may see everything.
    fn gather_inputs(&self, view: View) -> DiagnosisInputs {
        let store_bytes = Self::measure_live_bytes(&view);
        DiagnosisInputs {
            store_bytes,
            leaderless: self.leaderless(),
            conflicts: self.leaders.iter().flat_map(|leaders| leaders.list_conflicts()).collect(),
            has_cluster_access: true,
            now: self.now().wall,
            store_is_full: !self.is_within_quota(),
            store_percent: store_bytes
                .saturating_mul(100)
                .checked_div(self.store_quota())
                .unwrap_or(0),
            voters: self.read_voters(&view),
            certificates: Arc::clone(&self.gateway_certificates),
            ingress_problems: OnceLock::new(),
            pod_network: self.config.pods.map(|pods| pods.network(&view)),
            resources: self.resources(),
            rehearsal: PodRehearsal::new(self.clone()),
            may_read_pods: true,
            view,
        }
    }
}

/// Returns the name that a voter had before its Machine was deleted.
fn name_deleted(view: &View, key: &[u8]) -> String {
    crate::revocations::find_removed_name(view, key)
        .unwrap_or_else(|| "a machine that has not registered".to_owned())
}

impl DiagnosisInputs {
    fn to_object(&self, mut trouble: Trouble) -> Value {
        if !self.may_read_pods {
            trouble.changes.clear();
        }
        trouble.to_object()
    }

    fn context(&self) -> DiagnosisContext<'_> {
        DiagnosisContext {
            state: self,
            now: self.now,
            has_cluster_access: self.has_cluster_access,
            leaderless: self.leaderless.as_ref().map(|period| (period.since, &*period.why)),
            store_is_full: self.store_is_full,
            store_percent: self.store_percent,
            store_bytes: self.store_bytes,
            voters: self.voters.as_deref(),
            pod_network: self.pod_network,
        }
    }
}

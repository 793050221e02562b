//! Serves Trouble objects, the `podium why` diagnoses that `podium_diagnostics` computes on each read. Authorizes the request and selects
//! the cluster state to diagnose.
//!
//! For a user who can list Troubles in all namespaces, a diagnosis may mention machines and other namespaces. Other users see only their
//! own namespace. While there is no Raft leader, diagnoses use the last known state, and the missing leader is reported first.

use std::sync::Arc;

use futures::future::{Either, select};
use jiff::Timestamp;
use podium_diagnostics::{ClusterState, DiagnosisContext, LookupError, Trouble};
use podium_store::View;
use podium_types::cidr::Cidr;
use podium_types::selector::{FieldSelector, LabelSelector};

use super::{ListOptions, Listing, Pipeline, ServedObject, Target};
use crate::authentication::User;
use crate::authorization::{Attributes, Decision, Subject};
use crate::host_traits::Leaderless;
use crate::status::Status;

/// An authorized, deferred diagnosis. It may be slow, so the caller chooses the thread.
pub(crate) type PendingDiagnosis<T> = Box<dyn FnOnce() -> Result<T, Status> + Send>;

/// The inputs of a diagnosis.
struct DiagnosisInputs {
    view: View,
    silence: Option<Leaderless>,
    sees_all: bool,
    now: Timestamp,
    store_is_full: bool,
    pod_network: Option<Cidr>,
}

impl ClusterState for DiagnosisInputs {
    fn get(&self, key: &str) -> Option<&[u8]> {
        self.view.get(key).map(|record| &*record.value)
    }

    fn under(&self, prefix: &str, most: usize) -> Vec<&[u8]> {
        // Items from a range borrow the prefix, so look each one up again.
        self.view.range(prefix).take(most).filter_map(|record| self.get(&record.key)).collect()
    }
}

impl Pipeline {
    /// Diagnoses the object that the target's name identifies.
    pub(crate) async fn trouble(
        &self,
        user: &User,
        target: &Target<'_>,
    ) -> Result<PendingDiagnosis<ServedObject>, Status> {
        self.authorize_target(user, "get", target).await?;
        let (snapshot, resource) =
            (self.snapshot(user, target).await?, Arc::clone(&target.resource));
        let (namespace, name) = (target.namespace.to_owned(), target.name.to_owned());
        Ok(Box::new(move || match snapshot.look().at(&namespace, &name) {
            Ok(trouble) => Ok(ServedObject::made(resource, trouble.to_object())),
            Err(LookupError::NotFound) => Err(Status::not_found(&resource.names, &name)),
            Err(LookupError::Hidden) => {
                let why = "cluster-level troubles require permission to list the troubles of all namespaces";
                Err(Status::forbidden(&resource.names, &name, why))
            }
        }))
    }

    /// Lists problems in a single page. `remaining` counts the omitted ones.
    pub(crate) async fn troubles(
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
        let snapshot = self.snapshot(user, target).await?;
        let (resource, namespace) = (Arc::clone(&target.resource), target.namespace.to_owned());
        Ok(Box::new(move || {
            let survey = snapshot.look().survey(&namespace);
            let objects = survey.troubles.iter().map(Trouble::to_object);
            let selected = objects.filter(|it| labels.matches(it) && fields.matches(it));
            Ok(Listing {
                items: selected.map(|it| ServedObject::made(Arc::clone(&resource), it)).collect(),
                revision: snapshot.view.revision().0,
                continue_token: None,
                remaining: (survey.more > 0).then_some(survey.more as u64),
            })
        }))
    }

    async fn snapshot(&self, user: &User, target: &Target<'_>) -> Result<DiagnosisInputs, Status> {
        let subject = Subject::Object {
            resource: &target.resource,
            subresource: "",
            namespace: "",
            name: "",
        };
        let decision = self.decide(Attributes { user, verb: "list", subject, fields: "" }).await?;
        let read = match &self.leaders {
            None => Ok(self.store.read().await),
            Some(leaders) => match select(self.store.read(), leaders.leader_lost()).await {
                Either::Left((view, _)) => Ok(view),
                Either::Right((silence, _)) => Err(silence),
            },
        };
        // The store may time out before the missing voters are known.
        let given_up =
            |error| Leaderless { since: self.now().wall, why: Status::from_store(&error).message };
        let (view, silence) = match read.and_then(|view| view.map_err(given_up)) {
            Ok(view) => (view, None),
            Err(silence) => (self.store.local(), Some(silence)),
        };
        let (now, store_is_full) = (self.now().wall, !self.is_within_quota());
        let (sees_all, pods) = (decision == Decision::Allow, self.config.pods);
        let pod_network = pods.map(|pods| pods.network(&view));
        Ok(DiagnosisInputs { view, silence, sees_all, now, store_is_full, pod_network })
    }
}

impl DiagnosisInputs {
    fn look(&self) -> DiagnosisContext<'_> {
        DiagnosisContext {
            state: self,
            now: self.now,
            sees_all: self.sees_all,
            leaderless: self.silence.as_ref().map(|it| (it.since, &*it.why)),
            store_is_full: self.store_is_full,
            pod_network: self.pod_network,
        }
    }
}

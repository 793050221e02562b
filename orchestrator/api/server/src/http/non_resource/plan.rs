//! HTTP endpoints for what-if simulations: `podium plan`, which predicts the effect of a change, and the check whether
//! the cluster would survive the failure of any one machine. The program that runs the API server performs the
//! simulations.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use http::Method;
use hyper::body::Incoming;
use podium_diagnostics::plan::{
    FAULT_TOLERANCE_PATH, FaultTolerance, NAMESPACE_PARAMETER, PLAN_PATH, PlanReport, PlanRequest,
    PlanScope,
};
use podium_telemetry::Exposition;
use podium_types::GroupResource;
use podium_types::kind::resources;
use serde_json::json;
use tokio::time::timeout;

use crate::authentication::User;
use crate::http::response::{self, Reply};
use crate::http::{RequestContext, Server, request_body};
use crate::status::Status;

/// The resources that `podium plan` reports on. The user must be allowed to list them: all of them everywhere, or the
/// namespaced ones in the namespaces of the plan.
const REPORTED: [GroupResource; 14] = [
    resources::PODS,
    resources::NODES,
    resources::MACHINES,
    resources::SERVICES,
    resources::PERSISTENT_VOLUME_CLAIMS,
    resources::POD_DISRUPTION_BUDGETS,
    resources::RESOURCE_QUOTAS,
    resources::DEPLOYMENTS,
    resources::REPLICA_SETS,
    resources::STATEFUL_SETS,
    resources::HORIZONTAL_POD_AUTOSCALERS,
    resources::CUSTOM_RESOURCE_DEFINITIONS,
    GroupResource::new("admissionregistration.k8s.io", "mutatingwebhookconfigurations"),
    GroupResource::new("admissionregistration.k8s.io", "validatingwebhookconfigurations"),
];

/// The most namespaces that a plan without cluster-wide access may concern.
const NAMESPACES_MAX: usize = 64;

/// Runs simulations on a copy of the cluster state.
pub trait Planner: Send + Sync {
    /// Simulates an action on the current state.
    fn plan(
        &self,
        user: User,
        scope: PlanScope,
        request: PlanRequest,
    ) -> BoxFuture<'_, Result<PlanReport, Status>>;

    /// Returns the latest fault tolerance result. If it is outdated, first waits briefly for a new one.
    fn fault_tolerance(&self) -> BoxFuture<'_, FaultTolerance>;
}

pub(in crate::http) fn serves(path: &str) -> bool {
    [PLAN_PATH, FAULT_TOLERANCE_PATH].contains(&path)
}

impl Server {
    /// Serves the fault tolerance result, or simulates the plan in the request body.
    pub(in crate::http) async fn handle_plan(
        &self,
        context: &RequestContext<'_>,
        mut incoming: Incoming,
    ) -> Result<Reply, Status> {
        let limits = &self.clients.limits;
        let scope = match self.authorize_plan(context).await {
            Ok(scope) => scope,
            Err(status) => {
                request_body::discard(incoming, context.user, limits.refused_body).await;
                return Err(status);
            }
        };
        let Some(planner) = self.planner.get() else { return Ok(response::not_found()) };
        if let Some(leaderless) = self.pipeline.leaderless() {
            return Err(Status::leaderless(&leaderless));
        }
        match (context.method, context.path) {
            (&Method::GET, FAULT_TOLERANCE_PATH) => {
                Ok(response::json(&json!(planner.fault_tolerance().await)))
            }
            (&Method::POST, PLAN_PATH) => {
                let body =
                    timeout(limits.body, request_body::read(&mut incoming, context.memory)).await;
                let body =
                    body.map_err(|_| Status::timeout("timed out reading the request body"))??;
                let request = serde_json::from_slice(&body);
                let request = request.map_err(|error| {
                    Status::bad_request(format!("invalid plan request: {error}"))
                })?;
                Ok(response::json(&json!(
                    planner.plan(context.user.clone(), scope, request).await?
                )))
            }
            _ => Err(Status::method_not_allowed_on_path()),
        }
    }

    /// Returns the scope in which the user may plan: the cluster, or else the namespaces that the query names.
    async fn authorize_plan(&self, context: &RequestContext<'_>) -> Result<PlanScope, Status> {
        let Err(denial) = self.authorize_reported(context.user, "").await else {
            return Ok(PlanScope::Cluster);
        };
        let namespaces: BTreeSet<String> =
            context.query.all(NAMESPACE_PARAMETER).map(str::to_owned).collect();
        if namespaces.is_empty() || context.path != PLAN_PATH {
            return Err(denial);
        }
        if namespaces.len() > NAMESPACES_MAX {
            let message = format!(
                "{NAMESPACE_PARAMETER}: at most {NAMESPACES_MAX} namespaces can be planned at once"
            );
            return Err(Status::bad_request(message));
        }
        for namespace in &namespaces {
            self.authorize_reported(context.user, namespace).await?;
        }
        Ok(PlanScope::Namespaces(namespaces))
    }

    /// An empty namespace stands for the whole cluster.
    async fn authorize_reported(&self, user: &User, namespace: &str) -> Result<(), Status> {
        for resource in &REPORTED {
            let target = self.pipeline.collection(resource, namespace)?;
            if namespace.is_empty() || target.resource.namespaced() {
                self.pipeline.authorize_target(user, "list", &target).await?;
            }
        }
        Ok(())
    }
}

/// Writes the metrics of the fault tolerance check.
pub(super) fn write_metrics(page: &mut Exposition, result: &FaultTolerance) {
    if let Some(survives) = result.survives() {
        page.gauge(
            "podium_cluster_survives_machine_loss",
            "Whether the cluster would survive the failure of any one machine.",
        );
        page.count(&[], survives.into());
    }
    page.gauge(
        "podium_single_point_of_failure",
        "Number of blockers that the failure of this machine would cause.",
    );
    for (machine, blockers) in &result.single_points_of_failure {
        page.count(&[("machine", machine)], blockers.len() as u64);
    }
}

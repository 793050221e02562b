//! A voter takes machines into the cluster: gives each its place, and tells it what it needs to know.

use std::sync::Arc;

use futures::future::BoxFuture;
use podium_api::Pipeline;
use podium_api::client::Enrolment;
use podium_api::client::{SharedClient, Voter};
use podium_forming::{ClusterId, Joined, MachineIdentity};

use crate::form::JoinHandler;
use crate::voters::Voters;

/// What joining takes.
pub(crate) struct Enroller {
    /// Makes the Machine and the Node.
    pub(crate) pipeline: Pipeline,
    /// This cluster.
    pub(crate) cluster: ClusterId,
    /// Its authority's certificate.
    pub(crate) authority_pem: String,
    /// Whom the machine may trust.
    pub(crate) voters: Voters,
    /// Whether a cloud's controller-manager completes the Nodes.
    pub(crate) in_cloud: bool,
}

impl JoinHandler for Enroller {
    fn join(
        &self,
        machine: MachineIdentity,
        may_vote: bool,
    ) -> BoxFuture<'_, Result<Joined, String>> {
        Box::pin(async move {
            let client: SharedClient = Arc::new(Voter::new(self.pipeline.clone(), &machine.name));
            let name = machine.name.clone();
            let (key, in_cloud) = (machine.public_key, self.in_cloud);
            let enrolment = Enrolment { name: machine.name, key, voter: false, may_vote, in_cloud };
            let pods = enrolment.attempt(&client).await.map_err(|error| {
                tracing::warn!(%name, "a machine got no place: {error}");
                error.to_string()
            })?;
            tracing::info!(%name, %pods, "a machine joined");
            Ok(Joined {
                cluster: self.cluster,
                authority_pem: self.authority_pem.clone(),
                pods: pods.to_string(),
                voters: self.voters.keys().into_iter().collect(),
            })
        })
    }
}

//! Join server (the counterpart of kubeadm's token-based join). A voter (control-plane machine) registers new machines
//! and returns their cluster settings.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use podium_api::Pipeline;
use podium_api::client::JoinRequest;
use podium_api::client::{JoinRequestError, LocalClient, SharedClient};
use podium_api::pipeline::join::JoinAttempt;
use podium_bootstrap::{ClusterId, JoinResponse, MachineIdentity};
use podium_peer::{JoinCredential, JoiningMachine, Refusal, maintenance};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_uplink::voters::Voters;

use crate::bootstrap::JoinHandler;

/// Retry interval while there is no leader.
const RETRY: Duration = Duration::from_secs(1);

/// A voter's handler for join requests.
pub struct JoinServer {
    /// Creates the Machine and the Node.
    pub pipeline: Pipeline,
    pub cluster: ClusterId,
    /// The cluster's CA certificate.
    pub authority_pem: String,
    /// The voters that the new machine should trust.
    pub voters: Voters,
    /// Whether a cloud-controller-manager initialises the Nodes.
    pub in_cloud: bool,
}

impl JoinHandler for JoinServer {
    fn join(&self, applicant: JoiningMachine) -> BoxFuture<'_, Result<JoinResponse, Refusal>> {
        Box::pin(async move {
            let attempt = to_join_attempt(applicant);
            self.pipeline.admit_machine(&attempt).await?;
            let JoinAttempt { name, key, may_vote, .. } = attempt;
            let client: SharedClient = Arc::new(LocalClient::new(self.pipeline.clone(), &name));
            let in_cloud = self.in_cloud;
            let request = JoinRequest { name: name.clone(), key, voter: false, may_vote, in_cloud };
            let pods = request.complete(&client).await?;
            tracing::info!(%name, %pods, "a machine joined");
            Ok(JoinResponse {
                cluster: self.cluster,
                authority_pem: self.authority_pem.clone(),
                pods: pods.to_string(),
                voters: self.voters.keys().into_iter().collect(),
            })
        })
    }
}

/// Creates the Node of a worker that has connected after its Node was deleted. Workers cannot create Nodes themselves.
pub async fn register_again(pipeline: Pipeline, worker: JoinRequest) {
    let key = ObjectKey::new(resources::NODES, "", &worker.name).storage_key();
    let client: SharedClient = Arc::new(LocalClient::new(pipeline.clone(), &worker.name));
    while pipeline.store().local().get(&key).is_none() {
        match worker.complete(&client).await {
            Ok(_) => return,
            Err(JoinRequestError::Refused(refusal))
                if refusal.is_transient() || refusal.is("Conflict") =>
            {
                tokio::time::sleep(RETRY).await;
            }
            Err(error) => {
                return tracing::warn!(name = worker.name, %error, "cannot register a worker again");
            }
        }
    }
}

fn to_join_attempt(JoiningMachine { machine, address, ticket }: JoiningMachine) -> JoinAttempt {
    let (token, may_vote) = match ticket {
        JoinCredential::Founding { may_vote } => (None, may_vote),
        JoinCredential::Token(key) => (Some(key), true),
    };
    let fingerprint = maintenance::shown(machine.fingerprint());
    let MachineIdentity { name, public_key: key, .. } = machine;
    JoinAttempt { name, key, fingerprint, address, token, may_vote }
}

/// Ensures that the bootstrap token from the machine config expires. Its lifetime starts now, not at first use.
pub async fn found_token(pipeline: Pipeline) {
    while let Err(status) = pipeline.ensure_founding_token().await {
        tracing::debug!(%status, "cannot create the cluster's initial join token; will retry");
        tokio::time::sleep(RETRY).await;
    }
}

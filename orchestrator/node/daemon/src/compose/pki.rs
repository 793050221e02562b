//! PKI startup on a voter: API server TLS, key rotation requests, and CA publication by the leader.

use std::sync::Arc;

use podium_api::authentication::client_certificate::AdminKey;
use podium_api::http::{Server, tls_config_from_store};
use podium_leader::ControllerManager;
use podium_pki::ca::{RotationController, RotationHandler, ServingCertificate};
use podium_pki::token_secrets::TokenController;
use tokio_rustls::TlsAcceptor;

use super::NodeContext;
use super::membership::VoterParts;
use crate::leader_environment::NodeLeaderEnv;

impl NodeContext {
    /// Runs the controllers whenever this member is the leader, and drives key rotation.
    pub(super) fn run_while_leader(
        &self,
        voter: &VoterParts,
        mut manager: ControllerManager,
        environment: Arc<NodeLeaderEnv>,
    ) {
        let rotates_automatically = self.config.cluster.issuer.is_none();
        podium_tasks::spawn(
            RotationController::new(voter.pipeline.clone(), rotates_automatically).run(),
        );
        let authority = Arc::clone(&voter.authority);
        let state = Arc::clone(&self.state);
        podium_tasks::spawn(async move {
            loop {
                // Controllers restart when the CA changes, as they do when the API server addresses change.
                let ca_changed = authority.changed();
                manager.settings.root_ca_pem = authority.pem();
                let tokens = TokenController {
                    pipeline: manager.pipeline.clone(),
                    root_ca_pem: authority.pem(),
                };
                let run_controllers = || {
                    let controllers =
                        podium_control_plane::run_controllers(manager.clone(), environment.clone());
                    futures::future::join(controllers, tokens.clone().run())
                };
                tokio::select! {
                    () = podium_backup_service::unless_restoring(Arc::clone(&state), run_controllers) => {}
                    () = ca_changed => {}
                }
            }
        });
    }

    /// Builds the API server's TLS acceptor and enables its key rotation handler.
    pub(super) fn tls_acceptor(
        &self,
        voter: &VoterParts,
        server: &Server,
        certificate: ServingCertificate,
        admin: &AdminKey,
    ) -> anyhow::Result<TlsAcceptor> {
        let store = Arc::clone(&self.state);
        let authority = Arc::clone(&voter.authority);
        let tls = tls_config_from_store(Arc::clone(&store), Arc::new(certificate), admin.clone())?;
        server.set_rotation(Arc::new(RotationHandler {
            store,
            authority,
            configured: admin.clone(),
        }));
        Ok(TlsAcceptor::from(Arc::new(tls)))
    }
}

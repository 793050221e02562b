//! Tokens that the cluster has not signed: an identity provider may have ([`crate::sign_in`]).

use std::sync::{Arc, PoisonError};

use crate::http::Server;
use crate::http::connection::clients::Client;
use crate::sign_in::{Coming, Pass, Unproven};
use crate::status::Status;

use super::{Guest, Sender};

/// A token of a provider that has counted.
pub(super) struct Passed {
    text: String,
    pass: Pass,
    client: Arc<Client>,
}

impl Guest {
    /// Who has sent such a token. Does not wait.
    pub(super) fn outsider(&self, server: &Server, text: String) -> Sender {
        let (pipeline, providers) = (&server.pipeline, &server.providers);
        let mut known = self.passed.lock().unwrap_or_else(PoisonError::into_inner);
        let holds = |it: &&Passed| it.text == text && providers.holds(pipeline, &it.pass);
        if let Some(passed) = known.as_ref().filter(holds) {
            return Sender::Certain(self.let_in(server, &passed.client));
        }
        let pass = match providers.open(pipeline, &text) {
            Ok(pass) => pass,
            Err(Unproven { coming: Some(coming), .. }) => return Sender::Early(text, coming),
            Err(Unproven { error, .. }) => {
                tracing::debug!(%error, "a token counts for nothing");
                return Sender::Certain(Err(Status::unauthorized()));
            }
        };
        let Some(client) = server.clients.known(pass.user.clone()) else {
            return Sender::Certain(Err(Status::unauthorized()));
        };
        let passed = known.insert(Passed { text, pass, client: Arc::new(client) });
        Sender::Certain(self.let_in(server, &passed.client))
    }

    /// The same when the provider has been asked for its keys. Until then the request is a stranger's, in their memory.
    pub(in crate::http::connection) async fn wait_for_keys(
        &self,
        server: &Server,
        text: String,
        coming: Coming,
    ) -> Result<Arc<Client>, Status> {
        let _memory = self.client.take().ok_or_else(Status::busy)?;
        coming.arrival().await;
        match self.outsider(server, text) {
            Sender::Certain(asks) => asks,
            Sender::Doubtful(_) | Sender::Early(..) => Err(Status::unauthorized()),
        }
    }
}

//! Passes ([`crate::auth::pass`]) on a connection. Nothing is kept of one: a page asks seldom, and mostly watches.

use std::sync::Arc;

use crate::auth::{pass, person};
use crate::http::Server;
use crate::status::Status;

use super::{Guest, Sender};

impl Guest {
    /// Who has shown a pass; `None` if the token is none that counts. Does not wait.
    pub(super) fn visitor(&self, server: &Server, text: &str) -> Option<Sender> {
        let pipeline = &server.pipeline;
        let keys = pipeline.token_keys()?;
        let user = pass::open(&keys, text, pipeline.now().wall.as_second())?;
        if !person::is_on_record(&user, &pipeline.store().local()) {
            return Some(Sender::Certain(Err(Status::unauthorized())));
        }
        let client = Arc::new(server.clients.known(user)?);
        Some(Sender::Certain(self.let_in(server, &client)))
    }
}

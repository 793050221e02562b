//! Requests to create a container that wait until its volumes are populated.

use std::time::{Duration, Instant};

use podium_shim_protocol::{ContainerConfig, Failure, FailureKind, Reply};

use super::Server;
use crate::client::Mode;
use crate::container::ProcessExit;
use crate::populate::copier::Copier;
use crate::{create, failure};

/// A request that has waited this long fails, before the agent takes the shim for hung. The copy goes on, and the
/// agent's next request waits for it again.
const REQUEST_LIMIT: Duration = Duration::from_secs(45);

/// The population of one container's volumes.
pub(super) struct Population {
    copier: Copier,
    /// The container's name, which all its attempts share.
    container: String,
    request: Option<WaitingRequest>,
}

struct WaitingRequest {
    client: u64,
    config: ContainerConfig,
    deadline: Instant,
}

impl Server {
    /// Starts to populate a container's volumes, or joins the copy of an earlier request. The client gets its reply
    /// later.
    pub(super) fn populate(&mut self, client: u64, config: ContainerConfig) -> Result<(), Failure> {
        create::check(&self.pod, &config)?;
        let container = config.name.clone();
        let running = self.populations.iter().position(|it| it.container == container);
        let copier = match running {
            Some(index) => {
                let earlier = self.populations.swap_remove(index);
                self.put_off(earlier.request);
                earlier.copier
            }
            None => Copier::start(&self.pod, &config)
                .map_err(|error| failure::of(FailureKind::System, &error))?,
        };
        let request = WaitingRequest { client, config, deadline: Instant::now() + REQUEST_LIMIT };
        self.populations.push(Population { copier, container, request: Some(request) });
        self.set_mode(client, Mode::Populating);
        Ok(())
    }

    /// If `pid` was a copier, creates its container for the client that still waits.
    pub(super) fn finish_population(&mut self, pid: i32, exit: ProcessExit) {
        let Some(index) = self.populations.iter().position(|it| it.copier.pid == pid) else {
            return;
        };
        let Population { copier, request, .. } = self.populations.swap_remove(index);
        let request = request.filter(|request| self.clients.contains_key(&request.client));
        let Some(WaitingRequest { client, config, .. }) = request else { return };
        let created = copier.into_result(exit, Instant::now()).and_then(|()| self.create(config));
        self.reply_to_waiting(client, &created.unwrap_or_else(Reply::Failed));
    }

    /// Enforces the time limits of copies and of their requests.
    pub(super) fn limit_populations(&mut self) {
        let now = Instant::now();
        let mut late = Vec::new();
        for Population { copier, request, .. } in &mut self.populations {
            if copier.is_late(now) {
                copier.kill();
            }
            late.extend(request.take_if(|request| now >= request.deadline));
        }
        late.into_iter().for_each(|request| self.put_off(Some(request)));
    }

    /// Kills the copiers and fails their requests, so that no container is created after the pod has stopped.
    pub(super) fn cancel_populations(&mut self) {
        for Population { copier, request, .. } in std::mem::take(&mut self.populations) {
            copier.kill();
            self.refuse(request, "the pod was stopped while its volumes were being populated");
        }
    }

    fn put_off(&mut self, request: Option<WaitingRequest>) {
        self.refuse(request, "the volumes are still being populated; the start will be retried");
    }

    fn refuse(&mut self, request: Option<WaitingRequest>, message: &str) {
        if let Some(WaitingRequest { client, .. }) = request {
            self.reply_to_waiting(
                client,
                &Reply::Failed(failure::new(FailureKind::System, message)),
            );
        }
    }

    fn reply_to_waiting(&mut self, client: u64, reply: &Reply) {
        self.set_mode(client, Mode::Requesting);
        self.send(client, reply);
    }
}

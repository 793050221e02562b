//! The process `node gateway`, as the node keeps it: there while the table has a port, and started again when it ends or hangs.
//!
//! It outlives the node. The next one takes it over with all its connections.

use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use podium_api::client::SharedClient;
use podium_api::host_traits::Clock;
use podium_gateway::control::{ControlClient, ControlRequest};
use podium_gateway::table::{Endpoints, Table};
use podium_node_common::events;
use podium_types::Severity;
use podium_types::kinds::networking::ingress::GATEWAY_USER_ID;
use podium_types::time::InstantExt as _;
use tokio::time::{Instant, sleep_until};

const SOCKET: &str = "/run/podium/gateway.sock";
/// Between two starts, so that one that ends at once does not take the machine's time.
const START_PAUSE: Duration = Duration::from_secs(1);

/// What this program does as that process.
pub fn serve() -> ExitCode {
    let socket = std::env::args().nth(2).unwrap_or_else(|| SOCKET.to_owned());
    match podium_gateway::process::run(Path::new(&socket), GATEWAY_USER_ID) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            podium_init::stderr::write_last_line(&format!("the gateway cannot serve: {error}"));
            ExitCode::FAILURE
        }
    }
}

/// What it says of itself; nothing, if it does not run.
pub async fn ask(order: &ControlRequest) -> io::Result<String> {
    match ControlClient::find(Path::new(SOCKET)).await {
        Some(mut remote) => remote.ask(order).await,
        None => Ok(String::new()),
    }
}

/// See the module.
pub struct Process {
    node: String,
    /// For Events.
    client: SharedClient,
    clock: Arc<dyn Clock>,
    remote: Option<ControlClient>,
    /// What it is to have; none before that is known.
    table: Option<Table>,
    endpoints: Endpoints,
    may_start: Instant,
    /// What was wrong last.
    trouble: String,
}

impl Process {
    /// Of the node of this name.
    pub fn new(node: String, client: SharedClient, clock: Arc<dyn Clock>) -> Self {
        let (endpoints, may_start, trouble) = (Endpoints::new(), Instant::now(), String::new());
        Self { node, client, clock, remote: None, table: None, endpoints, may_start, trouble }
    }

    /// Takes over the one that an earlier node has left.
    pub(super) async fn adopt(&mut self) {
        self.remote = ControlClient::find(Path::new(SOCKET)).await;
    }

    /// When it returns, no process serves by anything older.
    pub(super) async fn serve(&mut self, table: Table, endpoints: Endpoints) {
        if self.table.as_ref() == Some(&table) {
            return self.place(endpoints).await;
        }
        (self.table, self.endpoints) = (Some(table.clone()), endpoints.clone());
        self.tell(ControlRequest::Serve(table, endpoints)).await;
        if !self.is_wanted() {
            self.remote = None;
        }
    }

    /// The same of some backends.
    pub(super) async fn place(&mut self, mut endpoints: Endpoints) {
        endpoints.retain(|name, addresses| self.endpoints.get(name) != Some(addresses));
        if !endpoints.is_empty() {
            self.endpoints.extend(endpoints.clone());
            self.tell(ControlRequest::Place(endpoints)).await;
        }
    }

    fn is_wanted(&self) -> bool {
        self.table.as_ref().is_some_and(|table| !table.ports.is_empty())
    }

    /// Returns when it is to be started. Safe to cancel.
    pub(super) async fn is_missing(&mut self) {
        if let Some(remote) = &mut self.remote {
            remote.ended().await;
            self.give_up("its process has ended, and is started again".to_owned());
        }
        if !self.is_wanted() {
            return std::future::pending().await;
        }
        sleep_until(self.may_start).await;
    }

    /// Starts it, and gives it all that it is to have.
    pub(super) async fn revive(&mut self) {
        self.may_start = Instant::now().saturating_add(START_PAUSE);
        let started =
            async { ControlClient::start(&std::env::current_exe()?, Path::new(SOCKET)).await };
        match started.await {
            Ok(remote) => self.remote = Some(remote),
            Err(error) => return self.complain(format!("its process does not start: {error}")),
        }
        self.tell(ControlRequest::Serve(
            self.table.clone().unwrap_or_default(),
            self.endpoints.clone(),
        ))
        .await;
    }

    async fn tell(&mut self, order: ControlRequest) {
        let Some(remote) = &mut self.remote else { return };
        match remote.ask(&order).await {
            Ok(troubles) => self.complain(troubles.chars().take(512).collect()),
            Err(error) => self.give_up(format!("its process does not answer: {error}")),
        }
    }

    fn give_up(&mut self, why: String) {
        if let Some(remote) = self.remote.take() {
            remote.kill();
        }
        self.complain(why);
    }

    /// In the log and as an Event of the Node, if it is news.
    fn complain(&mut self, trouble: String) {
        let is_news = std::mem::replace(&mut self.trouble, trouble) != self.trouble;
        if is_news && !self.trouble.is_empty() {
            let message = format!("the gateway: {}", self.trouble);
            tracing::warn!("{message}");
            let notice =
                events::node_notice(&self.node, Severity::Warning, "GatewayFailed", message);
            let (client, clock) = (Arc::clone(&self.client), Arc::clone(&self.clock));
            tokio::spawn(async move { events::record(&client, &*clock, &notice).await });
        }
    }
}

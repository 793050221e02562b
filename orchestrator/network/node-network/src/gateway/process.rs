//! Supervisor of the `node gateway` process. Runs it while the route table has a port, and restarts it if it exits or
//! hangs.
//!
//! The gateway outlives the node process. The next node process adopts it with its connections intact.

use std::io;
use std::path::Path;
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
/// Minimum interval between starts of the gateway process, so that a crash loop does not use all the CPU.
const START_PAUSE: Duration = Duration::from_secs(1);

/// The entry point of the gateway process.
pub fn serve() -> io::Result<()> {
    let socket = std::env::args().nth(2).unwrap_or_else(|| SOCKET.to_owned());
    podium_gateway::process::run(Path::new(&socket), GATEWAY_USER_ID)
}

/// Sends a control request to the gateway process. Returns an empty string if it is not running.
pub async fn send_control_request(request: &ControlRequest) -> io::Result<String> {
    match ControlClient::find(Path::new(SOCKET)).await {
        Some(mut remote) => remote.call(request).await,
        None => Ok(String::new()),
    }
}

/// Adds the gateway's count of reached limits to that of this process, which reports them. Never returns.
pub async fn collect_limit_counts() {
    const POLL_INTERVAL: Duration = Duration::from_secs(10);
    let mut collected = 0_u64;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // There is no answer while no gateway runs.
        let Ok(Ok(count)) =
            send_control_request(&ControlRequest::LimitCount).await.map(|text| text.parse::<u64>())
        else {
            continue;
        };
        // A restarted gateway counts from zero.
        podium_limits::sizing::GATEWAY_CONNECTIONS
            .report_times(count.checked_sub(collected).unwrap_or(count));
        collected = count;
    }
}

/// Supervises the gateway process.
pub struct Process {
    node: String,
    /// The API client, used to record Events.
    client: SharedClient,
    clock: Arc<dyn Clock>,
    remote: Option<ControlClient>,
    /// The desired route table; `None` until it is known.
    table: Option<Table>,
    endpoints: Endpoints,
    may_start: Instant,
    /// The last reported error.
    last_error: String,
}

impl Process {
    /// Creates the supervisor for the named node.
    pub fn new(node: String, client: SharedClient, clock: Arc<dyn Clock>) -> Self {
        Self {
            node,
            client,
            clock,
            remote: None,
            table: None,
            endpoints: Endpoints::new(),
            may_start: Instant::now(),
            last_error: String::new(),
        }
    }

    /// Adopts a gateway left running by a previous node process.
    pub(super) async fn adopt(&mut self) {
        self.remote = ControlClient::find(Path::new(SOCKET)).await;
    }

    /// Applies a route table and endpoints. On return, no process serves an older configuration.
    pub(super) async fn serve(&mut self, table: Table, endpoints: Endpoints) {
        if self.table.as_ref() == Some(&table) {
            return self.update_endpoints(endpoints).await;
        }
        self.table = Some(table.clone());
        self.endpoints = endpoints.clone();
        self.send(ControlRequest::Serve(Box::new(table), endpoints)).await;
        if !self.is_wanted() {
            self.remote = None;
        }
    }

    /// Updates the endpoints of some backends. On return, no process uses the old ones.
    pub(super) async fn update_endpoints(&mut self, mut endpoints: Endpoints) {
        endpoints.retain(|name, addresses| self.endpoints.get(name) != Some(addresses));
        if !endpoints.is_empty() {
            self.endpoints.extend(endpoints.clone());
            self.send(ControlRequest::Place(endpoints)).await;
        }
    }

    fn is_wanted(&self) -> bool {
        self.table.as_ref().is_some_and(|table| !table.is_empty())
    }

    /// Waits until the process needs to be started. Cancel-safe.
    pub(super) async fn is_missing(&mut self) {
        if let Some(remote) = &mut self.remote {
            remote.ended().await;
            self.kill_and_report("process exited; restarting it".to_owned());
        }
        if !self.is_wanted() {
            return std::future::pending().await;
        }
        sleep_until(self.may_start).await;
    }

    /// Starts the process and sends it the full configuration.
    pub(super) async fn restart(&mut self) {
        self.may_start = Instant::now().saturating_add(START_PAUSE);
        match ControlClient::start(podium_gateway::process::ROLE, SOCKET, Path::new(SOCKET)).await {
            Ok(remote) => self.remote = Some(remote),
            Err(error) => return self.report_error(format!("cannot start process: {error}")),
        }
        self.send(ControlRequest::Serve(
            Box::new(self.table.clone().unwrap_or_default()),
            self.endpoints.clone(),
        ))
        .await;
    }

    async fn send(&mut self, request: ControlRequest) {
        let Some(remote) = &mut self.remote else { return };
        match remote.call(&request).await {
            Ok(errors) => self.report_error(errors.chars().take(512).collect()),
            Err(error) => self.kill_and_report(format!("process is not responding: {error}")),
        }
    }

    fn kill_and_report(&mut self, reason: String) {
        if let Some(remote) = self.remote.take() {
            remote.kill();
        }
        self.report_error(reason);
    }

    /// Logs an error and records a Node Event, unless it repeats the previous error.
    fn report_error(&mut self, last_error: String) {
        let has_changed = std::mem::replace(&mut self.last_error, last_error) != self.last_error;
        if has_changed && !self.last_error.is_empty() {
            let message = format!("gateway: {}", self.last_error);
            tracing::warn!("{message}");
            let event = events::node_event(&self.node, Severity::Warning, "GatewayFailed", message);
            let client = Arc::clone(&self.client);
            let clock = Arc::clone(&self.clock);
            podium_tasks::spawn(async move { events::record(&client, &*clock, &event).await });
        }
    }
}

//! Direct connections to a machine with the admin key (`podium_peer::repair`), which work without its cluster.
//!
//! No request is sent until the machine is authenticated: by the fingerprint on its console if one is given, and otherwise
//! by its proof of the cluster token. All later sessions of a command must reach the same machine.

use std::cell::OnceCell;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use podium_client::exit::ExitReason;
use podium_init::maintenance::{MaintenanceRequest, MaintenanceResponse};
use podium_peer::maintenance::{self, MaintenanceEndpoint, PORT, TIMEOUT};
use podium_peer::repair::{self, RESPONSE_BYTES_MAX, RepairRequest, RepairResponse};
use podium_peer::{NodeKey, Session, frame};
use podium_remedy::remedy;
use serde::de::DeserializeOwned;
use tokio::runtime::Runtime;

use crate::cluster::socket;
use crate::connect::ClusterArgs;
use crate::connect::admin_credentials::AdminCredentials;
use crate::connect::api::DIRECT_HINT;
use crate::{progress, rig};

/// Timeout for connecting. It is well below the time after which a machine reverts an unconfirmed config.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for a response frame. A config report waits for the machine's connectivity checks.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Size limit for a response that is held in memory, above that of a boot's log.
const BODY_BYTES_MAX: usize = 64 << 20;

/// Options of the commands that can bypass the cluster.
#[derive(Debug, Args)]
pub(crate) struct DirectArgs {
    /// Connect to the machine itself with the admin key, without its cluster. Give its address in place of its name.
    #[arg(long, requires = "machine")]
    direct: bool,
    /// Fingerprint shown on the machine's console. Needed if the machine does not have your cluster token.
    #[arg(long, requires = "direct", hide_short_help = true)]
    fingerprint: Option<String>,
}

impl DirectArgs {
    /// With `--direct`, returns a client for the machine at `address`. The admin key may also be beside `config_file`.
    pub(crate) fn open(
        &self,
        dir: &Path,
        cluster: &ClusterArgs,
        address: &str,
        config_file: Option<&Path>,
    ) -> anyhow::Result<Option<DirectMachine>> {
        if !self.direct {
            return Ok(None);
        }
        let address = socket::<PORT>(address)
            .map_err(|error| ExitReason::Usage.because(format!("--direct: {address}: {error}")))?;
        let credentials = AdminCredentials::find(dir, cluster, config_file)?;
        DirectMachine::new(dir, cluster, address, credentials, self.fingerprint.clone()).map(Some)
    }
}

/// A client for one machine.
pub(crate) struct DirectMachine {
    pub(super) address: SocketAddr,
    /// The port of this host that leads to `address`, for a machine of a local cluster.
    forwarded_port: Option<SocketAddr>,
    credentials: AdminCredentials,
    /// The fingerprint from the command line.
    expected_fingerprint: Option<String>,
    /// The fingerprint of the machine, once it is authenticated.
    fingerprint: OnceCell<String>,
    runtime: Runtime,
}

impl DirectMachine {
    pub(super) fn new(
        dir: &Path,
        cluster: &ClusterArgs,
        address: SocketAddr,
        credentials: AdminCredentials,
        expected_fingerprint: Option<String>,
    ) -> anyhow::Result<Self> {
        if credentials.keys.is_empty() {
            return Err(ExitReason::Denied.because(
                "no admin key was found: select the cluster with --name, --credentials or --context",
            ));
        }
        let forwarded_port = match cluster.rig(dir) {
            Some(local_cluster) => rig::forward::open_to_machine(&local_cluster, address)?,
            None => None,
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self {
            address,
            forwarded_port,
            credentials,
            expected_fingerprint,
            fingerprint: OnceCell::new(),
            runtime,
        })
    }

    /// Returns the machine's fingerprint, once it has responded.
    pub(super) fn fingerprint(&self) -> &str {
        self.fingerprint.get().map_or("", String::as_str)
    }

    /// Accepts only the machine that has responded to `other`.
    pub(super) fn require_same_machine(&self, other: &Self) {
        self.fingerprint.get_or_init(|| other.fingerprint().to_owned());
    }

    /// Whether the user has identified this very machine. The token only shows that it has some config of the cluster.
    pub(super) fn is_identified(&self) -> bool {
        self.expected_fingerprint.is_some()
    }

    /// Sends a request and decodes its JSON response.
    pub(super) fn call<T: DeserializeOwned>(&self, request: &RepairRequest) -> anyhow::Result<T> {
        serde_json::from_slice(&self.read(request)?).context("cannot decode the machine's response")
    }

    /// Sends a request and returns the whole response.
    pub(crate) fn read(&self, request: &RepairRequest) -> anyhow::Result<Vec<u8>> {
        let mut body = Vec::new();
        let append = |data: &[u8]| {
            body.extend_from_slice(data);
            ensure!(body.len() <= BODY_BYTES_MAX, "the machine's response is too large");
            Ok(true)
        };
        progress::during(&format!("contacting {}", self.address), || self.stream(request, append))?;
        Ok(body)
    }

    /// Sends a request and passes each part of the response to `receive`, until that returns false.
    pub(crate) fn stream(
        &self,
        request: &RepairRequest,
        mut receive: impl FnMut(&[u8]) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let is_endless = matches!(request, RepairRequest::Log { follow: true, .. });
        let time_limit = if is_endless { Duration::MAX } else { RESPONSE_TIMEOUT };
        self.runtime.block_on(async {
            let mut session = self.connect().await?;
            let broken = |error| self.report_unreachable(&error);
            frame::send(&mut session.stream, request, TIMEOUT).await.map_err(broken)?;
            loop {
                let response = frame::receive(&mut session.stream, RESPONSE_BYTES_MAX, time_limit);
                match response.await.map_err(broken)? {
                    RepairResponse::Data(data) if receive(&data)? => {}
                    RepairResponse::Data(_) | RepairResponse::End => return Ok(()),
                    RepairResponse::Failed(reason) => bail!("{reason}"),
                }
            }
        })
    }

    /// Opens a session with the first key that the machine accepts, and authenticates the machine.
    async fn connect(&self) -> anyhow::Result<Session> {
        let address = self.address;
        for key in &self.credentials.keys {
            let opened = tokio::time::timeout(CONNECT_TIMEOUT, self.open_session(key)).await;
            let opened = opened.map_err(|_| self.report_unreachable(&"timed out"))?;
            let (session, response) = opened.map_err(|error| self.report_unreachable(&error))?;
            match response {
                MaintenanceResponse::TokenProof(proof) => {
                    self.authenticate(&session, &proof)?;
                    return Ok(session);
                }
                MaintenanceResponse::Taken => {}
                _ => bail!(remedy!(
                    "{address} is in maintenance mode: run `podium machine inspect {address}`",
                    address = address.to_string()
                )),
            }
        }
        Err(ExitReason::Denied.because(format!(
            "{address} accepts only an admin key that is not revoked, and {}",
            self.credentials.describe_refused()
        )))
    }

    async fn open_session(&self, key: &NodeKey) -> anyhow::Result<(Session, MaintenanceResponse)> {
        let destination = self.forwarded_port.unwrap_or(self.address);
        let mut session =
            MaintenanceEndpoint::with_key(key)?.connect_unverified(destination).await?;
        frame::send(&mut session.stream, &MaintenanceRequest::Repair, TIMEOUT).await?;
        let response = frame::receive(&mut session.stream, RESPONSE_BYTES_MAX, TIMEOUT).await?;
        Ok((session, response))
    }

    fn authenticate(&self, session: &Session, proof: &[u8; 32]) -> anyhow::Result<()> {
        let address = self.address;
        let actual = maintenance::shown(session.fingerprint);
        let is_proven = |token: &Vec<u8>| repair::verify_token(token, session.fingerprint, proof);
        let problem = match self.fingerprint.get().or(self.expected_fingerprint.as_ref()) {
            Some(expected) if maintenance::is_same(expected, &actual) => None,
            Some(expected) => Some(format!("{address} has another fingerprint than {expected}")),
            None if self.credentials.tokens.iter().any(is_proven) => None,
            None => Some(format!(
                "{address} does not prove a cluster token that you have: pass the --fingerprint on its console"
            )),
        };
        if let Some(problem) = problem {
            return Err(ExitReason::Denied.because(problem));
        }
        self.fingerprint.get_or_init(|| actual);
        Ok(())
    }

    fn report_unreachable(&self, cause: &dyn std::fmt::Display) -> anyhow::Error {
        ExitReason::Unreachable.because(format!(
            "{} did not respond ({cause}): it must run Podium 0.5.0 or later, and its cluster.firewall.apiFrom must \
             admit this computer",
            self.address
        ))
    }
}

/// Names the direct connection in the error of a cluster that cannot serve a request.
pub(crate) fn suggest(error: anyhow::Error) -> anyhow::Error {
    match ExitReason::of(&error) {
        ExitReason::Trouble => {
            ExitReason::Trouble.because(format!("{error:#}. {DIRECT_HINT}, as does --direct here"))
        }
        _ => error,
    }
}

//! API access to a local cluster: readiness checks, clients and kubeconfig files.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use podium_client::conditions::is_ready;
use podium_client::credentials::Credentials;
use podium_client::https::{HttpsClient, cluster_authority};
use serde_json::Value;

use super::Cluster;
use crate::links::machine_name;

impl Cluster {
    /// Waits until the nodes of all running machines are Ready, calling `progress` between polls. Fails if a machine
    /// powers off or `limit` expires; the error includes the console tails and the last response.
    pub fn wait_ready(
        &mut self,
        limit: Duration,
        mut progress: impl FnMut(&mut Self),
    ) -> anyhow::Result<()> {
        let deadline = Instant::now() + limit;
        let machines = self.on();
        loop {
            let missing = self.not_ready();
            if missing.as_ref().is_ok_and(Vec::is_empty) {
                return Ok(());
            }
            progress(self);
            let running = self.on();
            let powered_off = machines.iter().find(|index| !running.contains(index));
            if powered_off.is_some() || Instant::now() > deadline {
                let reason = match (powered_off, missing) {
                    (Some(index), _) => {
                        format!("{} powered off unexpectedly", machine_name(*index))
                    }
                    (None, Ok(missing)) => {
                        let names: Vec<_> = missing.into_iter().map(machine_name).collect();
                        format!("not Ready: {}", names.join(", "))
                    }
                    (None, Err(error)) => format!("the API server does not respond: {error:#}"),
                };
                bail!("not ready after {}s: {reason}\n{}", limit.as_secs(), self.consoles());
            }
            // Faster polling would only take CPU time from emulated machines.
            std::thread::park_timeout(Duration::from_millis(200));
        }
    }

    /// Waits until a machine's node daemon reports itself ready and all nodes are Ready. Returns init's report. The
    /// Node condition alone is not enough, because it stays Ready for a while after a machine fails.
    pub fn wait_served(&mut self, machine: u16, limit: Duration) -> anyhow::Result<Value> {
        let started = Instant::now();
        let path = format!("/apis/podium.dev/v1/machines/{}/report", machine_name(machine));
        loop {
            let report = self.api().and_then(|api| api.get(&path)?.json());
            let all_are_ready = self.not_ready().is_ok_and(|missing| missing.is_empty());
            match report {
                Ok(report) if all_are_ready && report["node"]["report"]["ready"] == true => {
                    return Ok(report);
                }
                Ok(report) if started.elapsed() > limit => {
                    bail!("timed out waiting for the node to become ready: {report}")
                }
                Err(error) if started.elapsed() > limit => {
                    return Err(error).context("timed out waiting for the node to become ready");
                }
                Ok(_) | Err(_) => std::thread::park_timeout(Duration::from_millis(200)),
            }
        }
    }

    /// Returns the running machines whose nodes are not Ready.
    pub fn not_ready(&mut self) -> anyhow::Result<Vec<u16>> {
        let ready = self.ready_addresses()?;
        let mut missing = self.on();
        missing.retain(|index| !ready.contains(&self.address(*index).to_string()));
        Ok(missing)
    }

    /// Whether the second of two machines has yet to become the learner, for which its daemon restarts.
    pub fn awaits_learner(&mut self) -> anyhow::Result<bool> {
        if self.on().len() != 2 {
            return Ok(false);
        }
        let machines = self.api()?.get("/apis/podium.dev/v1/machines")?.json()?;
        let is_candidate = |machine: &Value| {
            let status = &machine["status"];
            let mut settings = status["sharedSettings"].as_array().into_iter().flatten();
            let is_eligible = matches!(
                machine["spec"]["voting"].as_str(),
                Some("Preferred" | "Allowed" | "Reserve")
            );
            is_eligible
                && status["voter"] != true
                && status["learner"] != true
                && !settings.any(|it| it == "cluster.voters=1")
        };
        Ok(machines["items"].as_array().into_iter().flatten().any(is_candidate))
    }

    /// Returns the indices of the running machines.
    pub fn on(&mut self) -> Vec<u16> {
        let machines = self.machines().iter_mut().zip(0..);
        machines.filter_map(|(vm, index)| vm.is_on().then_some(index)).collect()
    }

    /// Returns an admin client that connects to any responsive API server.
    pub fn api(&mut self) -> anyhow::Result<HttpsClient> {
        self.api_at(self.api_balancer())
    }

    /// Returns an admin client for one machine's API server.
    pub fn api_of(&mut self, index: u16) -> anyhow::Result<HttpsClient> {
        self.api_at(self.api_address(index))
    }

    /// Writes the admin kubeconfig, which connects to any responsive API server, and returns its path.
    pub fn write_kubeconfig(&mut self) -> anyhow::Result<PathBuf> {
        let path = self.layout().kubeconfig();
        self.write_kubeconfig_for(self.api_balancer(), path)
    }

    /// Writes an admin kubeconfig for one machine's API server and returns its path.
    pub fn write_kubeconfig_of(&mut self, index: u16) -> anyhow::Result<PathBuf> {
        let path = self.layout().machine(index).join("kubeconfig");
        self.write_kubeconfig_for(self.api_address(index), path)
    }

    fn write_kubeconfig_for(
        &mut self,
        server: SocketAddr,
        path: PathBuf,
    ) -> anyhow::Result<PathBuf> {
        let authority = self.authority_at(server)?;
        let text = kubeconfig(self.layout().name(), server, &authority, &self.credentials)?;
        super::write_private(&path, &text).with_context(|| path.display().to_string())?;
        Ok(path)
    }

    /// Fetches the cluster CA in PEM from one machine, bypassing the cache. Fails unless the machine holds the token.
    pub fn fetch_ca(&self, index: u16) -> anyhow::Result<String> {
        cluster_authority(self.api_address(index), self.credentials.token())
    }

    /// Clears the cached CA, for when the machines bootstrap a new cluster.
    pub fn forget_authority(&mut self) {
        self.authority = None;
    }

    fn api_at(&mut self, server: SocketAddr) -> anyhow::Result<HttpsClient> {
        let authority = self.authority_at(server)?;
        let certificate = self.credentials.certificate_pem()?;
        let key = self.credentials.key_pem()?;
        HttpsClient::with_client(server, "127.0.0.1", &authority, &certificate, &key)
    }

    fn authority_at(&mut self, server: SocketAddr) -> anyhow::Result<String> {
        let authority = match &self.authority {
            Some(authority) => authority.clone(),
            None => cluster_authority(server, self.credentials.token())?,
        };
        self.authority = Some(authority.clone());
        Ok(authority)
    }

    /// The addresses of the nodes that are Ready.
    fn ready_addresses(&mut self) -> anyhow::Result<BTreeSet<String>> {
        let response = self.api().and_then(|api| api.get("/api/v1/nodes")?.json());
        if response.is_err() {
            // The machines may have bootstrapped a new cluster since the CA was cached.
            self.forget_authority();
        }
        let nodes = response?;
        let items = nodes["items"].as_array().context("the list of nodes has no items")?;
        let addresses = items.iter().filter(|node| is_ready(node)).flat_map(|node| {
            node.pointer("/status/addresses").and_then(Value::as_array).into_iter().flatten()
        });
        Ok(addresses.filter_map(|entry| Some(entry["address"].as_str()?.to_owned())).collect())
    }
}

/// The user credentials for a kubeconfig.
#[derive(Clone, Copy, Debug)]
pub struct Login<'a> {
    /// The name of the kubeconfig's user entry.
    pub user: &'a str,
    /// The certificate, in PEM.
    pub certificate_pem: &'a str,
    /// The private key, in PEM.
    pub key_pem: &'a str,
    /// The default namespace.
    pub namespace: Option<&'a str>,
}

/// The administrator's kubeconfig.
///
/// # Errors
/// The administrator's key or certificate cannot be read.
pub fn kubeconfig(
    name: &str,
    server: SocketAddr,
    authority_pem: &str,
    credentials: &Credentials,
) -> anyhow::Result<String> {
    let certificate_pem = &credentials.certificate_pem()?;
    let key_pem = &credentials.key_pem()?;
    let login = Login { user: "admin", certificate_pem, key_pem, namespace: None };
    kubeconfig_for(login, name, server, authority_pem)
}

/// Builds a self-contained kubeconfig with embedded certificates and key.
pub fn kubeconfig_for(
    login: Login<'_>,
    name: &str,
    server: SocketAddr,
    authority_pem: &str,
) -> anyhow::Result<String> {
    use base64::Engine as _;
    let encode = |pem: &str| base64::engine::general_purpose::STANDARD.encode(pem);
    let mut config = serde_json::json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{ "name": name, "cluster": {
            "server": format!("https://{server}"),
            "certificate-authority-data": encode(authority_pem),
        }}],
        "users": [{ "name": login.user, "user": {
            "client-certificate-data": encode(login.certificate_pem),
            "client-key-data": encode(login.key_pem),
        }}],
        "contexts": [{ "name": name, "context": { "cluster": name, "user": login.user } }],
        "current-context": name,
    });
    if let Some(namespace) = login.namespace {
        config["contexts"][0]["context"]["namespace"] = namespace.into();
    }
    Ok(serde_json::to_string_pretty(&config)?)
}

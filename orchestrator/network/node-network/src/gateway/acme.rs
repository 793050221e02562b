//! ACME controller (RFC 8555), the counterpart of cert-manager. The leader obtains the requested certificates one at a
//! time, and stores them in Secrets.
//!
//! Only the account and the certificates are stored. After a leader change, an unfinished order is placed again.

mod attempt;
mod dns;
mod order;
mod schedule;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::StreamExt as _;
use instant_acme::{Account, NewAccount};
use podium_api::client::{ApiError, SharedClient};
use podium_api::patch::Patch;
use podium_api::pipeline::WriteOptions;
use podium_api::{Pipeline, User, step_executor};
use podium_gateway::table::{ACME_PATH, ACME_PORT};
use podium_gateway_routes::acme::{CertificateRequest, Issuer};
use podium_gateway_routes::{Cluster as _, Plan};
use podium_node_common::{events, http_client};
use podium_tls::{Proxy, TrustStore};
use podium_types::kind::resources::{NODES, SECRETS};
use podium_types::object::{self, list_at};
use podium_types::{EventRecord, ObjectKey, Severity, Step, namespace};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;

use super::store_reader::TrackingReader;
use order::RetryAfter;
use schedule::Schedule;

/// Annotation with the URL of the ACME directory that a Secret came from. A Secret without it is never overwritten.
const DIRECTORY: &str = "gateway.podium.dev/acme-directory";
/// The Secret in `kube-system` with the account's credentials.
const ACCOUNT_SECRET: &str = "gateway-acme-account";
const ACCOUNT_KEY: &str = "account.json";
const USER: &str = "controller:gateway";
/// The interval between checks for due renewals and retries, which is well below the shortest backoff.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// How long to wait for all nodes to start their gateway process. The ACME order then proceeds anyway, because the
/// server may not contact the remaining nodes.
const SELF_CHECK_TIMEOUT: Duration = Duration::from_secs(20);
const SELF_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const SELF_CHECK_CONCURRENCY: usize = 32;

pub(super) struct AcmeController {
    pub(super) pipeline: Pipeline,
    /// The API client, used to record Events.
    pub(super) client: SharedClient,
    /// The PEM bundle from `machine.certificates`.
    pub(super) extra_cas: String,
}

impl AcmeController {
    /// Obtains and renews the certificates that the latest plan requests, until the sender of `plans` is dropped.
    pub(super) async fn run(self, mut plans: watch::Receiver<Arc<Plan>>) {
        let mut schedule = Schedule::default();
        let mut unstored = attempt::Unstored::new();
        loop {
            let plan = Arc::clone(&plans.borrow_and_update());
            let leads = self.pipeline.store().standing().leads;
            let issuer = if leads { plan.issuer.as_ref() } else { None };
            let now = self.now_seconds();
            if let Some(issuer) = issuer
                && let Some((key, request)) =
                    schedule.next(issuer, &plan.certificates, |key| self.get(key), now)
            {
                unstored.retain(|key, _| plan.certificates.contains_key(key));
                let retry_after = RetryAfter::default();
                let result =
                    Box::pin(self.obtain(issuer, key, request, &mut unstored, &retry_after)).await;
                if result.is_ok() {
                    schedule.forget_advice(key);
                } else if let Some(header) = retry_after.get() {
                    schedule.postpone(key, header, self.now_seconds());
                }
                self.record_events(key, request, result).await;
                continue;
            }
            // No order is due, so ask the server when a certificate should be renewed (ACME Renewal Information).
            if let Some(issuer) = issuer
                && let Some(key) = schedule.select_for_renewal_query(&plan.certificates, now)
            {
                match Box::pin(self.ask_renewal_window(issuer, key)).await {
                    Ok(Some((window, valid_seconds))) => {
                        schedule.follow_advice(key, window, valid_seconds, now);
                    }
                    Ok(None) => {}
                    Err(error) => tracing::warn!(
                        "gateway: cannot get renewal information for {key}: {error:#}"
                    ),
                }
                continue;
            }
            tokio::select! {
                changed = plans.changed() => if changed.is_err() { return },
                () = sleep(CHECK_INTERVAL), if issuer.is_some() => {}
            }
        }
    }

    fn now_seconds(&self) -> i64 {
        self.pipeline.clock().now().wall.as_second()
    }

    /// Loads the account, or registers one if there is none for this directory.
    async fn account(&self, issuer: &Issuer, retry_after: RetryAfter) -> anyhow::Result<Account> {
        let builder = order::account_builder(
            http_client::trust(Some(&self.extra_cas)).and(&issuer.ca_bundle),
            retry_after,
        )?;
        let key = ObjectKey::new(SECRETS, namespace::SYSTEM, ACCOUNT_SECRET);
        let stored = self.managed_secret(&key, "Opaque")?;
        if let Some(stored) = stored.filter(|secret| is_from(secret, issuer)) {
            let credentials = serde_json::from_slice(&secret_data(&stored, ACCOUNT_KEY)).ok();
            let credentials =
                credentials.with_context(|| format!("{key} is invalid; delete it"))?;
            return Ok(builder.from_credentials(credentials).await?);
        }
        let email = format!("mailto:{}", issuer.email);
        let contact: &[&str] = if issuer.email.is_empty() { &[] } else { &[&email] };
        let new =
            NewAccount { contact, terms_of_service_agreed: true, only_return_existing: false };
        let (account, credentials) = builder.create(&new, issuer.directory.clone(), None).await?;
        let credentials = serde_json::to_string(&credentials)?;
        self.write_secret(issuer, &key, "Opaque", &[(ACCOUNT_KEY, &credentials)], false).await?;
        Ok(account)
    }

    /// Waits until every Ready node answers challenges for the hosts. ACME servers validate only once, and limit the
    /// rate of failures.
    async fn self_check(&self, hosts: &[&str], thumbprint: &str) -> anyhow::Result<()> {
        let client = podium_tls::http_client(TrustStore::default(), &Proxy::default());
        let client = &client.redirect(reqwest::redirect::Policy::none()).build()?;
        let expected = &format!("self-check.{thumbprint}").into_bytes();
        let check = |address: IpAddr| async move {
            let url =
                format!("http://{}{ACME_PATH}self-check", SocketAddr::new(address, ACME_PORT));
            for &host in hosts {
                let fetch =
                    || http_client::body(client.get(&url).header("host", host), expected.len());
                while !fetch().await.is_ok_and(|body| body.as_ref() == Some(expected)) {
                    sleep(SELF_CHECK_INTERVAL).await;
                }
            }
        };
        futures::stream::iter(self.node_addresses())
            .for_each_concurrent(SELF_CHECK_CONCURRENCY, check)
            .await;
        Ok(())
    }

    fn node_addresses(&self) -> Vec<IpAddr> {
        let nodes = TrackingReader::new(&self.pipeline.store().local(), None).list(&NODES, None);
        nodes.iter().filter_map(find_ready_address).collect()
    }

    fn get(&self, key: &ObjectKey) -> Option<Value> {
        TrackingReader::new(&self.pipeline.store().local(), None).get(key)
    }

    /// Returns the Secret if it exists, or an error if this controller must not overwrite it.
    fn managed_secret(&self, key: &ObjectKey, kind: &str) -> anyhow::Result<Option<Value>> {
        let secret = self.get(key);
        let is_managed = |secret: &Value| {
            secret["type"] == kind && object::annotation(secret, DIRECTORY).is_some()
        };
        ensure!(
            secret.as_ref().is_none_or(is_managed),
            "Secret {} was not created by the gateway; delete it or use another name",
            key.name
        );
        Ok(secret)
    }

    /// Creates or updates a Secret of the type `secret_type`, and annotates it with the ACME directory of `issuer`.
    async fn write_secret(
        &self,
        issuer: &Issuer,
        key: &ObjectKey,
        secret_type: &str,
        data: &[(&str, &str)],
        dry_run: bool,
    ) -> anyhow::Result<()> {
        let data: BTreeMap<_, _> =
            data.iter().map(|(key, value)| (key, STANDARD.encode(value))).collect();
        let mut secret = json!({
            "apiVersion": "v1", "kind": "Secret", "type": secret_type, "data": data,
            "metadata": {"name": key.name, "namespace": key.namespace, "annotations": {DIRECTORY: issuer.directory}},
        });
        let user = User::system(USER);
        let options = WriteOptions { dry_run, ..WriteOptions::default() };
        if let Some(existing) = self.managed_secret(key, secret_type)? {
            secret["metadata"]["uid"] = object::uid(&existing).into();
            self.pipeline
                .patch(&user, &self.pipeline.target(key)?, &Patch::Merge(secret), &options)
                .await?;
        } else {
            self.pipeline
                .create(
                    &user,
                    &self.pipeline.collection(&SECRETS, &key.namespace)?,
                    secret.into(),
                    &options,
                )
                .await?;
        }
        Ok(())
    }

    async fn write(&self, step: Step) -> Result<(), ApiError> {
        step_executor::execute_step(&self.pipeline, &User::system(USER), step).await?;
        Ok(())
    }

    /// Records the result of a certificate order as an Event on each object that requested the certificate.
    async fn record_events(
        &self,
        key: &ObjectKey,
        request: &CertificateRequest,
        result: anyhow::Result<()>,
    ) {
        let name = &key.name;
        let (severity, reason, message) = match result {
            Ok(()) => (
                Severity::Normal,
                "CertificateIssued",
                format!("stored a new certificate in Secret {name}"),
            ),
            Err(error) => (
                Severity::Warning,
                "CertificateFailed",
                format!("cannot obtain a certificate for Secret {name}: {error:#}"),
            ),
        };
        for requester in &request.requesters {
            let event = EventRecord {
                regarding: requester.clone(),
                severity,
                reason: reason.to_owned(),
                message: message[..message.floor_char_boundary(1024)].to_owned(),
                action: "Issuing",
                component: "gateway",
            };
            events::record(&self.client, &**self.pipeline.clock(), &event).await;
        }
    }
}

/// Returns a Node's InternalIP if it is Ready.
fn find_ready_address(node: &Value) -> Option<IpAddr> {
    let find = |list, kind: &str| {
        list_at(node, &["status", list]).iter().find(|entry| entry["type"] == kind)
    };
    if find("conditions", "Ready")?["status"] != "True" {
        return None;
    }
    find("addresses", "InternalIP")?["address"].as_str()?.parse().ok()
}

fn is_from(secret: &Value, issuer: &Issuer) -> bool {
    object::annotation(secret, DIRECTORY) == Some(&issuer.directory)
}

/// A missing or invalid value reads as empty. Callers reject that, or treat the setting as absent.
fn secret_data(secret: &Value, key: &str) -> Vec<u8> {
    STANDARD.decode(secret["data"][key].as_str().unwrap_or_default()).unwrap_or_default()
}

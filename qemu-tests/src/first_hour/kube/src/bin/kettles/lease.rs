//! Leader election as client-go has it: a Lease is taken from who has not written it for a while, by one's own clock.

use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::{NAME, NAMESPACE};

const TERM: Duration = Duration::from_secs(20);
/// A leader that could not renew for so long gives up, before another may begin.
const DOUBT: Duration = Duration::from_secs(15);
const AGAIN: Duration = Duration::from_secs(2);

pub struct Held {
    leases: Api<Lease>,
    me: String,
}

impl Held {
    pub async fn acquire(client: Client) -> anyhow::Result<Self> {
        let held =
            Self { leases: Api::namespaced(client, NAMESPACE), me: std::env::var("HOSTNAME")? };
        let mut seen = (None, Instant::now());
        loop {
            if let Ok(Ok(present)) = timeout(DOUBT, held.leases.get_opt(NAME)).await {
                let version = present.as_ref().and_then(|it| it.metadata.resource_version.clone());
                if version != seen.0 {
                    seen = (version.clone(), Instant::now());
                }
                let is_free = present.is_none_or(|it| held.owns(&it)) || seen.1.elapsed() > TERM;
                if is_free && held.write(version).await.is_ok() {
                    return Ok(held);
                }
            }
            sleep(AGAIN).await;
        }
    }

    /// Ends when it is lost.
    pub async fn keep(&mut self) {
        while timeout(DOUBT, self.renew()).await.is_ok() {
            sleep(AGAIN).await;
        }
    }

    async fn renew(&self) {
        let attempt = async || {
            let present = self.leases.get(NAME).await?;
            anyhow::ensure!(self.owns(&present), "it is another's");
            self.write(present.metadata.resource_version).await
        };
        while !matches!(timeout(DOUBT / 3, attempt()).await, Ok(Ok(()))) {
            sleep(AGAIN / 4).await;
        }
    }

    fn owns(&self, lease: &Lease) -> bool {
        lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_ref()) == Some(&self.me)
    }

    async fn write(&self, version: Option<String>) -> anyhow::Result<()> {
        let lease: Lease = serde_json::from_value(json!({
            "metadata": {"name": NAME, "resourceVersion": version},
            "spec": {
                "holderIdentity": self.me, "leaseDurationSeconds": TERM.as_secs(),
                "renewTime": format!("{:.6}", Timestamp::now()),
            },
        }))?;
        match version {
            None => self.leases.create(&PostParams::default(), &lease).await?,
            Some(_) => self.leases.replace(NAME, &PostParams::default(), &lease).await?,
        };
        Ok(())
    }
}

//! HTTPS load for the soak test: writers that verify their writes, a watcher per member, repeated Deployment rollouts and a hollow node.
//!
//! Names are never reused, which exposes leaks in maps keyed by name.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{bail, ensure};
use podium_std_ext::MutexExt as _;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep};

use super::cluster::{ApiEndpoint, MEMBERS};

const CHANGES_A_SECOND: u32 = 100;
/// The number of writers: enough to sustain the target rate if each waits 200 ms for every write.
const WRITERS: u32 = 20;
/// Live objects per writer, and updates per object.
const OBJECTS: u64 = 25;
const PATCHES: u64 = 3;
/// Timeout before trying another member.
const ATTEMPT: Duration = Duration::from_secs(2);
/// Total timeout for a request, after which the run fails.
const LIMIT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(100);
const ROLLOUT: Duration = Duration::from_secs(15);
const REPLICAS: u64 = 6;
const CORE: &str = "/api/v1/namespaces/default";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

pub(crate) struct Load {
    doors: watch::Receiver<Vec<ApiEndpoint>>,
    /// Write latencies since the last sample, including retries.
    waits: Mutex<Vec<Duration>>,
    changes: AtomicU64,
    events: AtomicU64,
    pods: AtomicU64,
}

impl Load {
    pub(crate) fn new(doors: watch::Receiver<Vec<ApiEndpoint>>) -> Self {
        let (waits, changes, events, pods) = Default::default();
        Self { doors, waits, changes, events, pods }
    }

    /// Creates the permanent objects and starts the clients, which exit only on error.
    pub(crate) async fn begin(self: &Arc<Self>) -> anyhow::Result<JoinSet<anyhow::Result<()>>> {
        for (path, object) in furniture() {
            let begun = Instant::now();
            loop {
                match self.call(0, Method::POST, &path, &object).await? {
                    (201 | 409, _) => break,
                    // The namespace exists only after a leader has created it.
                    (_, answer) => ensure!(begun.elapsed() < LIMIT, "{path}: {answer}"),
                }
                sleep(PAUSE).await;
            }
        }
        let room = json!({"cpu": "8", "memory": "8Gi", "pods": "110"});
        let said =
            json!({"status": {"capacity": room, "allocatable": room, "conditions": ready()}});
        let (status, answer) =
            self.call(0, Method::PATCH, "/api/v1/nodes/hollow/status", &said).await?;
        ensure!(status == 200, "{answer}");
        let mut clients = JoinSet::new();
        for writer in 0..WRITERS {
            clients.spawn(Arc::clone(self).write(writer));
        }
        for member in 0..MEMBERS {
            clients.spawn(Arc::clone(self).watch(member));
        }
        clients.spawn(Arc::clone(self).roll_out());
        clients.spawn(Arc::clone(self).be_a_node());
        Ok(clients)
    }

    /// Takes the recorded latencies, sorted.
    pub(crate) fn take_waits(&self) -> Vec<Duration> {
        let mut waits = std::mem::take(&mut *self.waits.lock_unpoisoned());
        waits.sort_unstable();
        waits
    }

    /// Checks that all clients made enough progress during `span`.
    pub(crate) fn judge(&self, span: Duration) -> anyhow::Result<()> {
        let [changes, events, pods] =
            [&self.changes, &self.events, &self.pods].map(|it| it.load(Ordering::Relaxed));
        let rate = changes as f64 / span.as_secs_f64();
        println!(
            "{changes} changes, {rate:.1} a second, none lost; {events} events watched; {pods} pods run"
        );
        ensure!(rate >= 0.9 * f64::from(CHANGES_A_SECOND), "the cluster has not kept the pace");
        ensure!(events >= changes, "the watchers have not been told");
        let due = span.as_secs() / ROLLOUT.as_secs() * REPLICAS;
        ensure!(pods >= due / 2, "{due} pods were to run");
        Ok(())
    }

    fn request(&self, member: usize, method: Method, path: &str) -> reqwest::RequestBuilder {
        let ApiEndpoint { client, address } = self.doors.borrow()[member % MEMBERS].clone();
        client.request(method, format!("https://{address}{path}"))
    }

    /// Tries the members in turn until one gives a non-transient response.
    async fn call(
        &self,
        mut member: usize,
        method: Method,
        path: &str,
        body: &Value,
    ) -> anyhow::Result<(u16, Value)> {
        let form = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let (body, begun) =
            (if body.is_null() { String::new() } else { body.to_string() }, Instant::now());
        loop {
            let request = self.request(member, method.clone(), path).timeout(ATTEMPT);
            let attempt = async {
                let answer = request.header("content-type", form).body(body.clone()).send().await?;
                anyhow::Ok((
                    answer.status().as_u16(),
                    serde_json::from_slice(&answer.bytes().await?)?,
                ))
            };
            match attempt.await {
                Ok((status, answer)) if status < 500 && status != 429 => {
                    return Ok((status, answer));
                }
                last if begun.elapsed() > LIMIT => bail!("{method} {path} for {LIMIT:?}: {last:?}"),
                _ => member += 1,
            }
            sleep(PAUSE).await;
        }
    }

    async fn write(self: Arc<Self>, writer: u32) -> anyhow::Result<()> {
        let (kind, resource, field) = if writer.is_multiple_of(4) {
            ("Secret", "secrets", "stringData")
        } else {
            ("ConfigMap", "configmaps", "data")
        };
        let (all, member) = (format!("{CORE}/{resource}"), writer as usize);
        sleep(Duration::from_secs(1) * writer / CHANGES_A_SECOND).await;
        // Catch up on ticks that a fault delayed.
        let (mut ticks, mut count) =
            (interval(Duration::from_secs(1) * WRITERS / CHANGES_A_SECOND), 0);
        loop {
            ticks.tick().await;
            let (round, begun) = (count / OBJECTS, Instant::now());
            let name = format!("w{writer}-{}-{}", count % OBJECTS, round / (PATCHES + 2));
            let (stage, one) = (round % (PATCHES + 2), format!("{all}/{name}"));
            let object = json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name},
                field: {format!("stage-{stage}"): "x".repeat(400)}});
            let (status, answer) = match stage {
                0 => self.call(member, Method::POST, &all, &object).await?,
                1..=PATCHES => self.call(member, Method::PATCH, &one, &object).await?,
                _ => self.call(member, Method::DELETE, &one, &Value::Null).await?,
            };
            // An attempt with a lost response may have created or deleted the object.
            let is_right = match stage {
                0 => matches!(status, 201 | 409),
                1..=PATCHES => {
                    answer["data"].as_object().is_some_and(|it| it.len() as u64 == stage + 1)
                }
                _ => matches!(status, 200 | 404),
            };
            ensure!(is_right, "change {stage} of {one} does not find those before it: {answer}");
            self.waits.lock_unpoisoned().push(begun.elapsed());
            self.changes.fetch_add(1, Ordering::Relaxed);
            count += 1;
        }
    }

    /// Watches a member, reconnecting after timeouts and faults.
    async fn watch(self: Arc<Self>, member: usize) -> anyhow::Result<()> {
        let path = format!("{CORE}/configmaps?watch=true&timeoutSeconds=20");
        loop {
            if let Ok(mut answer) =
                self.request(member, Method::GET, &path).timeout(LIMIT).send().await
            {
                while let Ok(Some(bytes)) = answer.chunk().await {
                    let lines = bytes.iter().filter(|byte| **byte == b'\n').count();
                    self.events.fetch_add(lines as u64, Ordering::Relaxed);
                }
            }
            sleep(PAUSE).await;
        }
    }

    async fn roll_out(self: Arc<Self>) -> anyhow::Result<()> {
        let (mut ticks, mut version) = (interval(ROLLOUT), 0);
        loop {
            ticks.tick().await;
            version += 1;
            let template = json!({"metadata": {"annotations": {"version": version.to_string()}}});
            let (path, patch) =
                (format!("{DEPLOYMENTS}/web"), json!({"spec": {"template": template}}));
            let (status, answer) = self.call(version, Method::PATCH, &path, &patch).await?;
            ensure!(status == 200, "{answer}");
        }
    }

    /// Acts as a hollow node. Rejected updates are retried at the next poll.
    async fn be_a_node(self: Arc<Self>) -> anyhow::Result<()> {
        loop {
            sleep(Duration::from_millis(500)).await;
            let (_, pods) =
                self.call(0, Method::GET, &format!("{CORE}/pods"), &Value::Null).await?;
            for pod in pods["items"].as_array().into_iter().flatten() {
                let path =
                    format!("{CORE}/pods/{}", pod["metadata"]["name"].as_str().unwrap_or_default());
                if pod["metadata"]["deletionTimestamp"].is_string() {
                    self.call(
                        0,
                        Method::DELETE,
                        &format!("{path}?gracePeriodSeconds=0"),
                        &Value::Null,
                    )
                    .await?;
                } else if pod["spec"]["nodeName"].is_string() && pod["status"]["phase"] != "Running"
                {
                    let running = running(self.pods.load(Ordering::Relaxed));
                    let (status, _) =
                        self.call(0, Method::PATCH, &format!("{path}/status"), &running).await?;
                    self.pods.fetch_add(u64::from(status == 200), Ordering::Relaxed);
                }
            }
        }
    }
}

fn ready() -> Value {
    json!([{"type": "Ready", "status": "True", "lastTransitionTime": format!("{:.0}", jiff::Timestamp::now())}])
}

fn running(number: u64) -> Value {
    let address = format!("10.244.0.{}", 2 + number % 250);
    json!({"status": {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "conditions": ready()}})
}

fn furniture() -> [(String, Value); 3] {
    let labels = json!({"app": "web"});
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "hollow"}});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
        "spec": {"selector": labels, "ports": [{"port": 80}]}});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "web"}]}});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {"replicas": REPLICAS, "selector": {"matchLabels": labels}, "template": template}});
    [
        ("/api/v1/nodes".to_owned(), node),
        (format!("{CORE}/services"), service),
        (DEPLOYMENTS.to_owned(), deployment),
    ]
}

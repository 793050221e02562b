//! Availability check under hostile load: other clients may slow down, but nothing may fail.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_client::https::Session;
use serde_json::{Value, json};

use super::Rig;

/// Duration of the hostile load.
const ATTACK: Duration = Duration::from_secs(10);
/// Duration of the baseline measurement.
const BASELINE: Duration = Duration::from_secs(5);
/// Request timeout.
const LIMIT: Duration = Duration::from_secs(30);

impl Rig {
    /// Starts a hostile load with a deadline, and prints a normal client's p99 latency beside its baseline. Fails if that client gets an
    /// error, a `node` process exits, a Node becomes NotReady, or a container in the default namespace changes.
    pub fn stays_available_under<Attack>(
        &mut self,
        start: impl FnOnce(&mut Self, Instant) -> anyhow::Result<Attack>,
    ) -> anyhow::Result<Attack> {
        self.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: busy}}")?;
        let before = self.lives()?;
        // Connect first: all test clients share one source address, whose unauthenticated connection slots the load may fill.
        let mut session = self.cluster.api()?.session_within(LIMIT)?;
        let (calm, _) = another_user(&mut session, BASELINE)?;
        let attack = start(self, Instant::now() + ATTACK)?;
        let (busy, answers) = another_user(&mut session, ATTACK)?;
        println!(
            "another user's p99: {:.0} ms, {:.0} ms when it is calm: {:.1} times; {answers} answers",
            busy.as_secs_f64() * 1e3,
            calm.as_secs_f64() * 1e3,
            busy.as_secs_f64() / calm.as_secs_f64()
        );
        let after = self.lives()?;
        ensure!(before == after, "{before:#?}\nbecame\n{after:#?}");
        Ok(attack)
    }

    /// Captures `node` exit counts, Node Ready transition times and running containers.
    fn lives(&mut self) -> anyhow::Result<Vec<String>> {
        let mut lives = Vec::new();
        for machine in self.cluster.on() {
            let ends = self.console(machine).matches("the node ended").count();
            lives.push(format!("machine {machine}: {ends} ends"));
        }
        for node in self.list("/api/v1/nodes")? {
            let conditions = node["status"]["conditions"].as_array().context("no conditions")?;
            let ready = conditions.iter().find(|it| it["type"] == "Ready").context("not Ready")?;
            let (name, since) = (&node["metadata"]["name"], &ready["lastTransitionTime"]);
            lives.push(format!("{name}: {} since {since}", ready["status"]));
        }
        for pod in self.list("/api/v1/namespaces/default/pods")? {
            // Skip terminating pods.
            if pod["metadata"]["deletionTimestamp"].is_null() {
                let (name, container) =
                    (&pod["metadata"]["name"], &pod["status"]["containerStatuses"][0]);
                let (id, ready) = (&container["containerID"], &container["ready"]);
                lives.push(format!("{name}: {id}, ready: {ready}"));
            }
        }
        Ok(lives)
    }
}

/// Writes and reads for `time`, and returns the p99 latency and the request count.
fn another_user(session: &mut Session, time: Duration) -> anyhow::Result<(Duration, usize)> {
    let path = "/api/v1/namespaces/default/configmaps/busy";
    let (started, mut took) = (Instant::now(), Vec::new());
    while started.elapsed() < time {
        let body = json!({"data": {"round": took.len().to_string()}, "metadata": {"name": "busy"}});
        for (method, body) in [("PUT", &body), ("GET", &Value::Null)] {
            let asked = Instant::now();
            session.request(method, path, body)?.json().context("another user is refused")?;
            took.push(asked.elapsed());
        }
    }
    took.sort_unstable();
    let slow = took.get(took.len() * 99 / 100).copied().context("nothing was answered")?;
    Ok((slow, took.len()))
}

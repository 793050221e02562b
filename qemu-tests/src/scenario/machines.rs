//! Helpers for multi-node tests: node roles, readiness and console output.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use podium_client::conditions::is_ready;
use podium_local_cluster::console::tail;
use podium_local_cluster::links::{machine_name, parse_machine};
use serde_json::Value;

use super::Rig;
use crate::tools::Tool;

/// More console lines than any scenario produces.
const CONSOLE_LINES: usize = 100_000;

impl Rig {
    /// Returns a kubectl for one machine's API server.
    pub fn kubectl_of(&mut self, machine: u16) -> anyhow::Result<Tool> {
        let kubeconfig = self.cluster.write_kubeconfig_of(machine)?;
        Tool::kubectl(&self.cluster.layout().cache(), 37, &kubeconfig)
    }

    /// Returns the items of the API list at `path`.
    pub fn list(&mut self, path: &str) -> anyhow::Result<Vec<Value>> {
        let mut answer = self.cluster.api()?.get(path)?.json()?;
        let items = answer["items"].as_array_mut().context("a list without items")?;
        Ok(std::mem::take(items))
    }

    /// Returns the names of the Ready nodes.
    pub fn ready_nodes(&mut self) -> anyhow::Result<BTreeSet<String>> {
        let nodes = self.list("/api/v1/nodes")?;
        Ok(nodes.iter().filter(|node| is_ready(node)).map(name).collect())
    }

    /// Waits until exactly these machines are Ready.
    pub fn wait_for_ready(&mut self, machines: &[u16]) -> anyhow::Result<()> {
        let wanted: BTreeSet<String> = machines.iter().copied().map(machine_name).collect();
        self.until(&format!("exactly {wanted:?} to be Ready"), |rig| {
            Ok((rig.ready_nodes()? == wanted).then_some(()))
        })
    }

    /// Waits until each of these machines serves the API and is Ready. Readiness alone is not enough, because a Node stays Ready for a
    /// while after it fails.
    pub fn wait_for_answers(&mut self, machines: &[u16]) -> anyhow::Result<()> {
        for machine in machines {
            self.until(&format!("{} to answer", machine_name(*machine)), |rig| {
                let api = rig.cluster.api_of(*machine)?;
                api.get("/api/v1/namespaces/default")?.json().map(Some)
            })?;
        }
        self.wait_for_ready(machines)
    }

    /// Returns the names of the voters.
    pub fn voters(&mut self) -> anyhow::Result<BTreeSet<String>> {
        let machines = self.list("/apis/podium.dev/v1/machines")?;
        let votes = |it: &&Value| it.pointer("/status/voter") == Some(&Value::Bool(true));
        Ok(machines.iter().filter(votes).map(name).collect())
    }

    /// Waits for a leader and returns its index.
    pub fn leader(&mut self) -> anyhow::Result<u16> {
        self.until("a leader", |rig| {
            let path = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/podium-leader";
            let lease = rig.cluster.api()?.get(path)?.json()?;
            let holder = lease.pointer("/spec/holderIdentity").and_then(Value::as_str);
            holder.map(parse_machine).transpose()
        })
    }

    /// Returns the machine to which a pod in the default namespace is bound.
    pub fn machine_of(&mut self, pod: &str) -> anyhow::Result<u16> {
        let path = format!("/api/v1/namespaces/default/pods/{pod}");
        let pod = self.cluster.api()?.get(&path)?.json()?;
        let node = pod.pointer("/spec/nodeName").and_then(Value::as_str);
        parse_machine(node.context("the pod is on no node")?)
    }

    /// Returns the host's PID of a native machine's `node` process.
    pub fn node_process(&mut self, machine: u16) -> anyhow::Result<u32> {
        let init = self.cluster.machine(machine).process_id().context("the machine is off")?;
        let is_node = |pid: &u32| {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            status.starts_with("Name:\tnode\n") && status.contains(&format!("\nPPid:\t{init}\n"))
        };
        let mut all = std::fs::read_dir("/proc")?
            .filter_map(|it| it.ok()?.file_name().to_str()?.parse().ok());
        all.find(is_node).context("the machine has no node process")
    }

    /// Returns a machine's console output since its last power-on.
    pub fn console(&mut self, machine: u16) -> String {
        tail(&self.cluster.machine(machine).console(), CONSOLE_LINES)
    }

    /// Waits for a console line that contains all of `words`, and returns it.
    pub fn wait_for_line(&mut self, machine: u16, words: &[&str]) -> anyhow::Result<String> {
        let what = format!("{} to print a line with {words:?}", machine_name(machine));
        self.until(&what, |rig| {
            let console = rig.console(machine);
            let line = console.lines().rev().find(|line| words.iter().all(|it| line.contains(it)));
            Ok(line.map(str::to_owned))
        })
    }

    /// Checks repeatedly that `holds` succeeds for the whole of `time`.
    pub fn throughout(
        &mut self,
        time: Duration,
        mut holds: impl FnMut(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let until = Instant::now() + time;
        while Instant::now() < until {
            holds(self)?;
            std::thread::park_timeout(Duration::from_millis(500));
        }
        Ok(())
    }

    /// Cuts the power of all machines as simultaneously as possible.
    pub fn cut_all_power(&mut self) -> anyhow::Result<()> {
        // Pause first, so that no machine observes another's failure.
        let on = self.cluster.on();
        for index in &on {
            self.cluster.machine(*index).pause()?;
        }
        for index in on {
            self.cluster.machine(index).cut_power()?;
        }
        Ok(())
    }

    /// Sends an inline command to Redis at `host` from the pod `client`, and returns the reply.
    pub fn redis(&self, host: &str, command: &str) -> anyhow::Result<String> {
        let script = format!("printf '{command}\\r\\n' | nc -w 3 {host} 6379");
        let answer = self.exec(&["sh", "-c", &script])?.replace('\r', "");
        ensure!(!answer.is_empty(), "no answer to {command}");
        Ok(answer.trim_end().to_owned())
    }

    /// Waits up to `limit` until Redis responds, and returns the elapsed time.
    pub fn wait_for_redis(&self, host: &str, limit: Duration) -> anyhow::Result<Duration> {
        let started = Instant::now();
        loop {
            match self.redis(host, "PING") {
                Ok(answer) if answer == "+PONG" => return Ok(started.elapsed()),
                other if started.elapsed() > limit => {
                    bail!("Redis does not answer after {limit:?}: {other:?}");
                }
                _ => std::thread::park_timeout(Duration::from_millis(200)),
            }
        }
    }
}

/// The name in an object's metadata.
pub(super) fn name(object: &Value) -> String {
    object.pointer("/metadata/name").and_then(Value::as_str).unwrap_or_default().to_owned()
}

//! Test helpers for voter replacement and quorum recovery.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::ensure;
use podium_client::https::HttpResponse;
use podium_init::recovery::{LOST_PARAMETER, PATH, QuorumReport};
use podium_local_cluster::fault::Fault;
use podium_local_cluster::links::machine_name;
use serde_json::{Value, json};

use super::Rig;
use super::machines::name;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Time allowed from the recovery command to the first write, on real hardware.
const WRITABLE: Duration = Duration::from_secs(30);

/// Request timeout. A node may restart during a request.
const ANSWER: Duration = Duration::from_secs(60);

impl Rig {
    /// Sends a ConfigMap creation request to one machine.
    pub fn create(&mut self, machine: u16, name: &str) -> anyhow::Result<HttpResponse> {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
        self.cluster.api_of(machine)?.session_within(ANSWER)?.request("POST", MAPS, &map)
    }

    /// Creates a ConfigMap through one machine and returns whether it exists. An earlier attempt with a lost response may have created it.
    pub fn write(&mut self, machine: u16, name: &str) -> anyhow::Result<bool> {
        Ok([201, 409].contains(&self.create(machine, name)?.status))
    }

    /// Lists the ConfigMap names through one machine.
    pub fn written(&mut self, machine: u16) -> anyhow::Result<BTreeSet<String>> {
        let list = self.cluster.api_of(machine)?.get(MAPS)?.json()?;
        Ok(list["items"].as_array().into_iter().flatten().map(name).collect())
    }

    /// Removes a powered-off machine from the cluster and replaces it with a blank one.
    pub fn replace(&mut self, machine: u16) -> anyhow::Result<()> {
        let name = machine_name(machine);
        self.cluster.inject(&Fault::ReplaceDisk(machine))?;
        let (node, object) = (format!("node/{name}"), format!("machine/{name}"));
        // kubectl may reach a voter that is about to restart after a recovery.
        self.until(&format!("{name} to be forgotten"), |rig| {
            rig.kubectl.run(&["delete", "--ignore-not-found", &node, &object]).map(Some)
        })?;
        // Removing the machine revoked the token on its lost disk. This is the equivalent of `podium token renew founding`.
        let open = r#"{"spec": {"revoked": null}}"#;
        self.until("the config's token to count again", |rig| {
            rig.kubectl
                .run(&["patch", "jointoken", "founding", "--type=merge", "-p", open])
                .map(Some)
        })?;
        self.cluster.inject(&Fault::PowerOn(machine))
    }

    /// Promotes a machine to voter once it has joined.
    pub fn promote(&mut self, machine: u16) -> anyhow::Result<()> {
        let (name, word) = (machine_name(machine), r#"{"spec": {"voting": "Preferred"}}"#);
        self.until(&format!("{name} to join"), |rig| {
            rig.kubectl.run(&["patch", "machine", &name, "--type=merge", "--patch", word]).map(Some)
        })?;
        Ok(())
    }

    /// Waits until exactly these machines are voters.
    pub fn wait_for_voters(&mut self, machines: &[u16]) -> anyhow::Result<()> {
        let wanted: BTreeSet<String> = machines.iter().copied().map(machine_name).collect();
        self.until(&format!("exactly {wanted:?} to vote"), |rig| {
            Ok((rig.voters()? == wanted).then_some(()))
        })
    }

    /// Recovers from quorum loss on one of these machines, as `podium recover` does, and returns that machine.
    pub fn recover(&mut self, left: &[u16]) -> anyhow::Result<u16> {
        let (survivor, survey) = self.until("a machine that may go on", |rig| {
            for machine in left {
                let survey = rig.cluster.api_of(*machine)?.get(PATH)?.json()?;
                let survey: QuorumReport = serde_json::from_value(survey)?;
                if survey.obstacle().is_none() {
                    return Ok(Some((*machine, survey)));
                }
            }
            Ok(None)
        })?;
        let lost = survey.missing.join(",");
        let (path, begun) = (format!("{PATH}?{LOST_PARAMETER}={lost}"), Instant::now());
        let mut session = self.cluster.api_of(survivor)?.session()?;
        session.request("POST", &path, &Value::Null)?.json()?;
        let first = format!("without-{}", survey.missing.join("-"));
        self.until("a write", |rig| Ok(rig.write(survivor, &first)?.then_some(())))?;
        let (took, factor) = (begun.elapsed(), self.cluster.accelerator().0.timings_factor());
        println!(
            "{} goes on without {lost}: writable after {:.1}s (timings.factor {factor})",
            machine_name(survivor),
            took.as_secs_f64()
        );
        let limit = self.cluster.scale_timeout(WRITABLE);
        ensure!(took <= limit, "that is more than {limit:?}");
        Ok(survivor)
    }
}

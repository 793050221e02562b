//! The owner of a life. It knows which of its machines exist and which are lost, and otherwise only what the CLI prints.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use podium_init::config::document::Document;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::links::machine_name;
use podium_qemu_tests::scenario::{Rig, WAIT_TIMEOUT, podium};
use serde_json::Value;

use super::application::{self, CLAIM, Data, Writer};
use crate::s3_server::Bucket;

/// How long `podium why` may be quiet about a fault, with a timing factor of 1. It covers the detection of a dead machine.
const DETECTION_TIME: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

pub(super) struct Owner {
    pub(super) rig: Rig,
    /// The machines that belong to the cluster and run, the oldest first.
    pub(super) machines: Vec<u16>,
    /// The machines that are off for good, and that the cluster still lists.
    pub(super) lost: BTreeSet<u16>,
    pub(super) data: Data,
    pub(super) writer: Writer,
    /// The test's additions to every config: the registry, the timings and the overlay.
    rig_config: Document,
    pub(super) bucket: Option<Bucket>,
    /// The cluster's prefix in the bucket.
    pub(super) prefix: String,
    /// The source and the flags that name the owner's last backup.
    pub(super) last_backup: String,
}

/// The result of a command.
pub(super) struct Reply {
    pub(super) is_success: bool,
    pub(super) stdout: String,
    /// The standard output and error.
    pub(super) text: String,
}

impl Owner {
    /// Runs `podium cluster new`, boots one machine and deploys the application.
    pub(super) fn start(options: &ClusterOptions, has_bucket: bool) -> anyhow::Result<Self> {
        let mut options = options.clone();
        let bucket = has_bucket.then(|| Bucket::start(&mut options));
        let directory = options.layout.cluster();
        let name = options.layout.name();
        podium(&[
            "cluster",
            "new",
            "--unsigned-upgrades",
            "--name",
            name,
            "--out",
            &directory.to_string_lossy(),
        ])?;
        // The rig writes its own config in this place.
        fs::rename(directory.join("machine.yaml"), directory.join("first.yaml"))?;
        let join_only = (0..options.machines).collect();
        let rig = Rig::prepare(&ClusterOptions { expect: Some(1), join_only, ..options.clone() })?;
        let rig_config =
            Document::from_yaml(&fs::read_to_string(options.layout.machine_config())?)?;
        let writer = Writer::start(&rig)?;
        let (machines, lost, data) = (Vec::new(), BTreeSet::new(), Data::default());
        let mut owner = Self {
            rig,
            machines,
            lost,
            data,
            writer,
            rig_config,
            bucket,
            prefix: "first".to_owned(),
            last_backup: String::new(),
        };
        owner.install(0, Document::from_yaml(&fs::read_to_string(owner.file("first.yaml"))?)?)?;
        owner.rig.wait_ready()?;
        owner.rig.until("the application", |rig| rig.apply(application::MANIFEST).map(Some))?;
        application::write_history(&owner.rig)?;
        owner.set_up_backups()?;
        Ok(owner)
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.rig.cluster.layout().cluster().join(name)
    }

    /// Boots a machine with a blank disk and this config.
    pub(super) fn install(&mut self, machine: u16, mut config: Document) -> anyhow::Result<()> {
        let Document { registries, timings, cluster, .. } = self.rig_config.clone();
        (config.registries, config.timings) = (registries, timings);
        (config.cluster.overlay, config.cluster.peers) = (cluster.overlay, cluster.peers);
        let vm = self.rig.cluster.machine(machine);
        fs::write(&vm.options().config, config.to_yaml()?)?;
        vm.blank_disk()?;
        vm.power_on()?;
        self.lost.remove(&machine);
        self.machines.push(machine);
        Ok(())
    }

    /// Runs a command line with the addresses of the running machines.
    pub(super) fn ask(&self, line: &str) -> anyhow::Result<Reply> {
        let addresses =
            self.machines.iter().map(|it| self.rig.cluster.api_address(*it).to_string());
        self.ask_at(&addresses.collect::<Vec<_>>().join(","), line)
    }

    fn ask_at(&self, endpoint: &str, line: &str) -> anyhow::Result<Reply> {
        let mut command = Command::new(std::env::var_os("PODIUM").context("PODIUM is not set")?);
        command.args(line.split_whitespace()).env_remove("KUBECONFIG").env("HOME", self.file(""));
        command.arg("--credentials").arg(self.file(""));
        if !line.contains("--endpoint") {
            command.args(["--endpoint", endpoint]);
        }
        let output = command.current_dir(self.file("")).output()?;
        let stdout = String::from_utf8(output.stdout)?;
        let text = format!("{}{stdout}", String::from_utf8_lossy(&output.stderr));
        Ok(Reply { is_success: output.status.success(), stdout, text })
    }

    /// Runs a command that must succeed.
    pub(super) fn run(&self, line: &str) -> anyhow::Result<Reply> {
        let reply = self.ask(line)?;
        ensure!(reply.is_success, "podium {line}: {}", reply.text);
        Ok(reply)
    }

    /// Accepts the loss of all that the last backup lacks.
    pub(super) fn give_up_newer_data(&mut self) {
        self.writer.forget();
        self.data.acknowledged.clone_from(&self.data.backed_up);
    }

    pub(super) fn check_data(&mut self) -> anyhow::Result<()> {
        self.writer.acknowledge_into(&mut self.data);
        for path in ["/data/log", "/wal/log"] {
            let script = format!("touch {path}; cat {path}");
            let file = self
                .rig
                .until("the file", |rig| application::exec(&rig.kubectl, &script).map(Some))?;
            self.data.check(&file).context(path)?;
        }
        Ok(())
    }

    /// Follows the advice of `podium why` until it is quiet. Fails if it stays quiet although something is wrong.
    pub(super) fn settle(&mut self) -> anyhow::Result<()> {
        let started = Instant::now();
        let mut quiet_since = Instant::now();
        let mut last = String::new();
        while started.elapsed() < WAIT_TIMEOUT {
            match self.read_advice()? {
                Some(advice) if advice.is_empty() => {
                    let Err(fault) = self.check_cluster() else { return Ok(()) };
                    let is_overdue =
                        quiet_since.elapsed() > DETECTION_TIME * self.read_timing_factor();
                    ensure!(!is_overdue, "`podium why` is quiet, but {fault:#}");
                }
                Some(advice) => {
                    last = self.follow(&advice)?.unwrap_or(advice);
                    quiet_since = Instant::now();
                }
                None => quiet_since = Instant::now(),
            }
            std::thread::park_timeout(POLL_INTERVAL);
        }
        bail!("the advice of `podium why` has not made it quiet: {last}")
    }

    fn read_timing_factor(&self) -> u32 {
        self.rig_config.timings.as_ref().and_then(|timings| timings.factor).unwrap_or(1)
    }

    /// Returns the causes and remedies of all problems, or `None` if no machine responds.
    pub(super) fn read_advice(&self) -> anyhow::Result<Option<String>> {
        let reply = self.ask("why --output json")?;
        let Ok(report) = serde_json::from_str::<Value>(&reply.stdout) else { return Ok(None) };
        let troubles = report["troubles"].as_array().context("no troubles")?;
        let parts = troubles.iter().flat_map(|trouble| [&trouble["cause"], &trouble["next"]]);
        Ok(Some(parts.filter_map(Value::as_str).collect::<Vec<_>>().join("\n")))
    }

    /// Runs the first printed command that fits what the owner knows. Returns the error of one that fails.
    fn follow(&mut self, advice: &str) -> anyhow::Result<Option<String>> {
        let mut commands = list_commands(advice);
        // The applications come back before the machine is given up.
        commands.sort_by_key(|command| !command.contains("--lost-machine"));
        for command in commands {
            let is_lost = |name: &str| self.lost.iter().any(|it| machine_name(*it) == name);
            let reply = match command.split(' ').collect::<Vec<_>>()[..] {
                ["cluster", "recover"] if !self.lost.is_empty() => {
                    let reply = self.recover()?;
                    if reply.is_success {
                        self.expect_no_traffic_to_lost()?;
                    }
                    reply
                }
                ["backup", "restore", _, "--lost-machine", names]
                    if names.split(',').any(is_lost) || self.lost.is_empty() =>
                {
                    self.restore_as_advised(command)?
                }
                ["backup", "now"] if self.lost.is_empty() => self.ask(command)?,
                ["volume", "move", .., "--to-class", "local"] if self.lost.is_empty() => {
                    self.ask(&format!("{command} --yes"))?
                }
                ["machine", "remove", name, "--powered-off"] if is_lost(name) => {
                    self.remove_lost(command)?
                }
                ["volume", "accept-loss", name, ..] => match self.accept_loss(name)? {
                    Some(reply) => reply,
                    None => continue,
                },
                ["backup", "restore", .., "--replace"] if self.lost.is_empty() => {
                    self.restore_as_advised(command)?
                }
                _ => continue,
            };
            println!(
                "  podium {command}: {}",
                if reply.is_success { "done" } else { reply.text.trim() }
            );
            return Ok((!reply.is_success).then_some(reply.text));
        }
        Ok(None)
    }

    /// Runs `podium cluster recover` on each machine, until one prints the command to run.
    pub(super) fn recover(&mut self) -> anyhow::Result<Reply> {
        let mut refusal = None;
        for machine in self.machines.clone() {
            let endpoint = self.rig.cluster.api_address(machine).to_string();
            let report = self.ask_at(&endpoint, "cluster recover")?;
            let is_command = |line: &&str| line.starts_with("    podium cluster recover");
            let Some(line) = report.stdout.lines().find(is_command) else {
                refusal = Some(report);
                continue;
            };
            return self.ask(&format!("{} --yes", line.trim().trim_start_matches("podium ")));
        }
        refusal.context("no machine is left")
    }

    /// An owner may hope to repair the machines that a recovery has left out. Until then they must get no requests.
    fn expect_no_traffic_to_lost(&mut self) -> anyhow::Result<()> {
        let lost: Vec<String> = self.lost.iter().copied().map(machine_name).collect();
        self.rig.until("the Service to drop the pods of the lost machines", |rig| {
            let slices = rig.list("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices")?;
            let mut endpoints =
                slices.iter().filter_map(|slice| slice["endpoints"].as_array()).flatten();
            let is_stale = |it: &Value| {
                it["conditions"]["ready"] == true && lost.iter().any(|name| it["nodeName"] == *name)
            };
            Ok((!endpoints.any(is_stale)).then_some(()))
        })
    }

    /// Keeps the replica of a running machine, if one has it.
    fn accept_loss(&self, volume: &str) -> anyhow::Result<Option<Reply>> {
        for name in self.machines.iter().copied().map(machine_name) {
            // Each write has reached all replicas, so the owner loses none.
            let reply = self.ask(&format!("volume accept-loss {volume} --keep {name} --yes"))?;
            if reply.is_success {
                return Ok(Some(reply));
            }
        }
        Ok(None)
    }

    fn remove_lost(&mut self, command: &str) -> anyhow::Result<Reply> {
        let mut reply = self.ask(&format!("{command} --yes"))?;
        if !reply.is_success && reply.text.contains("--discard-volumes") {
            self.accept_if_named(&reply.text);
            reply = self.ask(&format!("{command} --yes --discard-volumes"))?;
        }
        if reply.is_success {
            self.lost
                .retain(|machine| !command.split(' ').any(|word| word == machine_name(*machine)));
        }
        Ok(reply)
    }

    /// Gives up the newest data if a confirmation says that the volume is lost.
    pub(super) fn accept_if_named(&mut self, confirmation: &str) {
        let names_volume = |line: &str| line.contains("has the only") && line.contains(CLAIM);
        if confirmation.lines().any(names_volume) {
            self.give_up_newer_data();
        }
    }

    /// Returns each machine's name, role and readiness.
    pub(super) fn read_roles(&self) -> anyhow::Result<Vec<Value>> {
        let mut report: Value =
            serde_json::from_str(&self.run("cluster voters --output json")?.stdout)?;
        Ok(std::mem::take(report["machines"].as_array_mut().context("no machines")?))
    }

    /// Checks that the cluster has exactly the owner's machines, as much redundancy as they allow, and a working
    /// application.
    fn check_cluster(&self) -> anyhow::Result<()> {
        let roles = self.read_roles()?;
        let listed: BTreeSet<String> =
            roles.iter().filter_map(|row| row["name"].as_str().map(str::to_owned)).collect();
        let owned: BTreeSet<String> = self.machines.iter().copied().map(machine_name).collect();
        ensure!(listed == owned, "the cluster has {listed:?}, and the owner {owned:?}");
        ensure!(roles.iter().all(|row| row["ready"] == true), "a machine is not Ready: {roles:?}");
        let count = |names: &[&str]| {
            roles.iter().filter(|row| names.iter().any(|name| row["role"] == *name)).count()
        };
        let (voters, learners) = (count(&["leader", "voter"]), count(&["learner"]));
        let is_whole = match owned.len() {
            1 | 2 => voters + learners == owned.len(),
            _ => voters == 3 && learners == 0,
        };
        ensure!(is_whole, "redundancy is not whole: {roles:?}");
        application::check(&self.rig)
    }
}

/// Lists the arguments of the `podium` commands that a message quotes.
pub(super) fn list_commands(message: &str) -> Vec<&str> {
    let quoted = message.split('`').skip(1).step_by(2);
    quoted.filter_map(|command| command.strip_prefix("podium ")).collect()
}

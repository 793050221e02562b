//! The owner's backups: to a file or through a BackupPlan, their restores, and a cluster that is built again from them.

use std::fs;

use anyhow::{Context as _, ensure};
use podium_init::config::document::Document;
use serde_json::{Value, json};

use super::owner::{Owner, Reply};
use crate::s3_server::Bucket;

const PLAN: &str = "backupplan/cluster";

impl Owner {
    pub(super) fn set_up_backups(&mut self) -> anyhow::Result<()> {
        self.run("backup key backup.key")?;
        if self.bucket.is_some() {
            self.rig
                .apply(&Bucket::build_plan(json!({"keep": 1, "s3": {"prefix": self.prefix}})))?;
        }
        Ok(())
    }

    pub(super) fn back_up(&mut self) -> anyhow::Result<()> {
        self.writer.acknowledge_into(&mut self.data);
        self.last_backup = match &self.bucket {
            Some(bucket) => {
                self.run("backup now --no-rehearsal")?;
                let name = self.rig.field("default", PLAN, ".status.latest")?;
                format!("{PLAN} --backup {name} {}", bucket.format_flag())
            }
            None => {
                drop(fs::remove_file(self.file("last.backup")));
                self.run("backup save last.backup")?;
                "last.backup".to_owned()
            }
        };
        self.record_backup();
        Ok(())
    }

    fn record_backup(&mut self) {
        self.data.backed_up.clone_from(&self.data.acknowledged);
        self.data.last_in_backup = self.writer.read_last_begun();
    }

    /// Goes back to the last backup. A success must undo every later write.
    pub(super) fn restore(&mut self, arguments: &str) -> anyhow::Result<()> {
        let later = self.data.last_in_backup + 1..self.writer.read_last_begun();
        self.run(&format!("backup restore {} {arguments} --yes", self.last_backup))?;
        self.give_up_newer_data();
        self.data.undone.extend(later);
        Ok(())
    }

    /// Runs a restore that `podium why` has printed. The plan's latest backup may be later than the owner's last.
    pub(super) fn restore_as_advised(&mut self, command: &str) -> anyhow::Result<Reply> {
        let flag = self.bucket.as_ref().map(Bucket::format_flag).unwrap_or_default();
        let reply =
            self.ask(&format!("{} {flag} --yes", command.replace("BACKUP", "last.backup")))?;
        if reply.is_success {
            ensure!(reply.text.contains("none of the later writes"), "{}", reply.text);
            self.give_up_newer_data();
            self.data.undone.clear();
        }
        Ok(reply)
    }

    /// Edits the plan three times. Each edit takes a backup, but none may expire the owner's.
    pub(super) fn edit_plan(&mut self, number: usize) -> anyhow::Result<()> {
        for edit in 1..=3 {
            let patch = json!({"spec": {"keepMonthly": 3 * number + edit}}).to_string();
            self.rig.kubectl.run(&["patch", PLAN, "--type=merge", "-p", &patch])?;
            self.rig.until("the plan's tasks", |rig| {
                let plan: Value =
                    serde_json::from_str(&rig.kubectl.run(&["get", PLAN, "-o", "json"])?)?;
                let is_current = |task: &str| {
                    plan["status"][task]["generation"] == plan["metadata"]["generation"]
                };
                Ok((is_current("backup") && is_current("prune")).then_some(()))
            })?;
        }
        self.restore("statefulset/db --replace")
    }

    /// Loses all machines, and builds a new cluster of one from the recovery kit. It gets only the application back, and
    /// at first continues under the same prefix.
    pub(super) fn rebuild(&mut self, number: usize) -> anyhow::Result<()> {
        self.back_up()?;
        let kit = format!("kit-{number}");
        self.run(&format!("backup kit {kit}"))?;
        for machine in std::mem::take(&mut self.machines) {
            self.rig.cluster.machine(machine).cut_power()?;
        }
        let read = |path| anyhow::Ok(Document::from_yaml(&fs::read_to_string(path)?)?);
        let mut config = read(self.file(&kit).join("machine.yaml"))?;
        // The kit has copied the rig's config, which stands in the place of the owner's.
        config.cluster.firewall = read(self.file("first.yaml"))?.cluster.firewall;
        self.install(0, config)?;
        self.rig.cluster.forget_authority();
        self.rig.wait_ready()?;
        self.last_backup = self.last_backup.replace(PLAN, &kit);
        self.restore("statefulset/db deployment/web service/web -n default")?;
        self.settle()?;
        self.set_up_backups()?;
        self.writer.acknowledge_into(&mut self.data);
        // Nothing is pruned while the predecessor's revisions are higher.
        let reply = self.ask("backup now --no-rehearsal")?;
        let needs_prefix = reply.text.contains("give this cluster another prefix");
        ensure!(reply.is_success || needs_prefix, "{}", reply.text);
        self.record_backup();
        let flag = self.bucket.as_ref().context("no bucket")?.format_flag();
        let newest = self.rig.field("default", PLAN, ".status.latest")?;
        let checked = self.run(&format!("backup check {kit} {flag}"))?.text;
        ensure!(!checked.contains(&newest), "the kit must mean the old cluster: {checked}");
        // Without a name, the restore must choose this cluster's backup.
        self.last_backup = format!("{PLAN} {flag}");
        self.restore("statefulset/db --replace")?;
        if needs_prefix {
            self.prefix = format!("rebuilt-{number}");
            self.set_up_backups()?;
        }
        self.settle()?;
        self.back_up()
    }
}

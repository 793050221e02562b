//! Status, logs, config and reset over a direct connection, on machines without a working cluster.

use std::net::TcpStream;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use podium_client::credentials::{self, Credentials};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::fault::Fault;
use podium_qemu_tests::scenario::{Rig, native_options, podium, refused};
use serde_json::Value;

const PORT: u16 = 6445;
const KEY_REFUSED: &str = "accepts only an admin key that is not revoked";

/// The CLI with a machine's address and a directory of credentials.
struct DirectClient {
    address: String,
    credentials: PathBuf,
}

impl DirectClient {
    fn new(rig: &Rig, machine: u16) -> anyhow::Result<Self> {
        let address = rig.forward_port(machine, PORT)?.to_string();
        Ok(Self { address, credentials: rig.cluster.layout().cluster() })
    }

    fn with_credentials(&self, credentials: &Path) -> Self {
        Self { address: self.address.clone(), credentials: credentials.to_owned() }
    }

    /// Runs a command line, in which `ADDRESS` stands for the machine.
    fn run(&self, line: &str) -> anyhow::Result<String> {
        let line = line.replace("ADDRESS", &self.address);
        let credentials = format!("--credentials={}", self.credentials.display());
        podium(&line.split(' ').chain([credentials.as_str()]).collect::<Vec<_>>())
    }

    fn wait_for_status(&self, rig: &mut Rig, words: &str) -> anyhow::Result<()> {
        rig.until(words, |_| {
            let status = self.run("machine status ADDRESS")?;
            ensure!(status.contains(words), "{status}");
            Ok(Some(()))
        })
    }

    /// Applies the machine's own config after an edit.
    fn apply(&self, edit: impl FnOnce(String) -> String, flags: &str) -> anyhow::Result<String> {
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("edited.yaml");
        std::fs::write(&file, edit(self.run("machine config ADDRESS --direct")?))?;
        self.run(&format!("machine apply ADDRESS --direct --file={} {flags}", file.display()))
    }
}

fn copy_credentials(rig: &Rig) -> anyhow::Result<tempfile::TempDir> {
    let copy = tempfile::tempdir()?;
    for file in credentials::FILES {
        std::fs::copy(rig.cluster.layout().cluster().join(file), copy.path().join(file))?;
    }
    Ok(copy)
}

fn add_cluster_field(field: &str) -> impl FnOnce(String) -> String {
    move |config| config.replace("\ncluster:\n", &format!("\ncluster:\n  {field}\n"))
}

/// Starts one of two initial voters.
fn start_alone(name: &str) -> anyhow::Result<Rig> {
    let options =
        ClusterOptions { registry: false, timings_factor: Some(1), ..native_options(name, 2)? };
    let mut rig = Rig::prepare(&options)?;
    rig.cluster.inject(&Fault::PowerOn(0))?;
    Ok(rig)
}

fn unformed_machine_is_inspected(rig: &mut Rig) -> anyhow::Result<()> {
    let client = DirectClient::new(rig, 0)?;
    client.wait_for_status(rig, "is not ready: 1 of 2")?;
    // These exceed the limit for one address.
    let _idle =
        (0..40).map(|_| TcpStream::connect(&client.address)).collect::<Result<Vec<_>, _>>()?;
    rig.until("the log", |_| {
        Ok(client.run("logs ADDRESS --direct")?.contains("1 of 2").then_some(()))
    })?;
    ensure!(client.run("logs ADDRESS --direct --tail 1")?.lines().count() == 1);
    refused(client.run("logs ADDRESS --direct --boot -3"), "boot not found")?;
    refused(podium(&["machine", "inspect", &client.address]), "not waiting for a config").map(drop)
}

fn both_ends_are_authenticated(rig: &mut Rig) -> anyhow::Result<()> {
    let client = DirectClient::new(rig, 0)?;
    let other_cluster = tempfile::tempdir()?;
    Credentials::create(other_cluster.path())?;
    let stranger = client.with_credentials(other_cluster.path());
    refused(stranger.run("machine config ADDRESS --direct"), KEY_REFUSED)?;

    let status: Value = serde_json::from_str(&client.run("machine status ADDRESS -o json")?)?;
    let fingerprint =
        format!("--fingerprint={}", status["fingerprint"].as_str().context("a fingerprint")?);
    let other_token = copy_credentials(rig)?;
    std::fs::copy(other_cluster.path().join("token"), other_token.path().join("token"))?;
    let without_token = client.with_credentials(other_token.path());
    refused(without_token.run("machine status ADDRESS"), "does not prove a cluster token")?;
    without_token.run(&format!("machine status ADDRESS {fingerprint}"))?;
    refused(client.run("machine status ADDRESS --fingerprint=1234"), "another fingerprint")?;

    let add_voter_token = |config: String| {
        let others: Vec<&str> =
            config.lines().filter(|line| !line.contains("voterToken")).collect();
        add_cluster_field("voterToken: AAECAwQFBgcICQoLDA0ODw")(others.join("\n"))
    };
    refused(client.apply(add_voter_token, "--dry-run"), "pass the --fingerprint")?;
    client.apply(add_voter_token, &format!("--dry-run {fingerprint}")).map(drop)
}

fn config_is_corrected_before_bootstrap(rig: &mut Rig) -> anyhow::Result<()> {
    let client = DirectClient::new(rig, 0)?;
    for (old, new) in [("expect: 2", "expect: 3"), ("expect: 3", "expect: 2")] {
        let applied = client.apply(|config| config.replace(old, new), "--revert-after=5m")?;
        ensure!(applied.contains("confirmed the config: cluster.expect"), "{applied}");
    }
    client.run("machine confirm ADDRESS --direct")?;
    rig.cluster.inject(&Fault::PowerOn(1))?;
    client.wait_for_status(rig, "is ready")?;
    refused(client.run("machine reset ADDRESS --direct --state --yes"), "in a working cluster")
        .map(drop)
}

fn voter_without_quorum_is_reset(rig: &mut Rig) -> anyhow::Result<()> {
    let client = DirectClient::new(rig, 0)?;
    rig.cluster.inject(&Fault::PowerOff(1))?;
    client.wait_for_status(rig, "n2 missing")?;
    refused(client.run("machine reset ADDRESS --direct --state"), "pass --yes")?;
    client.run("machine reset ADDRESS --direct --state --yes")?;
    client.wait_for_status(rig, "is not ready: 1 of 2")
}

fn revoked_key_is_refused_after_a_reboot(rig: &mut Rig) -> anyhow::Result<()> {
    let old_credentials = copy_credentials(rig)?;
    let clients = [DirectClient::new(rig, 0)?, DirectClient::new(rig, 1)?];
    for client in &clients {
        client.wait_for_status(rig, "is ready")?;
    }
    rig.podium(&["key", "rotate", "admin"])?;
    for (machine, client) in (0..).zip(&clients) {
        let init = rig.cluster.machine(machine).process_id().context("the machine is off")?;
        let record = format!("/proc/{init}/root/var/lib/podium/identity/admin-keys");
        let old_key = std::fs::read_to_string(old_credentials.path().join("admin.key"))?;
        let old_key = credentials::compute_fingerprint(&old_key).context("a key")?;
        rig.until("the recorded revocation", |_| {
            Ok(std::fs::read_to_string(&record)?.contains(&old_key).then_some(()))
        })?;
        let revoked = client.with_credentials(old_credentials.path());
        refused(revoked.run("machine status ADDRESS"), KEY_REFUSED)?;
    }
    rig.cluster.inject(&Fault::PowerOff(0))?;
    let worker = &clients[1];
    worker.run("machine reset ADDRESS --direct --images --yes")?;
    rig.until("the next boot", |_| worker.run("logs ADDRESS --direct --boot -1").map(Some))?;
    let revoked = worker.with_credentials(old_credentials.path());
    refused(revoked.run("machine status ADDRESS"), KEY_REFUSED).map(drop)
}

fn firewall_that_excludes_the_administrator_is_reverted(rig: &mut Rig) -> anyhow::Result<()> {
    let firewall = add_cluster_field("firewall: {apiFrom: [192.0.2.0/24], joinFrom: [0.0.0.0/0]}");
    let applied = DirectClient::new(rig, 1)?.apply(firewall, "--revert-after=5s");
    refused(applied, "not confirmed within 5 s").map(drop)
}

mod native {
    use super::*;

    #[test]
    fn voter_is_repaired_before_bootstrap_and_without_quorum() -> anyhow::Result<()> {
        start_alone("repair-voter")?.run(&[
            ("a machine without a cluster shows its status and log", unformed_machine_is_inspected),
            ("the client and the machine are authenticated", both_ends_are_authenticated),
            (
                "a config is corrected before the cluster forms",
                config_is_corrected_before_bootstrap,
            ),
            ("a voter without a quorum is reset", voter_without_quorum_is_reset),
        ])
    }

    #[test]
    fn worker_without_its_cluster_accepts_only_the_current_admin_key() -> anyhow::Result<()> {
        let options = ClusterOptions { registry: false, ..native_options("repair-worker", 1)? };
        Rig::boot(&options.with_workers(1))?.run(&[
            ("a revoked key is refused after a reboot", revoked_key_is_refused_after_a_reboot),
            ("the firewall applies", firewall_that_excludes_the_administrator_is_reverted),
        ])
    }

    mod long {
        use super::*;

        #[test]
        fn console_of_a_waiting_node_shows_a_working_status_command() -> anyhow::Result<()> {
            let mut rig = start_alone("repair-console")?;
            let line = rig.wait_for_line(0, &["`podium machine status "])?;
            let command = line.split('`').nth(1).and_then(|text| text.strip_prefix("podium "));
            let address = rig.cluster.address(0).to_string();
            let command = command.context("no command")?.replace(&address, "ADDRESS");
            let status = DirectClient::new(&rig, 0)?.run(&command)?;
            ensure!(status.contains("1 of 2"), "{status}");
            Ok(())
        }
    }
}

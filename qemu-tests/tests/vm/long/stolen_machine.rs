//! `podium machine expel`, with a voter that keeps running and with one that is off.

use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use podium_local_cluster::ClusterOptions;
use podium_qemu_tests::scenario::{Rig, native_options, refused};
use podium_qemu_tests::service_probe::ServiceProbe;
use podium_store::disk::os::OsDisk;
use podium_store::{
    Config, Encryption, MemberId, NoTransport, Store, StoreHandle as _, TokioRuntime, View,
};

const KEYS: [&str; 4] =
    ["/podium/authority", "/podium/front-proxy", "/podium/tokens", "/podium/backup-key"];

/// Returns all that a copy of a machine's Raft log has, committed or not.
fn read_disk(rig: &mut Rig, machine: u16) -> anyhow::Result<View> {
    let state = format!("/proc/{}/root/var/lib/podium", rig.node_process(machine)?);
    let copy = tempfile::tempdir()?;
    ensure!(
        Command::new("cp")
            .args(["-r", &format!("{state}/raft")])
            .arg(copy.path())
            .status()?
            .success()
    );
    let member = MemberId(u64::from_str_radix(
        fs::read_to_string(format!("{state}/identity/member"))?.trim(),
        16,
    )?);
    let open = async || {
        let encryption =
            Some(Encryption { random: Encryption::system_random, begins_seconds: None });
        let disk = Arc::new(OsDisk::open(copy.path().join("raft"))?);
        anyhow::Ok(
            Store::<TokioRuntime>::open(
                Config { encryption, ..Config::new(member) },
                disk,
                Arc::new(NoTransport),
            )
            .await?,
        )
    };
    tokio::runtime::Runtime::new()?
        .block_on(async { anyhow::Ok(open().await?.force_new_cluster().await?) })?;
    tokio::runtime::Runtime::new()?.block_on(async { Ok(open().await?.read().await?) })
}

#[test]
fn running_voter_gets_no_new_key_and_its_credentials_are_refused() -> anyhow::Result<()> {
    let probe = ServiceProbe::listen()?;
    let rig = &mut Rig::boot(&ClusterOptions {
        outside_ports: vec![probe.port()],
        ..native_options("stolen-voter", 3)?
    })?;
    rig.wait_for_voters(&[0, 1, 2])?;
    rig.kubectl.run(&["cordon", "n3"])?;
    probe.deploy(rig, Duration::from_millis(100))?;
    let directory = rig.cluster.layout().cluster().display().to_string();
    let [old_key, new_key, user, token_file] =
        ["old.key", "new.key", "user", "token"].map(|name| format!("{directory}/{name}"));
    rig.podium(&["backup", "key", &old_key])?;
    rig.podium(&["user", "add", "anna", "--role", "view", "--out", &user])?;
    let account_token = rig.kubectl.run(&["create", "token", "default"])?;
    let cluster_token = fs::read_to_string(&token_file)?;

    let report =
        rig.podium(&["machine", "expel", "n3", "--rotate-keys", "--new-backup-key", &new_key])?;
    ensure!(report.contains("Older backups stay readable") && report.contains("anna"), "{report}");
    rig.kubectl.run(&["create", "secret", "generic", "later"])?;
    ensure!(probe.failed() == 0, "{} of {} requests failed", probe.failed(), probe.succeeded());

    rig.wait_for_line(2, &["was expelled"])?;
    let (stolen, current) =
        (rig.until("the stolen disk", |rig| read_disk(rig, 2).map(Some))?, read_disk(rig, 0)?);
    for key in KEYS {
        assert!(
            stolen.get(key).unwrap().mod_revision < current.get(key).unwrap().mod_revision,
            "{key}"
        );
        assert_ne!(stolen.get(key).unwrap().value, current.get(key).unwrap().value, "{key}");
    }
    assert_eq!(
        [stolen, current].map(|view| view.range("/registry/core/secrets/").next().is_some()),
        [false, true]
    );
    refused(
        podium_qemu_tests::scenario::podium(&["key", "list", "--kubeconfig", &user]),
        "authentication failed",
    )?;
    let review = serde_json::json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": account_token.trim()}});
    fs::write(&user, review.to_string())?;
    assert_ne!(
        rig.kubectl.run(&["create", "-f", &user, "-o", "jsonpath={.status.authenticated}"])?,
        "true"
    );
    for name in ["n1", "n2"] {
        ensure!(!rig.podium(&["machine", "config", name])?.contains(&cluster_token));
    }
    refused(rig.podium(&["backup", "key", &old_key, "--replace"]), "was replaced")?;
    refused(rig.podium(&["token", "renew", "founding"]), "stays revoked")?;
    refused(
        rig.kubectl.run(&["patch", "machine/n3", "--type=merge", "-p", "spec: {voting: Allowed}"]),
        "permanent",
    )?;
    assert_eq!(rig.podium(&["machine", "expel", "n3", "--rotate-keys"])?, report);
    Ok(())
}

#[test]
fn expulsion_keeps_the_quorum_and_reaches_a_voter_that_was_off() -> anyhow::Result<()> {
    let rig = &mut Rig::boot(&native_options("stolen-off", 3)?)?;
    rig.wait_for_voters(&[0, 1, 2])?;
    rig.cluster.machine(2).cut_power()?;
    rig.wait_for_ready(&[0, 1])?;
    refused(rig.podium(&["machine", "expel", "n2"]), "no quorum while n3 is down")?;
    refused(
        rig.kubectl.run(&["patch", "machine/n2", "--type=merge", "-p", "spec: {voting: Expelled}"]),
        "no quorum",
    )?;
    refused(
        rig.podium(&["key", "rotate", "service-account", "--now"]),
        "until they reconnect: n3",
    )?;
    rig.kubectl.run(&["delete", "node/n3", "machine/n3"])?;
    rig.podium(&["machine", "expel", "n3"])?;
    rig.cluster.machine(2).power_on()?;
    rig.wait_for_line(2, &["was expelled"])?;
    rig.podium(&["machine", "expel", "n2"])?;
    refused(rig.podium(&["machine", "expel", "n1"]), "only voter").map(drop)
}

#[test]
fn old_disk_of_a_reinstalled_voter_stays_out() -> anyhow::Result<()> {
    let rig = &mut Rig::boot(&native_options("stolen-reinstalled", 3)?)?;
    rig.wait_for_voters(&[0, 1, 2])?;
    rig.cluster.machine(2).cut_power()?;
    rig.wait_for_ready(&[0, 1])?;
    let command = ["machine", "replace", "n3", "--reinstall"];
    rig.podium(&command)?;
    refused(rig.podium(&command), "there is no machine n3")?;
    assert_eq!(rig.field("default", "jointoken/founding", ".spec.uses")?, "1");
    rig.cluster.machine(2).power_on()?;
    rig.wait_for_line(2, &["was expelled"])?;
    rig.podium(&["machine", "expel", "n3"])?;
    refused(rig.podium(&["token", "renew", "founding"]), "stays revoked").map(drop)
}

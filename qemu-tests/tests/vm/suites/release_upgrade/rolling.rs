//! Rolling upgrade, rollback and second upgrade of three UEFI machines, while clients use the API, a Service and PostgreSQL.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use podium_client::https::HttpsClient;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_qemu_tests::postgres::Database;
use podium_qemu_tests::releases::objects::{Objects, PER_POD};
use podium_qemu_tests::releases::{Release, SHUTDOWN_TIMEOUT, application, text, wait_for_image};
use podium_qemu_tests::scenario::Rig;
use podium_qemu_tests::service_probe::ServiceProbe;
use serde_json::json;

use crate::suites::parameters;

const CLUSTER: &str = "upgrade-rolling";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
/// The pause between a client's requests, which leaves emulated machines CPU time to boot.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn run(old: &Release, new: &Release) -> anyhow::Result<()> {
    let resumes = parameters::upgrade_resumes()?;
    let is_setup_only = parameters::upgrade_is_setup_only()?;
    let (old_image, new_image) = (OsImage::open(&old.image)?, OsImage::open(&new.image)?);
    let probe = ServiceProbe::listen()?;
    let base = if resumes { old.existing_cluster(CLUSTER)? } else { old.new_cluster(CLUSTER)? };
    let rig = &mut Rig::boot(&ClusterOptions {
        machines: 3,
        memory_mebibytes: 768,
        firmware: Firmware::Uefi,
        outside_ports: vec![probe.port()],
        ..base
    })?;
    application::deploy_core(rig)?;
    application::deploy_extensions(rig)?;
    let revision = application::deploy_chart(rig)?;
    let database = Database::start(rig)?;
    application::verify_ingress(rig)?;
    wait_for_image(rig, &old_image)?;
    let objects = Objects::list(rig)?.without(&PER_POD);
    if is_setup_only {
        return rig.cluster.shut_down(SHUTDOWN_TIMEOUT);
    }
    probe.deploy(rig, REQUEST_INTERVAL)?;

    let file = text(&new_image.uki());
    for (step, cli, argument, image) in [
        ("upgrade with the earlier CLI", old, file.as_str(), &new_image),
        ("rollback with the earlier CLI", old, "--back", &old_image),
        ("upgrade with the current CLI", new, file.as_str(), &new_image),
    ] {
        let (started, requests) = (Instant::now(), probe.succeeded());
        let writes = with_api_writes(rig, |rig| cli.run_on(rig, &["upgrade", argument]).map(drop))?;
        wait_for_image(rig, image)?;
        database.settle(rig)?;
        application::verify_core(rig)?;
        application::verify_ingress(rig)?;
        objects.verify(rig)?;
        let requests = probe.succeeded() - requests;
        ensure!(requests > 0, "{step}: the Service's clients sent no requests");
        println!(
            "{step}: {}s; {writes} API writes and {} transactions kept; {requests} Service requests succeeded, {} failed so far",
            started.elapsed().as_secs(),
            database.acknowledged_since(started),
            probe.failed(),
        );
    }
    ensure!(application::deploy_chart(rig)? > revision, "Helm lost the release's history");
    ensure!(probe.failed() == 0, "{} Service requests failed", probe.failed());
    Ok(())
}

/// Creates Secrets while `action` runs, checks that all acknowledged ones exist afterwards, and returns their number.
fn with_api_writes(
    rig: &mut Rig,
    action: impl FnOnce(&Rig) -> anyhow::Result<()>,
) -> anyhow::Result<usize> {
    let (api, stop) = (rig.cluster.api()?, AtomicBool::new(false));
    let acknowledged = std::thread::scope(|scope| {
        let writer = scope.spawn(|| create_secrets(&api, &stop));
        let result = action(rig);
        stop.store(true, Ordering::Relaxed);
        result.and(writer.join().map_err(|_| anyhow!("the API writer panicked")))
    })?;
    ensure!(!acknowledged.is_empty(), "the API acknowledged no write");
    let stored = rig.until("the Secrets", |rig| rig.list(SECRETS).map(Some))?;
    for name in &acknowledged {
        let exists = stored.iter().any(|it| it["metadata"]["name"] == *name);
        ensure!(exists, "the acknowledged Secret {name} is lost");
    }
    Ok(acknowledged.len())
}

fn create_secrets(api: &HttpsClient, stop: &AtomicBool) -> Vec<String> {
    let mut acknowledged = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let name = format!("write-{}", jiff::Timestamp::now().as_microsecond());
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}});
        let response = api.session().and_then(|mut it| it.request("POST", SECRETS, &secret));
        if response.is_ok_and(|it| it.status == 201) {
            acknowledged.push(name);
        }
        std::thread::park_timeout(REQUEST_INTERVAL);
    }
    acknowledged
}

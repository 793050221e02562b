//! A machine loses power while a fail-closed webhook for all resources is down.

use std::net::SocketAddrV4;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::links::machine_name;
use podium_qemu_tests::scenario::volumes::{claim, pod, tune_for_storage};
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, blank, refused};

use super::{API, WEB, WEB_EVERYWHERE, announcer, answered_after, service};

/// No server answers. Only `kubectl exec`, whose operation is CONNECT, is left out.
const WEBHOOK: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: all}
webhooks:
- name: all.policy.test
  sideEffects: None
  admissionReviewVersions: [v1]
  failurePolicy: Fail
  clientConfig: {service: {namespace: policy, name: hook}}
  rules: [{operations: [CREATE, UPDATE, DELETE], apiGroups: ['*'], apiVersions: ['*'], resources: ['*/*']}]
";

#[test]
fn addresses_and_volumes_fail_over() -> anyhow::Result<()> {
    let options = tune_for_storage(ClusterOptions { machines: 3, ..blank("traffic-webhook")? });
    let mut rig = Rig::boot(&options)?;
    fail_over(&mut rig).with_context(|| rig.cluster.consoles())
}

fn fail_over(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(WEB_EVERYWHERE)?;
    rig.apply(&service("Cluster").to_string())?;
    rig.apply(&(claim("data", "replicated", "64Mi", "") + &pod("writer", &["data"], "")))?;
    rig.kubectl.run(&["rollout", "status", "daemonset/web", POD_LIMIT])?;
    rig.wait_for_pods("default", &["writer"])?;
    let primary = rig.machine_of("writer")?;
    let replicas = rig.wait_for_copies("data")?.in_sync;
    let victim = replicas.into_iter().find(|machine| *machine != primary).context("one replica")?;
    move_addresses_to(rig, victim)?;

    rig.apply(WEBHOOK)?;
    rig.until("the webhook to refuse users", |rig| {
        let write = rig.kubectl.run(&["annotate", "--overwrite", "namespace/default", "a=b"]);
        refused(write, "all.policy.test").map(Some)
    })?;
    rig.cluster.machine(victim).cut_power()?;

    let web = rig.cluster.switch().forward(0, SocketAddrV4::new(WEB, 80))?;
    answered_after(web, Instant::now())?;
    let api = rig.cluster.switch().forward(0, SocketAddrV4::new(API, 6443))?;
    let (server, name) = (format!("--server=https://{api}"), format!("--tls-server-name={API}"));
    rig.until("the API at its address", |rig| {
        let read = [&*server, &name, "--request-timeout=5s", "get", "namespace/default"];
        rig.kubectl.run(&read).map(Some)
    })?;
    let script = "echo after >/data/file; timeout 30 sync /data/file; cat /data/file";
    let written =
        rig.until("a write", |rig| rig.strict_shell("default", "writer", script).map(Some))?;
    ensure!(written.trim() == "after", "{written}");
    rig.wait_for_volume("data", "the lost replica to be stale", |volume| {
        volume.in_sync.contains(&primary) && !volume.in_sync.contains(&victim)
    })?;
    Ok(())
}

/// Addresses leave cordoned nodes, and do not return.
fn move_addresses_to(rig: &mut Rig, machine: u16) -> anyhow::Result<()> {
    let others = format!("kubernetes.io/hostname!={}", machine_name(machine));
    let has_both = |rig: &mut Rig| {
        anyhow::Ok(announcer(rig, API)? == machine && announcer(rig, WEB)? == machine)
    };
    rig.kubectl.run(&["cordon", "--selector", &others])?;
    rig.until("the addresses to move", |rig| Ok(has_both(rig)?.then_some(())))?;
    rig.kubectl.run(&["uncordon", "--selector", &others])?;
    ensure!(has_both(rig)?, "an address has left {}", machine_name(machine));
    Ok(())
}

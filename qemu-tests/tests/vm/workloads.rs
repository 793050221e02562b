//! Runs `examples/workloads.yaml` with typical kubectl commands. Controller logic is tested in `podium-controllers`, and under faults in
//! the simulator.

mod debug_and_resize;
mod isolation;
mod resource_metrics;
mod trust_bundles;

use anyhow::ensure;
use podium_qemu_tests::scenario::{Rig, Scenario, native_options, project, snapshot_options};
use serde_json::{Value, json};

/// Runs kubectl commands and checks that each output contains its expected text.
fn expect_kubectl(rig: &Rig, commands: &[(&str, &str)]) -> anyhow::Result<()> {
    for (command, words) in commands {
        let said = rig.kubectl.run(&command.split(' ').collect::<Vec<_>>())?;
        ensure!(said.contains(words), "{command} does not say {words:?}:\n{said}");
    }
    Ok(())
}

fn an_indexed_job_with_a_sidecar_finds_stateful_pods_by_name(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(&std::fs::read_to_string(project().join("examples/workloads.yaml"))?)?;
    let commands = [
        ("rollout status statefulset/member --timeout=300s", "complete"),
        ("describe statefulset member", "2 Running"),
        ("create job now --from=cronjob/roll-call", "created"),
        ("wait --for=condition=Complete job/now --timeout=300s", "condition met"),
        ("logs -l batch.kubernetes.io/job-completion-index=1 -c call", "member-1"),
        ("logs job/now -c helper", "dismissed"),
        ("describe job now", "2 Succeeded"),
        ("get all", "Europe/Berlin"),
        ("delete cronjob roll-call --cascade=foreground --timeout=300s", "deleted"),
    ];
    expect_kubectl(rig, &commands)
}

fn a_daemon_is_renewed_and_goes_back(rig: &mut Rig) -> anyhow::Result<()> {
    let rolled_out = ("rollout status daemonset/census --timeout=300s", "successfully rolled out");
    let commands = [
        rolled_out,
        ("logs daemonset/census", "default_census-"),
        ("rollout restart daemonset/census", "restarted"),
        rolled_out,
        ("rollout undo daemonset/census", "rolled back"),
        rolled_out,
        ("rollout history daemonset/census", "CHANGE-CAUSE\n2 "),
        ("drain n1 --ignore-daemonsets --dry-run=server", "drained"),
    ];
    expect_kubectl(rig, &commands)
}

fn kubectl_works_with_a_replication_controller(rig: &mut Rig) -> anyhow::Result<()> {
    // The pods start concurrently, each with many volumes.
    let names = || (0..10).map(|number| format!("v{number}"));
    let volumes: Value = names()
        .map(|name| json!({"name": name, "configMap": {"name": "kube-root-ca.crt"}}))
        .collect();
    let mounts: Value =
        names().map(|name| json!({"name": name, "mountPath": format!("/{name}")})).collect();
    let container = json!({
        "name": "shell", "image": "busybox", "imagePullPolicy": "IfNotPresent", "volumeMounts": mounts,
        "command": ["sleep", "1000000"],
    });
    let template = json!({"metadata": {"labels": {"app": "old"}}, "spec": {"containers": [container], "volumes": volumes}});
    let old = json!({
        "apiVersion": "v1", "kind": "ReplicationController", "metadata": {"name": "old"}, "spec": {"template": template},
    });
    rig.apply(&old.to_string())?;
    let commands = [
        ("scale rc old --replicas=2", "scaled"),
        ("wait --for=jsonpath={.status.readyReplicas}=2 rc/old --timeout=300s", "condition met"),
        ("describe rc old", "2 Running"),
        ("get rc old --subresource=scale -o yaml", "selector: app=old"),
        ("expose rc old --port=80", "exposed"),
        ("annotate pods -l app=old seen=yes", "annotated"),
        ("delete rc old", "deleted"),
    ];
    expect_kubectl(rig, &commands)
}

fn a_cron_job_runs_by_itself(rig: &mut Rig) -> anyhow::Result<()> {
    let done = "wait --for=jsonpath={.status.lastSuccessfulTime} cronjob/tick --timeout=300s";
    expect_kubectl(rig, &[(done, "condition met"), ("describe cronjob tick", "Created job tick-")])
}

/// These need the cgroup controllers and the kernel of the image.
#[test]
fn pods_are_limited_isolated_and_measured() -> anyhow::Result<()> {
    let scenarios: [Scenario; 5] = [
        ("the host suits add-ons", |rig| crate::add_ons::run_pod(rig, "host")),
        (
            "a pod is debugged and resized",
            debug_and_resize::a_pod_is_debugged_resized_and_heard_after_its_end,
        ),
        ("a node gets a shell", debug_and_resize::a_node_gets_a_shell),
        (
            "a pod is set apart",
            isolation::a_pod_has_its_own_users_one_set_of_processes_an_image_volume_and_a_host_port,
        ),
        (
            "a busy pod is measured and gets help",
            resource_metrics::a_busy_pod_is_measured_and_gets_help,
        ),
    ];
    let mut rig = Rig::thaw(&snapshot_options("vm-workloads")?, 1)?;
    resource_metrics::begin(&rig)?;
    rig.run(&scenarios)
}

mod native {
    use super::*;

    #[test]
    fn every_kind_of_workload_runs() -> anyhow::Result<()> {
        let scenarios: [Scenario; 6] = [
            (
                "an unknown handler fails on the node",
                crate::add_ons::unknown_handler_fails_on_the_node,
            ),
            (
                "a job finds stateful pods by name",
                an_indexed_job_with_a_sidecar_finds_stateful_pods_by_name,
            ),
            ("a daemon is renewed and goes back", a_daemon_is_renewed_and_goes_back),
            (
                "kubectl works with a replication controller",
                kubectl_works_with_a_replication_controller,
            ),
            (
                "pods are told whom to trust",
                trust_bundles::a_pod_follows_a_trust_bundle_and_another_waits_for_its_signer,
            ),
            ("a cron job runs by itself", a_cron_job_runs_by_itself),
        ];
        let mut rig = Rig::boot(&native_options("native-workloads", 1)?)?;
        // Create the CronJob first, so that its schedule fires during the other scenarios.
        rig.kubectl.run(&[
            "create",
            "cronjob",
            "tick",
            "--image=busybox",
            "--schedule=* * * * *",
            "--",
            "true",
        ])?;
        rig.run(&scenarios)
    }
}

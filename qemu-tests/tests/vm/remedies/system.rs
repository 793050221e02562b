//! Remedies for upgrades, the console, disk encryption, node conditions and the removal of the only voter.

mod console;
mod encryption;
mod node_conditions;
mod only_voter;
mod upgrades;

use std::path::PathBuf;

use podium_local_cluster::ClusterOptions;
use podium_qemu_tests::scenario::{Advice, POD_LIMIT, Quote, Rig, blank, podium};
use serde_json::Value;

/// Options for one emulated machine, with enough memory for an image of the test build.
fn qemu_options(name: &str) -> anyhow::Result<ClusterOptions> {
    Ok(ClusterOptions { memory_mebibytes: 1024, ..blank(name)? })
}

/// Returns the path of a file in the cluster's directory.
fn locate(rig: &Rig, name: &str) -> String {
    rig.cluster.layout().cluster().join(name).display().to_string()
}

/// Runs a `podium image build` command with the options of a test build, and returns the image's directory.
fn build_image(rig: &Rig, arguments: &[&str]) -> anyhow::Result<PathBuf> {
    let directory = locate(rig, "image");
    podium(&[arguments, &["--fast", "--allow-newer", "--out", &directory]].concat())?;
    Ok(directory.into())
}

/// Writes a machine config with one field of its `machine` or `cluster` section replaced, and returns the path.
fn write_config(
    rig: &Rig,
    yaml: &str,
    [section, field]: [&str; 2],
    value: Value,
) -> anyhow::Result<String> {
    let mut config: Value = podium_init::config::patch::parse_yaml(yaml)?;
    config[section][field] = value;
    let file = locate(rig, "edited.yaml");
    std::fs::write(&file, config.to_string())?;
    Ok(file)
}

/// Waits until the status screen shows the next command, which it prints without backticks.
fn wait_for_next_command(rig: &mut Rig, subcommand: &str, quote: Quote) -> anyhow::Result<Advice> {
    quote.find_in(&format!("`podium {}`", rig.wait_for_next_command(0, subcommand)?.join(" ")))
}

/// Starts the Deployment `web` with one pod, which prefers `node`.
fn deploy_web(rig: &Rig, node: &str) -> anyhow::Result<()> {
    rig.apply(&format!(
        "
apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 1
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            preference: {{matchExpressions: [{{key: kubernetes.io/hostname, operator: In, values: [{node}]}}]}}
      containers: [{{name: shell, image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, '1000000']}}]
"
    ))?;
    rig.kubectl.run(&["rollout", "status", "deployment/web", POD_LIMIT]).map(drop)
}

/// Waits until a pod of [`deploy_web`] runs commands, and returns the nodes of its pods.
fn wait_for_web(rig: &mut Rig) -> anyhow::Result<String> {
    rig.until("the pod of web", |rig| rig.shell("default", "deployment/web", "true").map(Some))?;
    rig.field("default", "pods", ".items[?(@.metadata.labels.app=='web')].spec.nodeName")
}

fn create_marker(rig: &Rig) -> anyhow::Result<()> {
    rig.kubectl.run(&["create", "configmap", "marker"]).map(drop)
}

/// Waits until the API serves the object of [`create_marker`].
fn wait_for_marker(rig: &mut Rig) -> anyhow::Result<()> {
    rig.until("the marker", |rig| {
        rig.kubectl.run(&["get", "configmap", "marker"]).map(|_| Some(()))
    })
}

mod long {
    use podium_qemu_tests::scenario::{Rig, blank};

    use super::{console, encryption, node_conditions, upgrades};

    #[test]
    fn skewed_clock_is_corrected_and_a_slow_disk_is_left() -> anyhow::Result<()> {
        Rig::boot(&blank("advice-hardware")?.with_workers(1))?.run_chosen(&[&[
            ("a clock gets a time server", node_conditions::correct_time_servers),
            ("pods and the vote leave a slow disk", node_conditions::leave_slow_disk),
        ]])
    }

    #[test]
    fn upgrades_are_cancelled_staged_activated_and_add_a_driver() -> anyhow::Result<()> {
        upgrades::boot()?.run(&[
            ("a failed upgrade is cancelled", upgrades::cancel_failed_upgrade),
            (
                "a staged upgrade is activated and stops a pod in place",
                upgrades::stage_and_activate,
            ),
            ("an upgrade adds a missing driver", upgrades::add_missing_driver),
        ])
    }

    #[test]
    fn console_commands_set_up_a_machine_and_correct_its_config() -> anyhow::Result<()> {
        console::power_on()?.run(&[
            ("the machine gets its config", console::set_up),
            ("the cluster forms with fewer machines", console::lower_expected_machines),
            ("a typed address is made permanent", console::keep_typed_address),
        ])
    }

    #[test]
    fn disk_image_is_encrypted_by_setup_and_unlocked() -> anyhow::Result<()> {
        encryption::prepare()?.run(&[
            ("a config that cannot be embedded is sent", encryption::send_config),
            ("the recovery key unlocks the disk", encryption::unlock),
        ])
    }

    mod native {
        use super::super::{node_conditions, only_voter};

        #[test]
        fn deleting_host_files_ends_disk_pressure() -> anyhow::Result<()> {
            node_conditions::delete_host_files()
        }

        #[test]
        fn drain_moves_pods_off_a_failing_disk() -> anyhow::Result<()> {
            node_conditions::drain_failing_disk()
        }

        #[test]
        fn reported_mtu_ends_the_loss_of_large_packets() -> anyhow::Result<()> {
            node_conditions::lower_mtu()
        }

        #[test]
        fn only_voter_is_removed_after_a_promotion() -> anyhow::Result<()> {
            only_voter::promote_and_remove()
        }
    }
}

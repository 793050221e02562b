//! Remedies about machines: cordons, operations, configs, joining, resets and removal.

mod configs;
mod cordons;
mod joining;
mod operations;
mod patches;
mod removal;
mod resets;

use std::fs::{self, File};
use std::process::Command;

use anyhow::{Context as _, ensure};
use podium_init::config::document::Document;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::links::machine_name;
use podium_qemu_tests::scenario::volumes::Background;
use podium_qemu_tests::scenario::{Advice, Quote, Rig, native_options};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::NamedTempFile;

/// An address in the cluster's LAN that no machine has.
const SILENT_NAMESERVER: &str = "10.77.0.250";

/// A `podium` command that runs while the test continues.
struct RunningCommand {
    process: Background,
    output_file: NamedTempFile,
}

impl RunningCommand {
    fn start(arguments: &[String]) -> anyhow::Result<Self> {
        let program = std::env::var_os("PODIUM").context("PODIUM must be set to the CLI binary")?;
        let output_file = NamedTempFile::new()?;
        let output: &File = output_file.as_file();
        let mut command = Command::new(program);
        command.args(arguments).stdout(output.try_clone()?).stderr(output.try_clone()?);
        Ok(Self { process: Background(command.spawn()?), output_file })
    }

    /// Waits until the command has printed `text`, and returns its stdout and stderr.
    fn wait_for_output(&self, rig: &mut Rig, text: &str) -> anyhow::Result<String> {
        rig.until(text, |_| {
            let output = fs::read_to_string(&self.output_file)?;
            ensure!(output.contains(text), "{output}");
            Ok(Some(output))
        })
    }

    /// Sends SIGINT, as Ctrl-C does, and returns the command's stdout and stderr.
    fn interrupt(mut self) -> anyhow::Result<String> {
        kill_process(Pid::from_child(&self.process.0), Signal::INT)?;
        self.process.0.wait()?;
        Ok(fs::read_to_string(&self.output_file)?)
    }
}

/// Options of a cluster in which each machine has its own config file. Machines after the third only join.
fn voter_options(name: &str, machines: u16) -> anyhow::Result<ClusterOptions> {
    Ok(ClusterOptions {
        join_only: (3..machines).collect(),
        edit_machine_config: |machine, config| {
            config.machine.get_or_insert_default().hostname = Some(machine_name(machine));
        },
        ..native_options(name, machines)?
    })
}

/// Writes a file for a command's `FILE` argument, and returns its path.
fn write_file(rig: &Rig, text: &str) -> anyhow::Result<String> {
    let path = rig.cluster.layout().cluster().join("argument.yaml");
    fs::write(&path, text)?;
    Ok(path.display().to_string())
}

/// Writes a machine's active config after an edit, and returns the path.
fn write_edited_config(
    rig: &Rig,
    machine: &str,
    edit: impl FnOnce(&mut Value),
) -> anyhow::Result<String> {
    let active = Document::from_yaml(&rig.podium(&["machine", "config", machine])?)?;
    let mut config = serde_json::to_value(active)?;
    edit(&mut config);
    write_file(rig, &serde_json::from_value::<Document>(config)?.to_yaml()?)
}

/// Edits the config that a machine finds at its next boot.
fn edit_boot_config(
    rig: &mut Rig,
    machine: u16,
    edit: impl FnOnce(&mut Document),
) -> anyhow::Result<()> {
    let path = &rig.cluster.machine(machine).options().config;
    let mut config = Document::from_yaml(&fs::read_to_string(path)?)?;
    edit(&mut config);
    Ok(fs::write(path, config.to_yaml()?)?)
}

/// Adds the join settings that a command has printed to a machine's config, and boots the machine with it.
fn boot_with_token(rig: &mut Rig, machine: u16, output: &str) -> anyhow::Result<()> {
    let (_, token) = output
        .split_once("cluster:\n  expect: 0\n  joinToken: ")
        .with_context(|| format!("no join settings in: {output}"))?;
    rig.cluster.machine(machine).cut_power()?;
    edit_boot_config(rig, machine, |config| {
        config.cluster.expect = Some(0);
        config.cluster.join_token = Some(token.trim().to_owned());
    })?;
    rig.cluster.machine(machine).power_on()
}

/// Waits until `podium why` prints a remedy for one object.
fn wait_for_remedy_of(rig: &mut Rig, object: &str, quote: Quote) -> anyhow::Result<Advice> {
    rig.until("a remedy", |rig| quote.find_in(&rig.podium_output(&["why", object])?).map(Some))
}

mod long {
    mod native {
        use super::super::*;

        #[test]
        fn uncordon_lets_pending_pods_start() -> anyhow::Result<()> {
            Rig::boot(&native_options("rm-cordon", 2)?.with_workers(1))?.run(&cordons::SCENARIOS)
        }

        #[test]
        fn cancelled_operation_returns_its_machine_to_service() -> anyhow::Result<()> {
            Rig::boot(&native_options("rm-cancel", 1)?)?.run(&operations::SCENARIOS)
        }

        #[test]
        fn wait_for_a_workload_is_overridden() -> anyhow::Result<()> {
            let options = native_options("rm-members", 2)?.with_workers(1);
            operations::override_wait_for_members(&mut Rig::boot(&options)?)
        }

        #[test]
        fn config_drift_is_resolved() -> anyhow::Result<()> {
            Rig::boot(&native_options("rm-drift", 2)?.with_workers(1))?.run(&patches::DRIFT)
        }

        #[test]
        fn failing_patch_is_stopped_or_deleted() -> anyhow::Result<()> {
            Rig::boot(&native_options("rm-patch", 1)?)?.run(&patches::FAILURES)
        }

        #[test]
        fn refused_boot_config_is_corrected() -> anyhow::Result<()> {
            configs::correct_invalid_config(&mut Rig::boot(&native_options("rm-invalid", 1)?)?)
        }

        #[test]
        fn firewall_is_narrowed_and_opened_by_patches() -> anyhow::Result<()> {
            Rig::boot(&native_options("rm-firewall", 1)?)?.run(&configs::FIREWALL)
        }

        #[test]
        fn new_address_is_confirmed() -> anyhow::Result<()> {
            configs::confirm_addresses(&mut Rig::boot(&native_options("rm-confirm", 1)?)?)
        }

        #[test]
        fn silent_nameserver_is_replaced() -> anyhow::Result<()> {
            configs::replace_nameserver(&mut Rig::boot(&native_options("rm-dns", 1)?)?)
        }

        #[test]
        fn refused_machine_joins_with_a_new_token() -> anyhow::Result<()> {
            joining::boot_voter("rm-token", 4)?.run(&joining::TOKENS)
        }

        #[test]
        fn pending_machine_joins_once_approved() -> anyhow::Result<()> {
            joining::approve_machines(&mut joining::boot_voter("rm-approve", 3)?)
        }

        #[test]
        fn generated_config_joins_with_a_new_token_after_its_own_expires() -> anyhow::Result<()> {
            joining::outlive_founding_token(&native_options("rm-new", 2)?.with_workers(1))
        }

        #[test]
        fn wiped_worker_rejoins() -> anyhow::Result<()> {
            Rig::boot(&native_options("rm-wiped", 2)?.with_workers(1))?.run(&resets::WORKER)
        }

        #[test]
        fn voter_is_demoted_or_removed_before_a_reset() -> anyhow::Result<()> {
            resets::reset_voters(&mut Rig::boot(&voter_options("rm-reset", 4)?)?)
        }

        #[test]
        fn lost_workers_are_removed() -> anyhow::Result<()> {
            Rig::boot(&native_options("rm-workers", 3)?.with_workers(2))?.run(&removal::WORKERS)
        }

        #[test]
        fn lost_voter_is_reinstalled_or_removed() -> anyhow::Result<()> {
            Rig::boot(&voter_options("rm-voters", 3)?)?.run(&removal::VOTERS)
        }

        #[test]
        fn machines_that_a_recovery_declared_lost_are_removed() -> anyhow::Result<()> {
            removal::remove_declared_lost(&mut Rig::boot(&voter_options("rm-declared", 3)?)?)
        }
    }
}

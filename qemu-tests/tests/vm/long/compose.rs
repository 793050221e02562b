//! `podium stack`: each behaviour of Docker that a Compose file relies on, and the safety of its data. Needs buildah.

mod behaviour;
mod bind_mounts;
mod commands;
mod data;
mod neighbours;

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_qemu_tests::scenario::{Rig, blank};
use tempfile::TempDir;

/// Starts every Compose file: `*idle` does nothing, and `*web` serves /www on port 80.
const ANCHORS: &str = "
x-idle: &idle {image: busybox, init: true, command: sleep 3600}
x-web: &web {image: busybox, init: true, command: httpd -f -h /www}
";

mod native {
    use podium_qemu_tests::scenario::{Rig, native_options};

    #[test]
    fn compose_files_run_as_in_docker() -> anyhow::Result<()> {
        Rig::boot(&native_options("compose", 2)?)?
            .run_chosen(&[super::behaviour::SCENARIOS, super::data::SCENARIOS])
    }

    #[test]
    fn home_servers_projects_do_their_job() -> anyhow::Result<()> {
        Rig::boot(&native_options("home-server", 1)?)?.run_chosen(&[
            super::bind_mounts::SCENARIOS,
            super::commands::SCENARIOS,
            super::neighbours::SCENARIOS,
        ])
    }
}

#[test]
fn bind_mount_grows_for_its_files() -> anyhow::Result<()> {
    let options = ClusterOptions { machines: 1, ..blank("compose-room")? };
    bind_mounts::larger_size_makes_room(&mut Rig::boot(&options)?)
}

/// A project's directory, and the stack that it is deployed as.
struct Project {
    stack: &'static str,
    directory: TempDir,
    kubeconfig: PathBuf,
}

impl Project {
    fn new(rig: &Rig, stack: &'static str) -> anyhow::Result<Self> {
        Ok(Self {
            stack,
            directory: tempfile::tempdir()?,
            kubeconfig: rig.cluster.layout().kubeconfig(),
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn write(&self, name: &str, content: &str) -> anyhow::Result<()> {
        fs::create_dir_all(self.path(name).parent().context("no directory")?)?;
        Ok(fs::write(self.path(name), content)?)
    }

    /// Builds `podium stack VERB STACK OPTIONS`.
    fn build_command(&self, verb: &str, options: &[&str]) -> anyhow::Result<Command> {
        let mut command = Command::new(std::env::var_os("PODIUM").context("PODIUM is not set")?);
        command
            .args(["stack", verb, self.stack, "--kubeconfig"])
            .arg(&self.kubeconfig)
            .args(options);
        // The environment takes precedence over `.env`, and make exports variables such as IMAGE.
        let inherited = std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "HOME");
        command
            .current_dir(self.directory.path())
            .env_clear()
            .envs(inherited)
            .env("CONTAINERS_STORAGE_CONF", self.path("storage.conf"));
        Ok(command)
    }

    /// Runs a command that must succeed, and returns all of its output.
    fn run(&self, verb: &str, options: &[&str]) -> anyhow::Result<String> {
        let output = self.build_command(verb, options)?.output()?;
        let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
        ensure!(output.status.success(), "podium stack {verb} failed:\n{text}");
        Ok(text)
    }

    fn deploy(&self, compose: &str) -> anyhow::Result<String> {
        self.write("compose.yaml", &format!("{ANCHORS}{compose}"))?;
        self.run("deploy", &["--builder=buildah", "--volume-size=32Mi", "--timeout=4m"])
    }

    fn kubectl(&self, rig: &Rig, arguments: &str) -> anyhow::Result<String> {
        rig.kubectl.run(&[vec!["--namespace", self.stack], arguments.split(' ').collect()].concat())
    }

    /// Runs a script in a service, and returns its output without the last line end.
    fn exec(&self, rig: &Rig, service: &str, script: &str) -> anyhow::Result<String> {
        let target = format!("deployment/{service}");
        Ok(rig
            .kubectl
            .run(&["exec", "--namespace", self.stack, &target, "--", "sh", "-c", script])?
            .trim_end()
            .to_owned())
    }

    fn expect(&self, rig: &Rig, service: &str, script: &str, expected: &str) -> anyhow::Result<()> {
        let output = self.exec(rig, service, script)?;
        ensure!(output == expected, "{service}: `{script}` prints {output:?}, not {expected:?}");
        Ok(())
    }
}

fn expect_text(output: &str, expected: &str) -> anyhow::Result<()> {
    ensure!(output.contains(expected), "{expected:?} is not in:\n{output}");
    Ok(())
}
